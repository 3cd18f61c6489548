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
//!  Writer::commit(position) ── closes the unit: all changes of the log up to `position`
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
//! - *revision*: `main` is the store-wide counter, `sub` the place inside one transaction.
//! - *generation*: one life of a key, from its creation to the tombstone that ends it.
//! - *tombstone*: the record of a deletion. Its key is marked with `t`.
//! - *unit*: everything between two [`Writer::commit`]s. A crash keeps all of it or nothing.
//! - *segment*: an append-only file of records. The *manifest* lists them, and their dead records.
//! - *position*: the log's name for the end of a unit. The store does not interpret it.
//!
//! # Damage
//!
//! Every read checks the crc of each pair, and a start compares the digest of all with the stored one.
//! Damage is [`Error::Corrupt`], never a shorter answer. [`Store::scrub`] looks for it. The owner can
//! [mend](Store::mend) single records. Other damage fails the store ([`Options::on_fault`]), and a
//! [`Replacement`] repairs it.
//!
//! # Layers
//!
//! [`Store`] is shared and reads. [`Writer`] exists once and makes all changes. Both use the key
//! index, which has the revisions, and the records, which have their content. The records use
//! segments and an engine. This crate does not know about consensus, clients or permissions. It measures the
//! [`Usage`] of prefixes, but does not limit it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod backend;
mod build;
mod compaction;
mod content;
mod convert;
mod copy;
mod crc;
mod digest;
mod directory;
mod disk_space;
mod edits;
mod error;
mod flush;
mod folders;
mod generation;
mod hash;
mod index;
mod inspect;
mod jobs;
mod key_index;
mod key_tree;
pub mod lanes;
mod lease;
mod ledger;
mod listing;
mod logical;
mod mend;
mod open;
mod options;
mod page_cache;
mod parts;
mod pin;
mod pipeline;
mod read;
mod records;
mod replace;
mod restore;
mod revision;
mod rewrite;
mod scrub;
mod segments;
mod snapshot;
mod snapshot_file;
mod store;
mod tail;
mod times;
mod usage;
mod verify;
mod watch;
mod write;

pub use backend::schema::Table;
pub use build::Builder;
pub use content::Content;
pub use digest::Summary;
pub use directory::{engine_of, needs_conversion};
pub use disk_space::DiskSpace;
pub use edits::{Changes, TableEdit};
pub use error::{Error, Result};
pub use hash::HashKv;
pub use index::RevisionFilter;
pub use inspect::{Inspection, Recheck, inspect};
pub use lease::{Expiry, Lease, LeaseChange, Lessor};
pub use listing::{ListOptions, Listing, LongRange, RangeSize, Weight};
pub use logical::LogicalDigest;
pub use mend::{Findings, patiently};
pub use open::open;
pub use options::{
    Access, CompactionStep, EngineKind, OnCompaction, OnFault, OnFlush, OnWait, Options, Position,
};
pub use page_cache::Pause;
pub use pin::{Hold, Pin};
pub use read::{RangeOptions, RangeResult};
pub use records::Prepared;
pub use replace::Replacement;
pub use revision::{RevKey, Revision};
pub use rewrite::Defragmented;
pub use segments::{SEGMENT_BYTES_MAX, search_records};
pub use snapshot::SnapshotReader;
pub use store::Store;
pub use usage::Usage;
pub use watch::{
    Delivery, Event, WatchError, WatchLag, WatchOptions, WatchStats, WatchStream, Watching,
};
pub use write::{PrevKv, WriteTxn, Writer};
