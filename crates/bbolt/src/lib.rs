//! Reads and writes database files of bbolt, the format of etcd's snapshots. Files are written as
//! a stream, and read with every bound checked.
//!
//! ```text
//! file      page 0: meta   page 1: meta   page 2: freelist   pages of trees …
//! page      id(8) flags(2) count(2) overflow(4)  content         overflow: pages after it that
//!                                                                belong to it
//! meta      magic(4) version(4) page size(4) flags(4)
//!           root(8) sequence(8) freelist(8) pages(8) txid(8) checksum(8)
//! branch    (position(4) key length(4) page(8)) × count          keys
//! leaf      (flags(4) position(4) key length(4) value length(4)) × count   keys and values
//! bucket    root(8) sequence(8) [page]       the value of a leaf entry with flag 1; root 0 means
//!                                            that the bucket's one leaf follows at once
//! freelist  page(8) × count                  count 65535: the first number is the count
//! ```
//!
//! Integers are little-endian. A position counts from the start of its own element. Of the two meta
//! pages, the valid one with the higher txid counts. The root is a tree of buckets, and a bucket is
//! a tree of keys and values. Source: `go.etcd.io/bbolt`, `internal/common`.
//!
//! - [`Planner`], and then [`Writer`], take buckets and keys in ascending order. They need
//!   memory for two pages per level of the tree. Their files have no free pages.
//! - [`Reader`] finds buckets and iterates over them. [`Reader::check`] checks every page.
//! - [`SnapshotFile`] is a database with a hash behind it.
//!
//! Not included: changing a file, and buckets within buckets, which etcd does not use.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod check;
mod error;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod reader;
mod snapshot;
mod tree;
mod writer;

pub use error::{Error, Result};
pub use format::KEY_BYTES_MAX;
pub use reader::{Cursor, Reader};
pub use snapshot::{HASH_BYTES, SnapshotFile, SnapshotStatus, has_hash};
pub use writer::{Layout, Planner, Writer};
