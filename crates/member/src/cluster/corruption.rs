//! Detects members whose data differs by comparing their HashKV results.
//!
//! - The *initial* check runs before a member serves clients, with the gate `InitialCorruptCheck`. A
//!   member that differs from a peer does not start.
//! - The *periodic* check runs on the leader every `--corrupt-check-time`. It raises CORRUPT for a
//!   member that differs.
//! - The *compaction* check runs on the leader every `--compact-hash-check-time`, with the gate
//!   `CompactHashCheck`. It raises CORRUPT for the minority, or for member 0 without a majority.
//!
//! Two hashes are comparable only if both the revision and the compacted revision are equal. Members at other
//! revisions, and those that do not respond, are skipped. After the first compaction, healthy members can
//! also differ in two cases:
//!
//! - Neither member has any key. As in etcd, a compaction's hash then covers fewer records than another hash
//!   of the same revision.
//! - Only one member has kept a key that 0.2.0 and earlier lose. The digest comparison repairs the other.
//!
//! Source: etcd `server/etcdserver/corrupt.go`.

mod check;
mod peers;
mod tally;

pub(crate) use check::alarm;
pub use check::{compaction, initial, periodic};

#[cfg(test)]
mod tests;
