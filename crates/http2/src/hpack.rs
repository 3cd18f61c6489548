//! HPACK, the compression of headers (RFC 7541).
//!
//! Both sides keep a table of the headers that were sent last, and send a number for a header that is
//! in it. [`Decoder`] follows the client's table. [`Encoder`] puts only two headers into the server's,
//! which every gRPC response repeats.

mod decoder;
mod encoder;
mod field;
mod huffman;
mod table;

pub(crate) use decoder::Decoder;
pub(crate) use encoder::Encoder;
pub(crate) use field::{Field, Name};

/// Size of a table until another is agreed on.
const TABLE_BYTES: usize = 4096;
/// Bytes that a field takes in a table besides its name and value.
const FIELD_BYTES: usize = 32;

#[cfg(test)]
mod tests;
