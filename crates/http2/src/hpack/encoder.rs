//! Writes blocks of headers.

use http::{HeaderMap, StatusCode};

use super::{FIELD_BYTES, TABLE_BYTES};
use crate::head::is_of_http1;

/// The headers of every gRPC response. They go into the client's table, so that each takes one byte.
const REPEATED: [(&str, &str); 2] = [("content-type", "application/grpc"), ("grpc-status", "0")];
/// Number of the first header in the client's table that the server has put there.
const FIRST_OWN: usize = 62;

/// Writes the blocks of one connection.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// Size of the client's table.
    size: usize,
    /// True if the client must be told the size.
    is_resized: bool,
    /// The places in [`REPEATED`] of the headers that the client has, the newest first.
    sent: Vec<usize>,
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder { size: TABLE_BYTES, is_resized: false, sent: Vec::new() }
    }
}

impl Encoder {
    /// Keeps to the size that the client allows. The table never grows again, because two headers
    /// need no more.
    pub(crate) fn limit(&mut self, size: usize) {
        if size < self.size {
            self.size = size;
            self.is_resized = true;
            self.sent.clear();
        }
    }

    /// Writes the headers of a response, or its trailers if there is no `status`.
    pub(crate) fn encode(
        &mut self,
        status: Option<StatusCode>,
        headers: &HeaderMap,
        out: &mut Vec<u8>,
    ) {
        self.begin(out);
        if let Some(status) = status {
            self.status(status, out);
        }
        for (name, value) in headers {
            if !is_of_http1(name.as_str()) {
                self.field(name.as_str(), value.as_bytes(), out);
            }
        }
    }

    /// Writes the headers of a gRPC response with a message.
    pub(crate) fn grpc_head(&mut self, out: &mut Vec<u8>) {
        self.begin(out);
        self.status(StatusCode::OK, out);
        self.repeated(0, out);
    }

    /// Writes the trailers of a gRPC response without an error.
    pub(crate) fn grpc_end(&mut self, out: &mut Vec<u8>) {
        self.begin(out);
        self.repeated(1, out);
    }

    fn begin(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.is_resized) {
            integer(0x20, 5, self.size, out);
        }
    }

    fn status(&mut self, status: StatusCode, out: &mut Vec<u8>) {
        let number = match status.as_u16() {
            200 => 8,
            204 => 9,
            206 => 10,
            304 => 11,
            400 => 12,
            404 => 13,
            500 => 14,
            _ => {
                out.push(0x08); // the name of header 8, with another value
                return string(status.as_str().as_bytes(), out);
            }
        };
        out.push(0x80 | number);
    }

    fn repeated(&mut self, place: usize, out: &mut Vec<u8>) {
        let (name, value) = REPEATED[place];
        self.field(name, value.as_bytes(), out);
    }

    fn field(&mut self, name: &str, value: &[u8], out: &mut Vec<u8>) {
        let mut repeated = REPEATED.iter();
        let place = repeated.position(|field| field.0 == name && field.1.as_bytes() == value);
        if let Some(place) = place {
            if let Some(age) = self.sent.iter().position(|sent| *sent == place) {
                return integer(0x80, 7, FIRST_OWN + age, out);
            }
            if REPEATED.iter().map(field_size).sum::<usize>() <= self.size {
                self.sent.insert(0, place);
                out.push(0x40);
                string(name.as_bytes(), out);
                return string(value, out);
            }
        }
        out.push(0);
        string(name.as_bytes(), out);
        string(value, out);
    }
}

fn field_size((name, value): &(&str, &str)) -> usize {
    name.len() + value.len() + FIELD_BYTES
}

/// Writes a number into the last `prefix` bits of a byte, and the bytes after it.
fn integer(first: u8, prefix: u32, number: usize, out: &mut Vec<u8>) {
    let full = (1 << prefix) - 1;
    let Some(mut rest) = number.checked_sub(full) else {
        return out.push(first | number as u8);
    };
    out.push(first | full as u8);
    while rest >= 0x80 {
        out.push(0x80 | rest as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Writes a string as it is. Coding it would cost more than its bytes.
fn string(text: &[u8], out: &mut Vec<u8>) {
    integer(0, 7, text.len(), out);
    out.extend(text);
}
