//! Decodes HPACK header blocks.

use super::field::{Field, FieldName};
use super::huffman;
use super::table::HeaderTable;
use crate::error::{Error, Reason};

/// Decodes the header blocks of one connection. It must see every block that changes the table, in order.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    table: HeaderTable,
}

impl Decoder {
    /// Returns a counter that increases whenever the dynamic table changes. While it stays the same, equal
    /// blocks decode to equal fields.
    pub(crate) fn table_version(&self) -> u64 {
        self.table.version
    }

    /// Decodes a block and passes each field to `on_field`.
    ///
    /// Fails if the block is malformed, after which the client's and the server's HPACK tables may differ.
    pub(crate) fn decode(
        &mut self,
        block: &[u8],
        mut on_field: impl FnMut(&Field),
    ) -> Result<(), Error> {
        self.decode_fields(block, &mut on_field)
            .ok_or_else(|| Error::new(Reason::Compression, "a block of headers is malformed"))
    }

    fn decode_fields(&mut self, mut block: &[u8], on_field: &mut impl FnMut(&Field)) -> Option<()> {
        let mut is_first = true;
        while let Some(first) = block.first() {
            match first {
                // An indexed field.
                0x80.. => on_field(self.table.get(read_integer(&mut block, 7)?)?),
                // A literal field that is added to the dynamic table.
                0x40.. => {
                    let field = self.read_literal(&mut block, 6)?;
                    on_field(&field);
                    self.table.add(field);
                }
                // A table size update, which must precede all fields.
                0x20.. => {
                    if !is_first || !self.table.try_resize(read_integer(&mut block, 5)?) {
                        return None;
                    }
                    continue;
                }
                // A literal field that is not indexed.
                _ => on_field(&self.read_literal(&mut block, 4)?),
            }
            is_first = false;
        }
        Some(())
    }

    fn read_literal(&self, block: &mut &[u8], prefix_bits: u32) -> Option<Field> {
        let name = match read_integer(block, prefix_bits)? {
            0 => {
                let name = read_string(block)?;
                (FieldName::parse(&name), name.len())
            }
            number => self.table.get(number)?.name_and_length(),
        };
        Some(Field::new(name, read_string(block)?))
    }
}

/// Reads an integer that starts in the low `prefix_bits` of the next byte (RFC 7541, section 5.1). Returns
/// `None` if it is truncated or has over four continuation bytes, which no valid length or index needs.
fn read_integer(block: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let prefix_max = (1 << prefix_bits) - 1;
    let mut number = take_byte(block)? & prefix_max;
    if number < prefix_max {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = take_byte(block)?;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn take_byte(block: &mut &[u8]) -> Option<usize> {
    let (byte, rest) = block.split_first()?;
    *block = rest;
    Some(usize::from(*byte))
}

fn read_string(block: &mut &[u8]) -> Option<Vec<u8>> {
    let is_huffman = block.first()? & 0x80 != 0;
    let length = read_integer(block, 7)?;
    let (text, rest) = block.split_at_checked(length)?;
    *block = rest;
    if is_huffman { huffman::decode(text) } else { Some(text.to_vec()) }
}
