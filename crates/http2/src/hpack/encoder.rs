//! Encodes HPACK header blocks.

use std::borrow::Cow;

use http::{HeaderMap, HeaderValue, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

use super::{DEFAULT_TABLE_BYTES, FIELD_OVERHEAD_BYTES};
use crate::head::is_connection_specific;

/// The fields of every successful gRPC response. They go into the dynamic table, so each then takes one byte.
const GRPC_SUCCESS_FIELDS: [(&str, &str); 3] =
    [("content-type", "application/grpc"), ("grpc-status", "0"), ("grpc-message", "")];
/// Index of the newest entry in the dynamic table, which follows the 61 static entries.
const FIRST_DYNAMIC_INDEX: usize = 62;

/// Encodes the header blocks of one connection.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// Maximum size of the dynamic table, in bytes.
    size: usize,
    /// True if the next block must start with a table size update.
    needs_size_update: bool,
    /// The entries of the dynamic table, newest first, as positions in [`GRPC_SUCCESS_FIELDS`].
    indexed: Vec<usize>,
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder { size: DEFAULT_TABLE_BYTES, needs_size_update: false, indexed: Vec::new() }
    }
}

impl Encoder {
    /// Shrinks the dynamic table to the client's limit. The table never grows again, which at worst costs a
    /// few bytes per response.
    pub(crate) fn limit_table_size(&mut self, size: usize) {
        if size < self.size {
            self.size = size;
            self.needs_size_update = true;
            self.indexed.clear();
        }
    }

    /// Writes the headers of a response, or its trailers if there is no `status`.
    pub(crate) fn encode(
        &mut self,
        status: Option<StatusCode>,
        headers: &HeaderMap,
        out: &mut Vec<u8>,
    ) {
        self.write_pending_size_update(out);
        if let Some(status) = status {
            self.write_status(status, out);
        }
        for (name, value) in headers {
            match name.as_str() {
                // As in grpc-go, the message follows the status, even if it is empty. eetcd relies on that.
                "grpc-status" => {
                    let message =
                        headers.get("grpc-message").map_or(&[][..], HeaderValue::as_bytes);
                    self.write_field("grpc-status", value.as_bytes(), out);
                    self.write_field("grpc-message", &unescape_printable(message), out);
                }
                "grpc-message" => {}
                name if is_connection_specific(name) => {}
                name => self.write_field(name, value.as_bytes(), out),
            }
        }
    }

    /// Writes the headers of a successful gRPC response.
    pub(crate) fn write_grpc_headers(&mut self, out: &mut Vec<u8>) {
        self.write_pending_size_update(out);
        self.write_status(StatusCode::OK, out);
        self.write_grpc_field(0, out);
    }

    /// Writes the trailers of a successful gRPC response.
    pub(crate) fn write_grpc_trailers(&mut self, out: &mut Vec<u8>) {
        self.write_pending_size_update(out);
        self.write_grpc_field(1, out);
        self.write_grpc_field(2, out);
    }

    fn write_pending_size_update(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.needs_size_update) {
            write_integer(0x20, 5, self.size, out);
        }
    }

    fn write_status(&mut self, status: StatusCode, out: &mut Vec<u8>) {
        let number = match status.as_u16() {
            200 => 8,
            204 => 9,
            206 => 10,
            304 => 11,
            400 => 12,
            404 => 13,
            500 => 14,
            _ => {
                out.push(0x08); // A literal with the name of static entry 8, `:status`.
                return write_string(status.as_str().as_bytes(), out);
            }
        };
        out.push(0x80 | number);
    }

    fn write_grpc_field(&mut self, position: usize, out: &mut Vec<u8>) {
        let (name, value) = GRPC_SUCCESS_FIELDS[position];
        self.write_field(name, value.as_bytes(), out);
    }

    fn write_field(&mut self, name: &str, value: &[u8], out: &mut Vec<u8>) {
        let position = GRPC_SUCCESS_FIELDS
            .iter()
            .position(|field| field.0 == name && field.1.as_bytes() == value);
        if let Some(position) = position {
            if let Some(age) = self.indexed.iter().position(|indexed| *indexed == position) {
                return write_integer(0x80, 7, FIRST_DYNAMIC_INDEX + age, out);
            }
            if GRPC_SUCCESS_FIELDS.iter().map(field_size).sum::<usize>() <= self.size {
                self.indexed.insert(0, position);
                out.push(0x40);
                write_string(name.as_bytes(), out);
                return write_string(value, out);
            }
        }
        out.push(0);
        write_string(name.as_bytes(), out);
        write_string(value, out);
    }
}

/// Escapes a `grpc-message` as grpc-go does, because some clients compare it without decoding it. A space at
/// either end stays escaped, since HTTP/2 forbids it there.
fn unescape_printable(message: &[u8]) -> Vec<u8> {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    let bytes = Cow::from(percent_decode(message));
    let mut text = percent_encode(&bytes, ESCAPED).to_string();
    if text.ends_with(' ') {
        text.replace_range(text.len() - 1.., "%20");
    }
    if text.starts_with(' ') {
        text.replace_range(..1, "%20");
    }
    text.into_bytes()
}

fn field_size((name, value): &(&str, &str)) -> usize {
    name.len() + value.len() + FIELD_OVERHEAD_BYTES
}

/// Writes an integer that starts in the low `prefix_bits` of the byte `first_byte` (RFC 7541, section 5.1).
fn write_integer(first_byte: u8, prefix_bits: u32, number: usize, out: &mut Vec<u8>) {
    let prefix_max = (1 << prefix_bits) - 1;
    let Some(mut rest) = number.checked_sub(prefix_max) else {
        return out.push(first_byte | number as u8);
    };
    out.push(first_byte | prefix_max as u8);
    while rest >= 0x80 {
        out.push(0x80 | rest as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Writes a string without Huffman coding, whose CPU time is not worth the bytes that it saves.
fn write_string(text: &[u8], out: &mut Vec<u8>) {
    write_integer(0, 7, text.len(), out);
    out.extend(text);
}
