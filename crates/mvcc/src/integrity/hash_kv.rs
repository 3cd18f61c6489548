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
//! The hash is [combined](crate::integrity::crc_combine) from the records' own checksums, so it reads no
//! values. Finding damage on the disk is the job of the [scrub](crate::integrity::scrub).

use parking_lot::Mutex;

use crate::backend::schema;
use crate::integrity::crc_combine;
use crate::integrity::local_digest::Summary;
use crate::revision::{Revision, RevisionCursor};

/// Name of etcd's bucket of revisions.
const BUCKET: &[u8] = b"key";
/// Maximum number of remembered hashes of compactions.
const KEPT: usize = 10;

/// The hash of all pairs up to a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C.
    pub hash: u32,
    /// The compacted revision at the start of the hash, or -1 if there is none.
    pub compact_revision: i64,
    /// The hashed revision.
    pub revision: i64,
    /// The store's current revision at the time of the request.
    pub current_revision: i64,
    /// True if a key exists at the hashed revision, and that revision has not deleted it before.
    pub has_keys: bool,
}

/// A hash in progress. Records must be added in order.
pub(crate) struct Hasher<'a> {
    hash: u32,
    compacted: i64,
    revision: i64,
    keep: RevisionCursor<'a>,
}

impl<'a> Hasher<'a> {
    /// Starts a hash of everything up to `revision`. `keep` lists the revisions at or below
    /// `compacted` that count, in order.
    pub(crate) fn new(compacted: i64, revision: i64, keep: &'a [Revision]) -> Self {
        Hasher {
            hash: crc32c::crc32c(BUCKET),
            compacted,
            revision,
            keep: RevisionCursor(keep),
        }
    }

    /// Adds a record, if it counts.
    pub(crate) fn write(&mut self, record: Summary) {
        let revision = record.key.revision();
        if revision.main > self.revision {
            return;
        }
        if revision.main <= self.compacted && !self.keep.seek(revision) {
            return;
        }
        if revision.main == self.compacted && record.key.is_tombstone() {
            return;
        }
        self.hash = append_record(self.hash, record);
    }

    /// Returns the hash of all added records.
    pub(crate) fn finish(self, current_revision: i64, has_keys: bool) -> HashKv {
        HashKv {
            hash: self.hash,
            compact_revision: self.compacted,
            revision: self.revision,
            current_revision,
            has_keys,
        }
    }
}

/// Returns `hash` extended by the key and the pair of a record.
pub(crate) fn append_record(hash: u32, record: Summary) -> u32 {
    // The record's crc has begun with that of a prefix. The prefix cancels, because the operation is linear.
    let first = hash ^ schema::record_prefix_crc();
    crc_combine::combine(first, record.crc, record.digest().bytes as u32)
}

/// The hashes that compactions computed while they ran, each starting at the previous compaction.
#[derive(Debug, Default)]
pub(crate) struct CompactionHashes(Mutex<Vec<HashKv>>);

impl CompactionHashes {
    /// Stores a hash. Above [`KEPT`] hashes, it drops that of the lowest revision.
    pub(crate) fn store(&self, hash: HashKv) {
        let mut hashes = self.0.lock();
        hashes.push(hash);
        hashes.sort_by_key(|hash| hash.revision);
        let surplus = hashes.len().saturating_sub(KEPT);
        hashes.drain(..surplus);
    }

    /// Returns all hashes, ordered by revision.
    pub(crate) fn all(&self) -> Vec<HashKv> {
        self.0.lock().clone()
    }

    /// Returns the hash of the compaction at `revision`.
    pub(crate) fn get(&self, revision: i64) -> Option<HashKv> {
        self.0
            .lock()
            .iter()
            .find(|hash| hash.revision == revision)
            .copied()
    }
}
