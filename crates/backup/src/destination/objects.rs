//! The operations of a bucket or folder that a backup needs.

use std::collections::BinaryHeap;
use std::fmt::Debug;

use bytes::Bytes;
use futures_util::FutureExt;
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

/// Receives one page of a listing, and returns false to end the listing early.
pub type PageVisitor<'a> = dyn FnMut(Vec<ListedObject>) -> bool + Send + 'a;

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

    /// Like [`Self::list`], for a folder that may be too large for memory. The pages may come in any order.
    fn scan<'a>(
        &'a self,
        folder: &'a str,
        visit: &'a mut PageVisitor<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        self.list(folder).map(|listing| listing.map(|objects| _ = visit(objects))).boxed()
    }

    /// Lists the objects below a folder whose names sort after `start`, up to and including `end`. A
    /// destination that does not list in order may omit some.
    fn list_between<'a>(
        &'a self,
        folder: &'a str,
        start: &'a str,
        end: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        async move {
            let mut objects = self.list(folder).await?;
            objects.retain(|object| is_between(&object.name, start, end));
            Ok(objects)
        }
        .boxed()
    }

    /// Lists the names of the top-level folders.
    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>>;

    /// Deletes objects, ignoring any that do not exist. If one deletion fails, the others are attempted
    /// anyway.
    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>>;
}

/// Returns true if `name` sorts after `start`, and not after `end`.
pub(crate) fn is_between(name: &str, start: &str, end: Option<&str>) -> bool {
    name > start && end.is_none_or(|end| name <= end)
}

/// Adds `item` to `heap`, which keeps only the `count` smallest items. It sorts a listing in passes.
pub(crate) fn keep_smallest<T: Ord>(heap: &mut BinaryHeap<T>, item: T, count: usize) {
    if heap.len() < count {
        heap.push(item);
    } else if let Some(mut largest) = heap.peek_mut().filter(|largest| item < **largest) {
        *largest = item;
    }
}
