//! Follows another cluster, kvd or etcd, until this one takes over from it.
//!
//! ```text
//! clients ──► this cluster ── writes, leases ──────────────► old cluster
//!                  ▲  │       reads: "which revision?" ───►     │
//!                  │  └─ watches and reads: the copy            │
//!                  └── records, with their revisions ◄──────────┘ snapshot, then a watch
//! ```
//!
//! The leader copies ([`copy`], [`snapshot`]): each record goes through this cluster's log, as it is. Every
//! member passes on the writes of its clients ([`writes`]) and answers [`reads`] from the copy, once that has
//! the revision of the old cluster at the time of the call. [`take_over()`] fences the old cluster and opens
//! this one.
//!
//! The log decides who takes writes: see `state/apply/follow.rs`. A member that has missed the take-over
//! cannot do harm, because the fence refuses its writes, and because it asks a majority of this cluster
//! after each answer about a read.

mod compaction;
mod compare;
pub(crate) mod copy;
mod download;
mod fence;
mod histories;
mod leases;
mod old_cluster;
mod portions;
mod reads;
mod snapshot;
mod status;
mod steps;
mod take_over;
mod tokens;
mod user_changes;
mod users;
mod writes;

pub(crate) use leases::{check_renewal, leases, renew, time_to_live};
pub use old_cluster::OldCluster;
pub(crate) use old_cluster::{Passed, PassedOn, check_start};
pub(crate) use reads::{catch_up, settle};
pub(crate) use status::status;
pub use take_over::{give_back, take_over};
pub(crate) use tokens::{check_range, check_reads, log_in};
pub(crate) use user_changes::{ChangedBy, change_users};
pub(crate) use users::wait_for_users;
pub(crate) use writes::{is_passed, propose};
