//! The multi-version store. Every change gets a revision, and every key can be read as of any
//! revision that is not compacted. Revisions, generations and compactions work as in etcd, and
//! `HashKV` of the same history is the same number.
//!
//! # The life of a put
//!
//! ```text
//!  Writer::txn ── WriteTxn::put            one revision (main) for the whole transaction
//!                   │  encode KeyValue once
//!                   ├─► index     key → head (mod, version, create, lease), and older revisions
//!                   └─► records   revision → encoded KeyValue, in memory, readable at once
//!  WriteTxn::end ── the revision is published: readers see all of it or none
//!  Writer::commit(position) ── closes the flush unit: all changes of the log up to `position`
//!                   │
//!                   └─► flush thread ─┬─► segments: the records, appended
//!                                     └─► engine: the position, the small tables, the manifest
//! ```
//!
//! A read finds the revisions that it needs in the [index](Store::range) under a short read lock.
//! Then it releases the lock and reads the encoded pairs by revision: from the unflushed records,
//! the value cache, or the segments. Nothing is decoded on the way out.
//!
//! # Terms
//!
//! - *revision*: `main` is the store-wide counter, `sub` the position inside one transaction.
//! - *generation*: one life of a key, from its creation to the tombstone that ends it. In the
//!   storage layer, a generation is instead one complete set of the store's files.
//! - *tombstone*: the record of a deletion. Its key is marked with `t`.
//! - *record*: the encoded key-value pair that one revision wrote. A compaction marks obsolete records
//!   *dead*, and a *rewrite* later frees their space.
//! - *small tables*: the replicated state besides the keys, such as leases and users. See [`Table`].
//! - *flush unit*: everything between two [`Writer::commit`]s. A crash keeps all of it or nothing.
//! - *segment*: an append-only file of records. The *manifest* lists them, and their dead records.
//! - *position*: the last log entry of a flush unit. The store does not interpret it.
//!
//! # Damage
//!
//! Every read verifies each record's CRC, and opening the store verifies a digest of all records. Damage
//! causes [`Error::Corrupt`], never an incomplete result, and [`Store::scrub`] searches for it in advance.
//! The member can [repair](Store::repair_records) single records with copies from its peers. Other damage
//! fails the store ([`Options::on_fault`]), and a [`Replacement`] repairs it.
//!
//! # Layers
//!
//! [`Store`] is the shared read handle, and the single [`Writer`] makes all changes. Both use the key index,
//! which maps keys to revisions, and the records, which map revisions to content. This crate knows nothing
//! about consensus, clients or permissions. It measures the [`Usage`] of prefixes, but does not limit it.

// Only kvd uses this crate, so an item whose name says everything needs no comment.
#![allow(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod backend;
mod compaction;
mod error;
mod index;
mod integrity;
mod jobs;
pub mod lanes;
mod lease;
mod listing;
mod open;
mod options;
mod parts;
mod pin;
mod read;
mod repair;
mod revision;
mod storage;
mod store;
mod times;
mod transfer;
mod watch;
mod write;

pub use backend::schema::Table;
pub use error::{Error, Result};
pub use index::RevisionFilter;
pub use index::top::{SortField, Top};
pub use index::usage::Usage;
pub use integrity::hash_kv::HashKv;
pub use integrity::inspect::{Inspection, Recheck, inspect};
pub use integrity::local_digest::Summary;
pub use integrity::logical_digest::LogicalDigest;
pub use lease::{DenseMap, Expiry, Lease, LeaseChange, Lessor};
pub use listing::{ListOptions, Listing, LongRange, RangeSize, Weight};
pub use open::open;
pub use options::{
    Access, CompactionStep, EngineKind, OnCompaction, OnFault, OnFlush, OnWait, Options, Position,
};
pub use pin::{Hold, Pin};
pub use read::{RangeOptions, RangeResult};
pub use repair::{Findings, patiently};
pub use revision::{RevKey, Revision};
pub use storage::cold::cached_only;
pub use storage::directory::{engine_of, needs_conversion};
pub use storage::disk_space::DiskSpace;
pub use storage::page_cache::Pause;
pub use storage::records::Prepared;
pub use storage::rewrite::Defragmented;
pub use storage::segments::{SEGMENT_BYTES_MAX, for_caller, rebuild, search_records};
pub use storage::tables::{Rows, Tables};
pub use store::{MemoryUse, Store};
pub use transfer::build::Builder;
pub use transfer::content::Content;
pub use transfer::copied::copied_record;
pub use transfer::edits::{Changes, TableEdit};
pub use transfer::replace::Replacement;
pub use transfer::snapshot::SnapshotReader;
pub use watch::{
    Delivery, Event, StoredEvents, WatchError, WatchLag, WatchOptions, WatchStats, WatchStream,
    Watching,
};
pub use write::{PrevKv, WriteTxn, Writer};
