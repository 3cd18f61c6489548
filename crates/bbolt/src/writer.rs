//! Writes a database from its first byte to its last.
//!
//! The meta pages come first and name the root page, which comes last. So writing takes two passes: a
//! [`Planner`] computes the [`Layout`] from the lengths of the values, and then a [`Writer`] takes the
//! values.

use std::mem;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::{
    BUCKET_HEADER, FREELIST, INLINE_BYTES_MAX, IS_BUCKET, META, Meta, PAGE_BYTES, PageHeader,
};
use crate::tree::{Finished, Pages, Tree};

/// Number of the freelist's page, after the two meta pages.
const FREELIST_PAGE: u64 = 2;

/// The numbers in a database's meta pages that depend on its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The length of the database.
    pub fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Encodes the meta pages and the empty freelist.
    fn first_pages(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (id, flags) in [(0, META), (1, META), (FREELIST_PAGE, FREELIST)] {
            let header = PageHeader { id, flags, count: 0, overflow: 0 };
            bytes.extend(header.encode());
            if flags == META {
                let meta = Meta {
                    page_bytes: PAGE_BYTES as u32,
                    root: self.root,
                    freelist: FREELIST_PAGE,
                    pages: self.pages,
                    txid: id,
                };
                bytes.extend(meta.encode());
            }
            bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
        }
        bytes
    }
}

/// Computes the [`Layout`] of a database. Buckets must come in ascending order of name, and the keys of each
/// bucket in ascending order.
pub struct Planner(Buckets);

impl Default for Planner {
    fn default() -> Planner {
        Planner(Buckets::new(None))
    }
}

impl Planner {
    /// Ends the current bucket and begins the bucket `name`.
    ///
    /// Fails with [`Error::Invalid`] if the names are not in order.
    pub fn bucket(&mut self, name: &[u8]) -> Result<()> {
        self.0.begin(name)
    }

    /// Adds a key-value pair to the current bucket.
    ///
    /// Fails if the key does not follow the previous one, a length is invalid, or no bucket was begun.
    pub fn put(&mut self, key: &[u8], value_bytes: usize) -> Result<()> {
        self.0.put(key, Bytes::new(), value_bytes)
    }

    /// Returns the layout.
    ///
    /// Fails like [`bucket`](Planner::bucket).
    pub fn finish(mut self) -> Result<Layout> {
        self.0.finish()
    }
}

/// Encodes the database that a [`Planner`] has seen. Its methods have the same errors.
pub struct Writer {
    buckets: Buckets,
    layout: Layout,
}

impl Writer {
    /// Begins a database. Its first pages are ready at once.
    pub fn new(layout: Layout) -> Writer {
        let buckets = Buckets::new(Some(layout.first_pages()));
        Writer { buckets, layout }
    }

    /// Ends the current bucket and begins the bucket `name`.
    pub fn bucket(&mut self, name: &[u8]) -> Result<()> {
        self.buckets.begin(name)
    }

    /// Adds a key-value pair to the current bucket.
    pub fn put(&mut self, key: &[u8], value: Bytes) -> Result<()> {
        let value_bytes = value.len();
        self.buckets.put(key, value, value_bytes)
    }

    /// Returns the pages that were completed since the last call.
    pub fn take_pages(&mut self) -> Vec<u8> {
        self.buckets.pages.encoded.as_mut().map(mem::take).unwrap_or_default()
    }

    /// Returns the remaining pages.
    ///
    /// Fails if the entries do not match the planned layout. The caller must then discard the database.
    pub fn finish(mut self) -> Result<Vec<u8>> {
        if self.buckets.finish()? == self.layout {
            Ok(self.take_pages())
        } else {
            Err(Error::Invalid(
                "the keys and values changed while the database file was being written".to_owned(),
            ))
        }
    }
}

/// The tree of buckets, and the tree of the current one.
struct Buckets {
    pages: Pages,
    root: Tree,
    current: Option<(Vec<u8>, Tree)>,
}

impl Buckets {
    fn new(encoded: Option<Vec<u8>>) -> Buckets {
        let next = FREELIST_PAGE + 1;
        Buckets { pages: Pages { encoded, next }, root: Tree::default(), current: None }
    }

    fn begin(&mut self, name: &[u8]) -> Result<()> {
        self.end()?;
        self.current = Some((name.to_vec(), Tree::default()));
        Ok(())
    }

    fn put(&mut self, key: &[u8], value: Bytes, value_bytes: usize) -> Result<()> {
        let (_, tree) = self.current.as_mut().ok_or_else(Error::order)?;
        tree.push(&mut self.pages, key, value, value_bytes, 0)
    }

    fn finish(&mut self) -> Result<Layout> {
        self.end()?;
        let root = match mem::take(&mut self.root).finish(&mut self.pages)? {
            Finished::Leaf(leaf) => self.pages.write(&leaf)?,
            Finished::Root(root) => root,
        };
        Ok(Layout { root, pages: self.pages.next })
    }

    fn end(&mut self) -> Result<()> {
        let Some((name, tree)) = self.current.take() else {
            return Ok(());
        };
        let mut value = vec![0; BUCKET_HEADER];
        let mut value_bytes = BUCKET_HEADER;
        let root = match tree.finish(&mut self.pages)? {
            Finished::Leaf(leaf) if leaf.bytes() <= INLINE_BYTES_MAX => {
                leaf.encode(0, 0, &mut value);
                value_bytes += leaf.bytes();
                0
            }
            Finished::Leaf(leaf) => self.pages.write(&leaf)?,
            Finished::Root(root) => root,
        };
        value[..8].copy_from_slice(&root.to_le_bytes());
        self.root.push(&mut self.pages, &name, value.into(), value_bytes, IS_BUCKET)
    }
}
