//! Decoders of requests to the JSON gateway and the v2 API, for `fuzz/` and this module's tests.
//! They accept arbitrary bytes, and re-encode whatever they decode. They must never panic.

use std::sync::LazyLock;

use bytes::Bytes;
use prost_reflect::{DescriptorPool, MessageDescriptor};

use crate::json::{self, ObjectScanner};

static MESSAGE_TYPES: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(kvd_api::ETCD_PROTO_DESCRIPTORS)
        .expect("the descriptors come from the build of kvd-api");
    pool.all_messages().collect()
});

/// Decodes a JSON body, whole and as a stream. The first byte selects the type of the message.
pub fn json_body(data: &[u8]) {
    let Some((kind, data)) = data.split_first() else {
        return;
    };
    let descriptor = &MESSAGE_TYPES[usize::from(*kind) % MESSAGE_TYPES.len()];
    if let Ok(message) = json::decode(descriptor, data) {
        let mut json_bytes = Vec::new();
        json::encode(descriptor, message.into(), &mut json_bytes)
            .expect("a decoded message encodes");
    }
    let mut scanner = ObjectScanner::default();
    let mut buffer = data.to_vec();
    while let Ok(Some(end)) = scanner.next_end(&buffer) {
        buffer.drain(..end);
    }
}

/// Writes a protobuf message as JSON. The first byte selects its type.
pub fn protobuf_body(data: &[u8]) {
    let Some((kind, data)) = data.split_first() else {
        return;
    };
    let descriptor = &MESSAGE_TYPES[usize::from(*kind) % MESSAGE_TYPES.len()];
    let mut json_bytes = Vec::new();
    // Invalid input may return an error. Only a panic is a failure.
    let _result = json::encode(descriptor, Bytes::copy_from_slice(data), &mut json_bytes);
}

/// Fuzzes the v2 API. The first byte selects what the remaining bytes are: a request with one of the HTTP
/// methods, which is parsed, or a protobuf event, which is converted to JSON.
pub fn v2_request(data: &[u8]) {
    crate::v2::fuzzing::v2_request(data);
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::kvdcommandpb::{V2Event, V2Node};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    /// Pieces of bodies, so that random bodies get past the first character.
    const PIECES: [&str; 16] = [
        "{",
        "}",
        "[",
        "]",
        ":",
        ",",
        "\"key\"",
        "\"Zm9v\"",
        "\"compare\"",
        "1e400",
        "-9",
        "\"\\ud800\"",
        "null",
        "true",
        "\"requestPut\"",
        " ",
    ];

    /// Pieces of requests to the v2 API.
    const V2_PIECES: [&str; 20] = [
        "/a",
        "/",
        "?",
        "&",
        "=",
        "%",
        "%2",
        "%zz",
        "+",
        ";",
        "\n",
        "prevExist",
        "prevIndex",
        "ttl",
        "value",
        "wait",
        "recursive",
        "true",
        "-1",
        "99999999999999999999",
    ];

    /// A stored event, which the test then changes at random.
    fn event() -> Vec<u8> {
        let child = V2Node {
            key: "/a/b".into(),
            value: "<v>".into(),
            has_value: true,
            expiration: i64::MAX,
            ttl: -1,
            modified_index: 7,
            ..V2Node::default()
        };
        let event = V2Event {
            action: "set".into(),
            node: Some(V2Node { dir: true, nodes: vec![child.clone()], ..V2Node::default() }),
            prev_node: Some(child),
            refresh: false,
        };
        event.encode_to_vec()
    }

    /// Returns a well-formed transaction with `depth` transactions inside each other. Each adds three levels
    /// of JSON, and the parser allows 128.
    fn nested_txn(depth: usize) -> String {
        r#"{"success":[{"request_txn":"#.repeat(depth) + "{}" + &"}]}".repeat(depth)
    }

    fn decode_txn(body: &str) -> crate::error::Result<Vec<u8>> {
        let txn =
            MESSAGE_TYPES.iter().find(|message| message.full_name() == "etcdserverpb.TxnRequest");
        json::decode(txn.expect("the message exists"), body.as_bytes())
    }

    #[test]
    fn shallow_bodies_are_accepted() {
        decode_txn(&nested_txn(10)).expect("the body is valid");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn no_body_panics(
            kind in any::<u8>(),
            pieces in vec(0..PIECES.len(), 0..24),
            noise in vec(any::<u8>(), 0..60),
        ) {
            let mut body = vec![kind];
            body.extend(pieces.iter().flat_map(|piece| PIECES[*piece].bytes()));
            json_body(&body);
            body.extend_from_slice(&noise);
            json_body(&body);
            protobuf_body(&body);
            protobuf_body(&[&[kind][..], &noise].concat());
        }

        #[test]
        fn no_v2_request_panics(
            kind in any::<u8>(),
            pieces in vec(0..V2_PIECES.len(), 0..24),
            changes in vec((0..80_usize, any::<u8>()), 0..6),
            noise in vec(any::<u8>(), 0..60),
        ) {
            let mut request = vec![kind];
            request.extend(pieces.iter().flat_map(|piece| V2_PIECES[*piece].bytes()));
            v2_request(&request);
            request.extend_from_slice(&noise);
            v2_request(&request);
            let mut stored = [&[5], &event()[..]].concat();
            for (at, value) in changes {
                if let Some(byte) = stored.get_mut(at + 1) {
                    *byte = value;
                }
            }
            v2_request(&stored);
        }

        #[test]
        fn deep_bodies_are_refused(depth in 50..5_000_usize, kind in any::<u8>()) {
            let body = nested_txn(depth);
            let error = decode_txn(&body).expect_err("the body is too deep").to_string();
            prop_assert!(error.contains("recursion limit exceeded"), "{}", error);
            // Other messages skip the unknown field, which must not overflow the stack either.
            json_body(&[&[kind][..], body.as_bytes()].concat());
        }
    }
}
