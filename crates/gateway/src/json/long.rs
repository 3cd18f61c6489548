//! Writes a long reply as JSON, one nested message at a time.
//!
//! A decoded `DynamicMessage` takes hundreds of bytes however small it is. Decoding a list of short entries
//! as a whole would therefore need many times the memory that the member has reserved for it.

use std::io::{self, Write as _};

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message as _};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::encode as encode_whole;
use crate::error::{Error, Result};

/// Size of the largest message that is decoded as a whole.
const DECODE_AT_ONCE_BYTES_MAX: usize = 16 * 1024;

/// Appends the same text to `out` as [`encode_whole`].
///
/// Fails with [`Error::BadReply`].
pub(crate) fn encode(
    descriptor: &MessageDescriptor,
    message: Bytes,
    out: &mut Vec<u8>,
) -> Result<()> {
    if descriptor.full_name() == "mvccpb.KeyValue" {
        let pair = KeyValue::decode(message).map_err(bad_reply)?;
        return encode_pair(&pair, out)
            .map_err(|error| Error::BadReply(format!("writing the reply: {error}")));
    }
    if message.len() <= DECODE_AT_ONCE_BYTES_MAX {
        return encode_whole(descriptor, message, out);
    }
    out.push(b'{');
    for field in descriptor.fields() {
        let occurrences = occurrences(message.clone(), field.number()).map_err(bad_reply)?;
        if !occurrences.is_empty() {
            encode_field(&field, occurrences, out)?;
        }
    }
    out.pop_if(|last| *last == b',');
    out.push(b'}');
    Ok(())
}

/// Appends a key-value pair. Lists consist of these, and descriptors would take several times as long.
fn encode_pair(pair: &KeyValue, out: &mut Vec<u8>) -> io::Result<()> {
    out.push(b'{');
    encode_bytes("key", &pair.key, out)?;
    encode_number("create_revision", pair.create_revision, out)?;
    encode_number("mod_revision", pair.mod_revision, out)?;
    encode_number("version", pair.version, out)?;
    encode_bytes("value", &pair.value, out)?;
    encode_number("lease", pair.lease, out)?;
    out.pop_if(|last| *last == b',');
    out.push(b'}');
    Ok(())
}

fn encode_bytes(name: &str, bytes: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    write!(out, "\"{name}\":\"{}\",", Base64Display::new(bytes, &STANDARD))
}

fn encode_number(name: &str, number: i64, out: &mut Vec<u8>) -> io::Result<()> {
    if number == 0 {
        return Ok(());
    }
    write!(out, "\"{name}\":\"{number}\",")
}

/// Appends a field and a comma, or nothing if the field has its default value.
fn encode_field(field: &FieldDescriptor, occurrences: Vec<Bytes>, out: &mut Vec<u8>) -> Result<()> {
    match field.kind() {
        Kind::Message(inner) if field.is_list() || (occurrences.len() == 1 && !field.is_map()) => {
            let (open, close) = if field.is_list() { ("[", "],") } else { ("", ",") };
            out.extend_from_slice(format!("\"{}\":{open}", field.name()).as_bytes());
            for mut occurrence in occurrences {
                decode_key(&mut occurrence).map_err(bad_reply)?;
                decode_varint(&mut occurrence).map_err(bad_reply)?;
                encode(&inner, occurrence, out)?;
                out.push(b',');
            }
            out.pop();
            out.extend_from_slice(close.as_bytes());
        }
        _ => {
            // Encode a message that contains only this field, then strip its braces.
            let start = out.len();
            encode_whole(field.parent_message(), occurrences.concat().into(), &mut *out)?;
            out.pop();
            out.remove(start);
            if out.len() > start {
                out.push(b',');
            }
        }
    }
    Ok(())
}

/// Returns each occurrence of a field in a message, with its tag and length.
fn occurrences(message: Bytes, number: u32) -> Result<Vec<Bytes>, DecodeError> {
    let mut occurrences = Vec::new();
    let mut rest = &message[..];
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let (tag, wire_type) = decode_key(&mut rest)?;
        skip_field(wire_type, tag, &mut rest, DecodeContext::default())?;
        if tag == number {
            occurrences.push(message.slice(start..message.len() - rest.len()));
        }
    }
    Ok(occurrences)
}

fn bad_reply(error: DecodeError) -> Error {
    Error::BadReply(format!("decoding the reply: {error}"))
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::etcdserverpb::response_op::Response;
    use kvd_api::pb::etcdserverpb::{ResponseHeader, ResponseOp, TxnResponse};
    use kvd_api::pb::mvccpb::KeyValue;
    use kvd_api::wire::RangeResponse;
    use prost::Message;

    use super::*;

    #[test]
    fn a_long_reply_has_the_same_text_as_when_it_is_decoded_whole() {
        let pairs = [0, 3, 20_000].map(|length| KeyValue {
            key: "a".into(),
            value: vec![7; length].into(),
            create_revision: 1,
            mod_revision: 2,
            version: length as i64,
            lease: -5,
        });
        let range = RangeResponse {
            header: Some(ResponseHeader::default()),
            kvs: pairs.map(|pair| pair.encode_to_vec().into()).into(),
            more: true,
            count: 9,
        };
        let response = Some(Response::ResponseRange(range));
        let txn = TxnResponse {
            responses: vec![ResponseOp { response }, ResponseOp::default()],
            ..TxnResponse::default()
        };
        // The last two bytes are `succeeded: false`, out of order.
        let message = Bytes::from([txn.encode_to_vec(), vec![16, 0]].concat());
        let (_, rpc) = crate::routes::rpcs().find(|(path, _)| *path == "/v3/kv/txn").unwrap();
        let mut read_all = Vec::new();
        encode_whole(&rpc.output(), message.clone(), &mut read_all).unwrap();
        let mut by_parts = Vec::new();
        encode(&rpc.output(), message, &mut by_parts).unwrap();
        assert_eq!(String::from_utf8(by_parts), String::from_utf8(read_all));
    }
}
