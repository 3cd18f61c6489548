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
//! those that do not answer, are left out.
//!
//! Source: etcd `server/etcdserver/corrupt.go`.

mod check;
mod peers;
mod tally;

pub(crate) use check::alarm;
pub use check::{compaction, initial, periodic};
pub use peers::IntegrityService;

#[cfg(test)]
mod tests;
