//! Finds members whose data differs, by HashKV.
//!
//! - The *initial* check runs before a member serves clients, with the gate `InitialCorruptCheck`. A
//!   member that differs from a peer does not start.
//! - The *periodic* check runs on the leader every `--corrupt-check-time`. It raises CORRUPT for a
//!   member that differs.
//! - The *compaction* check runs on the leader every `--compact-hash-check-time`, with the gate
//!   `CompactHashCheck`. It raises CORRUPT for the minority, or for member 0 without a majority.
//!
//! Two hashes can be compared only if revision and compacted revision are equal. Other members, and
//! those that do not answer, are left out. After the first compaction, two differences prove nothing:
//!
//! - Neither member has a key. The hash of a compaction then counts fewer records than another hash of
//!   the same revision, as in etcd. Up to 0.2.0 the hash also depends on the progress of a flush.
//! - Only one member has kept a key that 0.2.0 and earlier lose. The comparison of digests repairs the other.
//!
//! Those releases would raise CORRUPT, so they get no hash in these cases.
//!
//! Source: etcd `server/etcdserver/corrupt.go`.

mod check;
mod peers;
mod tally;

pub(crate) use check::alarm;
pub use check::{compaction, initial, periodic};
pub use peers::may_differ_from_older;

#[cfg(test)]
mod tests;
