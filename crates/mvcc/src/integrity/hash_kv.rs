//! Hashes of the store's content, which members use to compare their data.
//!
//! For the same history, [`HashKv`] is the same number as in etcd (`storage/mvcc/hash.go`). It is
//! the CRC-32C of the name of etcd's bucket, followed by the keys and values of these records in
//! order:
//!
//! - every revision above the compacted one, up to the hashed one, and
//! - those at or below the compacted revision that are visible at the hashed revision. If no key is,
//!   etcd counts all records that the compaction has left: those visible at the compacted revision.
//!
//! Tombstones of the compacted revision itself are left out, because some releases of etcd removed
//! them. The progress of a compaction or a flush does not affect the hash.
//!
//! Records use etcd's revision and `KeyValue` encodings, and CRC-32C checksums can be
//! [combined](crate::integrity::crc_combine). So the hash is computed from the records' own checksums, and
//! reads no values. Finding damage on the disk is the job of the [scrub](crate::integrity::scrub).
//!
//! Each compaction also computes a hash, which cannot be computed later because it covers removed records. It
//! joins two [`Checksum`]s: that of the records since the previous compaction, taken before the removal, and
//! that of the older records, taken afterwards. The older records may be the whole store, so the segments
//! cache a checksum for each block of 256 records. The first compaction after a start fills that cache.

use parking_lot::Mutex;

use crate::backend::schema;
use crate::integrity::crc_combine;
use crate::integrity::local_digest::Summary;

/// Name of etcd's bucket of revisions.
const BUCKET: &[u8] = b"key";
/// Number of recent compactions whose hashes are kept.
const KEPT: usize = 10;

/// The result of etcd's `HashKV`: a hash of the history up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// The compacted revision at the start of the hash, or -1 if there is none.
    pub compact_revision: i64,
    pub revision: i64,
    /// The store's current revision at the time of the request.
    pub current_revision: i64,
    /// True if at least one key exists at the hashed revision. A key that was deleted and put again within
    /// that very revision does not count.
    pub has_keys: bool,
}

/// The CRC-32C of a run of consecutive records. Runs can be concatenated without reading them again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checksum {
    pub(crate) crc: u32,
    bytes: u64,
}

impl Checksum {
    /// Returns the checksum of etcd's bucket name, with which every [`HashKv`] begins.
    pub(crate) fn of_bucket() -> Checksum {
        Checksum { crc: crc32c::crc32c(BUCKET), bytes: BUCKET.len() as u64 }
    }

    /// Returns the checksum of these records followed by `record`.
    pub(crate) fn and_record(self, record: Summary) -> Checksum {
        // The record's stored CRC also covers a constant prefix that `HashKV` must not include. CRCs are
        // linear, so this XOR cancels the prefix.
        let crc = self.crc ^ schema::record_prefix_crc();
        Checksum { crc, ..self }.and(Checksum { crc: record.crc, bytes: record.digest().bytes })
    }

    /// Returns the checksum of these records followed by those of `next`.
    pub(crate) fn and(self, next: Checksum) -> Checksum {
        Checksum {
            crc: crc_combine::combine(self.crc, next.crc, next.bytes),
            bytes: self.bytes + next.bytes,
        }
    }
}

/// The hashes that the most recent compactions computed. They cannot be recomputed, because they cover
/// records that those compactions removed.
#[derive(Debug, Default)]
pub(crate) struct CompactionHashes(Mutex<Vec<HashKv>>);

impl CompactionHashes {
    /// Stores a compaction's hash, and drops the oldest if there are more than [`KEPT`].
    pub(crate) fn store(&self, hash: HashKv) {
        let mut hashes = self.0.lock();
        hashes.push(hash);
        hashes.sort_by_key(|hash| hash.revision);
        let surplus = hashes.len().saturating_sub(KEPT);
        hashes.drain(..surplus);
    }

    pub(crate) fn all(&self) -> Vec<HashKv> {
        self.0.lock().clone()
    }
}
