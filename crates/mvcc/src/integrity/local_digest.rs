//! The local digest: sums of checksums that reveal missing, surplus or outdated data when a store is opened.
//!
//! A record's CRC shows that the record is intact, but not that all records are present. So the engine stores
//! the totals with the durable position, and opening a store compares them.

use std::fmt;
use std::iter::Sum;
use std::ops::{AddAssign, SubAssign};

use crate::backend::schema;
use crate::error::{Error, Result};
use crate::revision::RevKey;

/// The revision, checksum and length of a stored put or deletion. These are kept in memory, so they are
/// available without reading the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Summary {
    /// The record's revision, and whether it is a tombstone.
    pub key: RevKey,
    /// The checksum of the revision and the encoded key-value pair.
    pub crc: u32,
    /// Length of the encoded key-value pair.
    pub length: u32,
}

impl Summary {
    pub fn of(key: RevKey, pair: &[u8]) -> Summary {
        Summary {
            key,
            crc: schema::record_crc(&key, pair),
            length: u32::try_from(pair.len()).expect("no longer than a message of the log"),
        }
    }

    /// Returns a `Digest` (count, size and summed CRCs) of only this record.
    pub(crate) fn digest(&self) -> Digest {
        Digest {
            count: 1,
            bytes: self.key.as_bytes().len() as u64 + u64::from(self.length),
            sum: self.crc.into(),
        }
    }
}

/// The count, total size and summed CRCs of a set of stored items, used to detect lost or altered ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// Wrapping sum of their CRCs.
    pub(crate) sum: u64,
}

impl Digest {
    /// Compares this digest of the data that was read with the digest that was `written`. Fails with
    /// [`Error::Corrupt`] at `place` if they differ.
    pub(crate) fn expect(self, written: Digest, place: impl FnOnce() -> String) -> Result<()> {
        if self == written {
            return Ok(());
        }
        let problem = format!("found {self}, expected {written}");
        Err(Error::corrupt(place(), problem))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Digest { count, bytes, sum } = self;
        write!(f, "{count} entries ({bytes} bytes, digest {sum:x})")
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
