//! The operations of a bucket or folder that a backup needs.

use std::fmt::Debug;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::error::Result;

/// The suffix of temporary files in a folder. Listings include them, so that a cleanup can remove stale ones.
pub(crate) const UNFINISHED_SUFFIX: &str = ".unfinished";

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// The name, relative to the destination's URL.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// The time when it was written, by the destination's clock, in seconds since 1970.
    pub written: i64,
}

/// A bucket or folder. Names have slashes between their parts.
///
/// Errors of all methods: [`Error::Store`](crate::Error::Store) with the reason, and
/// [`Error::Timeout`](crate::Error::Timeout).
pub trait Objects: Send + Sync + Debug {
    /// Writes an object atomically. The object is durable when the call returns.
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> BoxFuture<'a, Result<()>>;

    /// Reads an object.
    ///
    /// Can also fail with [`Error::Missing`](crate::Error::Missing).
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>>;

    /// Lists the objects below a folder, at any depth. Returns an empty list if the folder does not exist.
    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>>;

    /// Like [`Self::list`], but may omit the objects whose names do not sort after `_start`.
    fn list_after<'a>(
        &'a self,
        folder: &'a str,
        _start: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        self.list(folder)
    }

    /// Lists the names of the top-level folders.
    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>>;

    /// Deletes objects, ignoring any that do not exist. If one deletion fails, the others are attempted
    /// anyway.
    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>>;
}
