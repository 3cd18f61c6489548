//! Finds damage to this member's data, and repairs it from the other members.
//!
//! ```text
//!  a read, a scrub ─► records ─► the member keeps serving
//!                       │ no peer has the record
//!  startup, compare ────┴─► Ending::Damaged ─► marker ─► stop ─► repair ─► start
//! ```
//!
//! The store is derived from the log, so a member keeps its identity, vote and log, and replaces only the
//! store. While it does so, it takes no part in the cluster, as if it had crashed.
//!
//! # Damage to the store
//!
//! - If a read fails once, the member retries it, bypassing the page cache.
//! - If compacted data or a footer is damaged, it rewrites the file.
//! - If a record is damaged, it fetches the record from any peer, and keeps that copy in memory until it has
//!   rewritten the file. It keeps serving, but reads of that key may fail with `Unavailable`.
//! - If no peer supplies the record within 5 seconds, or the store's structure is damaged, it stops serving
//!   until its files pass a check or it has fetched the whole store.
//! - If its data differs from the majority's, it stops serving, fetches the whole store, and sets its own
//!   store aside.
//!
//! In the last two cases, the process re-executes itself and repairs the store before it opens the log
//! (`setup/repair.rs`). It keeps the old store until it has verified the new copy, and retries with a backoff
//! of up to 5 minutes.
//!
//! # Damage to the log
//!
//! - If the damaged entries are already in the store, the member discards them and continues.
//! - If one of the two vote files is damaged, it rewrites that file.
//! - If newer entries are damaged, the final write is torn, a file is truncated or deleted, or `member/wal`
//!   is deleted, it is in doubt until it has caught up (`raft/election/doubt.rs`).
//! - If the log and both vote files are lost, it waits until all other voters have responded, and is then in
//!   doubt.
//! - If it reads a damaged entry while it is running, it exits without sending or applying the entry. The
//!   next start repairs the log.
//! - If an applied entry has a different term in the leader's log, it exits and keeps its data
//!   (`raft/transport/fork.rs`).

pub mod compare;
mod download;
mod monitor;
pub mod records;
pub mod repair;
pub mod scrub;
pub mod supply;

pub use monitor::{Monitor, keep_spare};
