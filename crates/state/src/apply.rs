//! Applies committed commands to the store, with the same result on every member.
//!
//! ```text
//! kvd_raft ── entries, in order ──► Applier ── by its row in `commands` ► kv, txn, auth, ...
//!                                      │                                      │ kvd_mvcc::Writer
//!                                      │ after the last entry of the call     ▼
//!                                      ├── Writer::commit(position)     one flush unit
//!                                      ├── on_applied(index)            wakes reads that wait
//!                                      └── Answers::answer(results)     wakes the callers
//! ```
//!
//! The result depends on the store and the entry alone. This module reads no clock and draws no
//! random number, and `.ci/tidy` checks that.
//!
//! A command can fail in two ways:
//! - A *rejection*, such as "compacted", "lease not found" or "no space", is the same on every member. The
//!   caller receives it, and the command counts as applied.
//! - A *fault*, such as a failing disk, a broken invariant or an undecodable command, affects only this
//!   member and stops it.
//!
//! [`range()`] and [`read_only_txn`] also serve reads outside of the log.

mod alarm;
mod applier;
mod auth;
mod backup;
mod cluster;
pub mod commands;
mod deferred;
mod downgrade;
mod follow;
mod fork;
mod incarnation;
mod kv;
mod lease;
mod outcome;
mod protocol;
mod quotas;
mod range;
mod rate_limit;
mod size;
mod tokens;
mod txn;
pub mod v2;

pub use alarm::{Alarms, shortage};
pub(crate) use applier::store_position;
pub use applier::{Answers, Applier, ApplierParts, Snapshot};
pub(crate) use backup::RESTORED_FROM;
pub use backup::{ancestors, backup};
pub use cluster::{
    STORAGE_VERSION, cluster_version, has_always_been_alone, has_started, is_removed, member,
    members, storage_version,
};
pub use deferred::{Deferred, possible_reads, previous_pairs};
pub use downgrade::{Downgrade, downgrade};
pub use follow::{Following, Owner, has_followed, has_skipped_after, key_prefix, stored_leases};
pub(crate) use follow::{is_copy, is_partial_copy};
pub use fork::ForcedStart;
pub(crate) use incarnation::restored_entry;
pub use incarnation::{incarnation, incarnation_in};
pub use outcome::{Applied, Reply};
pub(crate) use protocol::level_entry;
pub use protocol::{check_supported, protocol_level};
pub use quotas::quotas;
pub use range::{
    Pinned, View, has_revision_filters, is_default_order, is_in_key_order, is_plain, key_after,
    options_at_store, pair_bytes, range, range_within,
};
pub use size::Workload;
pub use txn::{deferred_txn, is_read_only, is_serializable, likely_reads, read_only_txn};

#[cfg(test)]
mod tests;
