//! The local digest: sums of checksums, by which a reader notices missing, surplus and outdated pairs.
//!
//! ```text
//!  records   2.0  3.0  3.1 │ 4.0  7.0 │ 9.0          in the engine
//!  blocks    last 3.1      │ last 7.0 │ last 9.0     in memory, each with the digest of its records
//! ```
//!
//! The crc of a pair shows that the pair is whole, but not that the engine has returned all pairs. So a scan
//! reads whole blocks, and compares them with their digests. The engine stores the totals with the durable
//! position, and opening a store compares those.

use std::fmt;
use std::iter::Sum;
use std::ops::{AddAssign, SubAssign};

use crate::backend::Page;
use crate::error::{Error, Result};
use crate::revision::Revision;

/// Size at which a block ends. A scan reads at most two blocks more than it returns.
const BLOCK_RECORDS: u64 = if cfg!(test) { 8 } else { 128 };
const BLOCK_BYTES: u64 = 256 << 10;

/// The digest of a set of pairs. It does not depend on their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// Sum of the pairs' crcs.
    pub(crate) sum: u64,
}

impl Digest {
    /// Returns an error about `place` unless this digest of read pairs equals that of the written ones.
    pub(crate) fn expect(self, written: Digest, place: impl FnOnce() -> String) -> Result<()> {
        if self == written {
            return Ok(());
        }
        let problem = format!("found {self}, but {written} were written");
        Err(Error::corrupt(place(), problem))
    }

    fn has_room(&self) -> bool {
        self.count < BLOCK_RECORDS && self.bytes < BLOCK_BYTES
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Digest { count, bytes, sum } = self;
        write!(f, "{count} pairs of {bytes} bytes with digest {sum:x}")
    }
}

impl AddAssign for Digest {
    fn add_assign(&mut self, other: Digest) {
        self.count = self.count.wrapping_add(other.count);
        self.bytes = self.bytes.wrapping_add(other.bytes);
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

impl SubAssign for Digest {
    fn sub_assign(&mut self, other: Digest) {
        self.count = self.count.wrapping_sub(other.count);
        self.bytes = self.bytes.wrapping_sub(other.bytes);
        self.sum = self.sum.wrapping_sub(other.sum);
    }
}

impl Sum for Digest {
    fn sum<I: Iterator<Item = Digest>>(digests: I) -> Digest {
        let mut total = Digest::default();
        digests.for_each(|digest| total += digest);
        total
    }
}

/// Neighbouring records: all with `first <= revision <= last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: Revision,
    pub(crate) last: Revision,
    pub(crate) digest: Digest,
}

/// The records after those of the previous block, up to `last`.
#[derive(Clone, Copy, Debug)]
struct Block {
    last: Revision,
    digest: Digest,
}

/// The digests of all records in an engine, in order of revision.
#[derive(Debug, Default)]
pub(crate) struct Blocks(Vec<Block>);

impl Blocks {
    /// Adds a record, which must be the newest.
    pub(crate) fn push(&mut self, last: Revision, digest: Digest) {
        match self.0.last_mut() {
            Some(block) if block.digest.has_room() => {
                block.last = last;
                block.digest += digest;
            }
            _ => self.0.push(Block { last, digest }),
        }
    }

    /// Removes a record.
    pub(crate) fn remove(&mut self, revision: Revision, digest: Digest) {
        let place = self.place_of(revision);
        if let Some(block) = self.0.get_mut(place) {
            block.digest -= digest;
        }
    }

    /// Joins blocks that have lost records, so that their number follows the size of the store.
    pub(crate) fn merge(&mut self) {
        self.0.dedup_by(|next, block| {
            let mut digest = block.digest;
            digest += next.digest;
            let is_merged = digest.has_room();
            if is_merged {
                *block = Block { digest, ..*next };
            }
            is_merged
        });
        self.0.shrink_to_fit();
    }

    /// Returns the blocks that a page of the records in `from ..= to` needs, or `None` if no record is at or
    /// after `from`.
    pub(crate) fn page(&self, from: Revision, to: Revision, page: Page) -> Option<Span> {
        let start = self.place_of(from);
        let mut digest = Digest::default();
        let mut end = start;
        for (place, block) in self.0.iter().enumerate().skip(start) {
            digest += block.digest;
            end = place;
            if block.last >= to || !page.has_room(digest.count as usize, digest.bytes as usize) {
                break;
            }
        }
        self.span(start, end, digest)
    }

    /// Returns the blocks that lie within `from ..= to`, or `None` if there are none.
    pub(crate) fn within(&self, from: Revision, to: Revision) -> Option<Span> {
        let start = self.place_of(from) + 1;
        let end = self.0.partition_point(|block| block.last <= to);
        let blocks = self.0.get(start..end).filter(|blocks| !blocks.is_empty())?;
        let digest = blocks.iter().map(|block| block.digest).sum();
        self.span(start, end - 1, digest)
    }

    fn span(&self, start: usize, end: usize, digest: Digest) -> Option<Span> {
        let last = self.0.get(end)?.last;
        let first = match start.checked_sub(1) {
            Some(before) => self.0[before].last.next()?,
            None => Revision::default(),
        };
        Some(Span {
            first,
            last,
            digest,
        })
    }

    fn place_of(&self, revision: Revision) -> usize {
        self.0.partition_point(|block| block.last < revision)
    }
}
