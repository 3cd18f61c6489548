//! Applies committed commands to the store, with the same result on every member.
//!
//! ```text
//! kvd_raft ── entries, in order ──► Applier ── by its row in `commands` ► kv, txn, auth, ...
//!                                      │                                      │ kvd_mvcc::Writer
//!                                      │ after the last entry of the call     ▼
//!                                      ├── Writer::commit(position)     one unit of write-back
//!                                      ├── on_applied(index)            wakes reads that wait
//!                                      └── Answers::answer(results)     wakes the callers
//! ```
//!
//! The result depends on the store and the entry alone. This module reads no clock and draws no
//! random number, and `.ci/tidy` checks that.
//!
//! A command can fail in two ways:
//! - An *answer* refuses it, such as compacted, lease not found or no space. It is the same on
//!   every member. The caller gets it, and the command counts as applied.
//! - A *fault* is this member's own, such as a failing disk, a broken invariant or a command that
//!   cannot be decoded. It stops the member.
//!
//! [`range()`] and [`read_only_txn`] also serve reads outside of the log.

mod alarm;
mod applier;
mod auth;
mod backup;
mod cluster;
pub(crate) mod commands;
mod deferred;
mod downgrade;
mod follow;
mod fork;
mod kv;
mod lease;
mod outcome;
mod protocol;
mod quotas;
mod range;
mod rate_limit;
mod size;
mod txn;
pub mod v2;

pub use alarm::Alarms;
pub(crate) use alarm::shortage;
pub(crate) use applier::Snapshot;
pub use applier::{Answers, Applier, ApplierParts};
pub use backup::backup;
pub(crate) use backup::{RESTORED_FROM, ancestors};
pub use cluster::{STORAGE_VERSION, cluster_version, is_removed, member, members, storage_version};
pub use deferred::Deferred;
pub(crate) use deferred::{possible_reads, previous_pairs};
pub use downgrade::{Downgrade, downgrade};
pub use follow::{Following, Owner};
pub(crate) use follow::{
    has_followed, has_skipped_after, is_copy, is_partial_copy, key_prefix, stored_leases,
};
pub use outcome::{Applied, Reply};
pub use protocol::protocol_level;
pub(crate) use protocol::{check_supported, level_entry};
pub(crate) use quotas::quotas;
pub(crate) use range::{
    Pinned, has_revision_filters, is_default_order, is_plain, key_after, options_at_store,
    pair_bytes, range_within,
};
pub use range::{View, range};
pub(crate) use size::Work;
pub(crate) use txn::{deferred_txn, likely_reads};
pub use txn::{is_read_only, is_serializable, read_only_txn};

#[cfg(test)]
mod tests;
