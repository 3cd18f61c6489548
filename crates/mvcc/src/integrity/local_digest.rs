//! The local digest: sums of checksums, by which a start notices missing, surplus and outdated data.
//!
//! The crc of a pair shows that the pair is whole, but not that all pairs are there. So the engine stores the
//! totals with the durable position, and opening a store compares them.

use std::fmt;
use std::iter::Sum;
use std::ops::{AddAssign, SubAssign};

use crate::backend::schema;
use crate::error::{Error, Result};
use crate::revision::RevKey;

/// The facts about a record that are known without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Summary {
    /// The revision, and the mark of a tombstone.
    pub key: RevKey,
    /// The checksum of the revision and the encoded pair.
    pub crc: u32,
    /// Length of the encoded pair.
    pub length: u32,
}

impl Summary {
    /// Returns the summary of a record.
    pub fn of(key: RevKey, pair: &[u8]) -> Summary {
        Summary {
            key,
            crc: schema::record_crc(&key, pair),
            length: u32::try_from(pair.len()).expect("no longer than a message of the log"),
        }
    }

    /// Returns the digest of this record alone.
    pub(crate) fn digest(&self) -> Digest {
        Digest {
            count: 1,
            bytes: self.key.as_bytes().len() as u64 + u64::from(self.length),
            sum: self.crc.into(),
        }
    }
}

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
