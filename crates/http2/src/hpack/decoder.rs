//! Reads blocks of headers.

use super::field::{Field, Name};
use super::huffman;
use super::table::Table;
use crate::error::{Error, Reason};

/// Reads the blocks of one connection. All of them must pass here, in order.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    table: Table,
}

impl Decoder {
    /// Returns a number that changes with the table. Blocks that are equal, and do not change it, have
    /// the same headers.
    pub(crate) fn version(&self) -> u64 {
        self.table.version
    }

    /// Reads a block and passes each header to `take`.
    ///
    /// Fails if the block is malformed, after which the tables of both sides may differ.
    pub(crate) fn decode(
        &mut self,
        block: &[u8],
        mut take: impl FnMut(&Field),
    ) -> Result<(), Error> {
        self.read(block, &mut take)
            .ok_or_else(|| Error::of(Reason::Compression, "a block of headers is malformed"))
    }

    fn read(&mut self, mut block: &[u8], take: &mut impl FnMut(&Field)) -> Option<()> {
        let mut is_first = true;
        while let Some(first) = block.first() {
            match first {
                // A header from the table.
                0x80.. => take(self.table.get(integer(&mut block, 7)?)?),
                // A new one for the table.
                0x40.. => {
                    let field = self.literal(&mut block, 6)?;
                    take(&field);
                    self.table.add(field);
                }
                // A new size of the table, which comes before all headers.
                0x20.. => {
                    if !is_first || !self.table.resize(integer(&mut block, 5)?) {
                        return None;
                    }
                    continue;
                }
                // One that is not to be kept.
                _ => take(&self.literal(&mut block, 4)?),
            }
            is_first = false;
        }
        Some(())
    }

    fn literal(&self, block: &mut &[u8], prefix: u32) -> Option<Field> {
        let name = match integer(block, prefix)? {
            0 => {
                let name = string(block)?;
                (Name::parse(&name), name.len())
            }
            number => self.table.get(number)?.name(),
        };
        Some(Field::new(name, string(block)?))
    }
}

/// Reads a number that begins in the last `prefix` bits of the next byte. A number of more than 28 bits
/// counts as malformed, because no length or index is that large.
fn integer(block: &mut &[u8], prefix: u32) -> Option<usize> {
    let full = (1 << prefix) - 1;
    let mut number = take_byte(block)? & full;
    if number < full {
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

fn string(block: &mut &[u8]) -> Option<Vec<u8>> {
    let is_coded = block.first()? & 0x80 != 0;
    let length = integer(block, 7)?;
    let (text, rest) = block.split_at_checked(length)?;
    *block = rest;
    if is_coded { huffman::decode(text) } else { Some(text.to_vec()) }
}
