//! A continuous backup: its objects in a bucket or folder, and the way from them to any revision.
//!
//! # Objects
//!
//! ```text
//! URL/HISTORY/full/NAME.000000             a whole copy, in pieces of some MiB
//!             full/NAME.000001.last        the last piece: without it, the copy does not count
//!             part/NAME.000000.last        the changes since the node before
//!
//! NAME = INDEX-REVISION-SINCE-SECONDS-AFTER-LINK
//!        log index and revision at its end; the revision that it begins after; time of its last revision;
//!        the link of the node before it; its own link, a random number
//! ```
//!
//! Copies and parts are the *nodes* of a history. Each names the node before it, so a listing tells what can
//! be restored, and what is missing. Numbers are padded, so that names sort by log index.
//!
//! ```text
//!  full ◄── part ◄── part ◄── part ◄── part ◄── part        restore = a full copy, and the parts after it
//!                      ▲                                     up to the wanted revision
//!                      └── full
//! ```
//!
//! # Several writers
//!
//! Every name is used once, because the link in it is random. So no writer can replace what another one has
//! written, and the store needs no conditional puts. Two members that upload at once add two nodes after the
//! same one. The cluster's log decides which of them the next node follows, and the other one is a dead end.
//!
//! A *history* belongs to one cluster. Its name is in the replicated state, and a restored cluster begins
//! another one. If a data directory was copied and both clusters run, both continue the same history, each
//! with nodes of its own. A restore then asks which of the [branches](Survey::branches) is meant.
//!
//! # Content
//!
//! A piece has records as they are in the store, changes of small tables (leases, users, roles, compactions),
//! and the times of revisions. See [`Entry`]. A full copy ends with its `HashKV`. Pieces are compressed, have
//! a checksum over name and content, and can be encrypted with a key of the user's.
//!
//! # Gaps
//!
//! If a compaction removes records before they are uploaded, the chain ends, and a new full copy begins
//! another one. A full copy has all revisions since the compacted one, so only those between the end of the
//! chain and that revision are lost. [`Survey::plan`] names them.
//!
//! This crate does not know the store. `kvd_server::features::backup` fills and reads it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cloud;
mod dates;
mod depot;
mod error;
mod folder;
mod history;
mod keep;
mod key;
mod node;
mod objects;
mod piece;
mod profile;
mod reader;
mod stored;
mod survey;
mod writer;

pub use dates::{read_date, time};
pub use depot::{Depot, Location};
pub use error::{Error, Result};
pub use history::History;
pub use keep::outdated;
pub use key::Key;
pub use node::{Kind, Node};
pub use objects::{ListedObject, Objects};
pub use piece::{Entry, Hash};
pub use reader::Pages;
pub use stored::Stored;
pub use survey::{Branch, Plan, Survey, Target};
pub use writer::NodeWriter;
