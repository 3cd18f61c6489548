//! HPACK header compression (RFC 7541).
//!
//! Each direction has a dynamic table of recently sent fields, which later header blocks refer to by index.
//! [`Decoder`] maintains the table for requests. [`Encoder`] adds only two fields to the table for responses:
//! those that every successful gRPC response repeats.

mod decoder;
mod encoder;
mod field;
mod huffman;
mod table;

pub(crate) use decoder::Decoder;
pub(crate) use encoder::Encoder;
pub(crate) use field::{Field, FieldName};

/// The protocol's default size of a dynamic table. The server never allows a larger one.
const DEFAULT_TABLE_BYTES: usize = 4096;
/// Bytes that a field counts for in addition to its name and value (RFC 7541, section 4.1).
const FIELD_OVERHEAD_BYTES: usize = 32;

#[cfg(test)]
mod tests;
