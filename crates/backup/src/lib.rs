//! The continuous backup format: its objects in a bucket or folder, and how to restore any revision from
//! them.
//!
//! # Objects
//!
//! ```text
//! URL/HISTORY/full/NAME.000000             a whole backup, in chunks of some MiB
//!             full/NAME.000001.last        the last chunk: without it, the backup does not count
//!             part/NAME.000000.last        the changes since the segment before
//!             damaged/INDEX-ID             a note that a verification found a segment lost or damaged
//!             expires/OTHER                a notice that this cluster was restored from the history OTHER
//! URL/owners/OWNER/HISTORY                 a label: the history belongs to this `--backup-owner`
//!
//! NAME = INDEX-REVISION-SINCE-SECONDS-PARENT-ID
//!        log index and revision at its end; the revision that it begins after;
//!        time of its last revision; the ID of the segment before it;
//!        its own ID, which is random and names the key
//! ```
//!
//! Full backups and deltas are the *segments* of a history. Each names the segment before it, so a listing
//! tells what can be restored, and what is missing. Numbers are padded, so that names sort by log index.
//!
//! ```text
//!  full ◄── delta ◄── delta ◄── delta ◄── delta        restore = a full backup, and the deltas after it
//!                       ▲                              up to the wanted revision
//!                       └── full
//! ```
//!
//! # Several writers
//!
//! Every object name contains a random ID, so writers never overwrite each other, and the destination needs
//! no conditional writes. If two members upload at once, their segments have the same parent. The Raft log
//! decides which of the two becomes the next parent, and the other is ignored.
//!
//! A *history* belongs to one cluster. Its name is in the replicated state, and a restored cluster begins
//! another one. A cluster deletes only from its own history. If a data directory was copied or rolled back,
//! and the owner is the same, both clusters continue one history, each with segments of its own. A restore
//! then asks which of the [branches](Planner::branches) is meant.
//! An idle cluster uploads empty deltas to keep its branch visible, and to show that its history is in use.
//!
//! # One planner
//!
//! A listing gives a [`Catalog`], and the [`Planner`] computes from it what can be restored. A restore
//! ([`History`]), the status and the verification ([`Auditor`]), and the cleanup ([`Retention`]) all ask it.
//! The catalog of a long history folds its old deltas into *runs*, so that it stays small.
//!
//! # Content
//!
//! A chunk has records as they are in the store, changes of small tables (leases, users, roles, compactions),
//! and the times of revisions. See [`Entry`]. A full backup ends with its `HashKV`. Chunks are compressed,
//! have a checksum over name and content, and can be encrypted with a key of the user's.
//!
//! # Gaps
//!
//! If a compaction removes records before they are uploaded, the chain ends, and a new full backup begins
//! another one. A full backup has all revisions since the compacted one, so only those between the end of the
//! chain and that revision are lost. [`Planner::plan`] names them.
//!
//! This crate does not depend on the key-value store. `kvd_archiver` connects the two.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod audit;
mod catalog;
mod chunk;
mod dates;
mod destination;
mod error;
mod fork;
mod key;
mod legacy_keys;
mod lineage;
mod notices;
mod overview;
mod reader;
mod repository;
mod restore;
mod retention;
mod runs;
mod segment;
mod stored;
mod writer;

pub use audit::{Audit, Auditor, Head};
pub use catalog::{Catalog, DamageMark};
pub use chunk::{Entry, Hash};
pub use dates::{TIME_FORMS, read_time, time};
pub use destination::objects::{ListedObject, Objects, PageVisitor};
pub use destination::threads::allow_folder_io_on_runtime;
pub use error::{Error, Result};
pub use fork::Fork;
pub use key::{KeyId, Keyring};
pub use lineage::Branch;
pub use overview::Overview;
pub use reader::Pages;
pub use repository::{Location, Repository, is_foreign, is_history};
pub use restore::history::{Choice, History, Restored, Target, newest_tables, read_tables};
pub use restore::planner::{Plan, Planner, RestorableRange};
pub use restore::replay::{Replay, TableSink, Tables};
pub use retention::{Expired, IN_USE_SECONDS, Retention};
pub use segment::{Kind, Segment};
pub use stored::StoredSegment;
pub use writer::SegmentWriter;
