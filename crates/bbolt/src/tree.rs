//! Builds a tree of pages from entries in ascending order.
//!
//! Each level keeps back the page before its newest one. bbolt could not change a branch page with
//! a single child later, so the last two pages of a level are balanced when the tree ends.

use std::mem;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::{
    BRANCH, BRANCH_ELEMENT, KEY_BYTES_MAX, LEAF, LEAF_ELEMENT, PAGE_BYTES, PAGE_HEADER, PageHeader,
    VALUE_BYTES_MAX,
};

/// Minimum number of children of a branch page.
const BRANCH_CHILDREN_MIN: usize = 2;
/// Maximum number of entries in a page. The count has 16 bits.
const ENTRIES_MAX: usize = 0xFFF0;

/// Numbers and encodes pages one after the other.
pub(crate) struct Pages {
    /// The pages that the caller has not taken. `None` if pages are only counted.
    pub(crate) encoded: Option<Vec<u8>>,
    /// The number of the next page.
    pub(crate) next: u64,
}

impl Pages {
    /// Writes a page and returns its number.
    pub(crate) fn write(&mut self, node: &Node) -> Result<u64> {
        let id = self.next;
        let pages = node.bytes.div_ceil(PAGE_BYTES);
        let overflow = u32::try_from(pages - 1).map_err(|_| Error::length("value", node.bytes))?;
        if let Some(encoded) = &mut self.encoded {
            let end = encoded.len() + pages * PAGE_BYTES;
            node.encode(id, overflow, encoded);
            encoded.resize(end, 0);
        }
        self.next += pages as u64;
        Ok(id)
    }
}

#[derive(Debug)]
struct Entry {
    key: Vec<u8>,
    /// A leaf's value. Empty in a branch, and if pages are only counted.
    value: Bytes,
    value_bytes: usize,
    flags: u32,
    /// A branch's child page.
    child: u64,
}

/// A page before it is written.
#[derive(Debug)]
pub(crate) struct Node {
    is_leaf: bool,
    entries: Vec<Entry>,
    bytes: usize,
}

impl Node {
    fn new(is_leaf: bool) -> Node {
        Node { is_leaf, entries: Vec::new(), bytes: PAGE_HEADER }
    }

    fn cost(&self, entry: &Entry) -> usize {
        let element = if self.is_leaf { LEAF_ELEMENT } else { BRANCH_ELEMENT };
        element + entry.key.len() + entry.value_bytes
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += self.cost(&entry);
        self.entries.push(entry);
    }

    fn pop(&mut self) -> Option<Entry> {
        let entry = self.entries.pop()?;
        self.bytes -= self.cost(&entry);
        Some(entry)
    }

    /// Returns true if `entry` must go to the next page.
    fn is_full_for(&self, entry: &Entry) -> bool {
        let least = if self.is_leaf { 1 } else { BRANCH_CHILDREN_MIN };
        let fits = self.bytes + self.cost(entry) <= PAGE_BYTES;
        self.entries.len() >= ENTRIES_MAX || (!fits && self.entries.len() >= least)
    }

    /// Size of the page without padding.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends the page with the number `id` to `bytes`, without padding.
    pub(crate) fn encode(&self, id: u64, overflow: u32, bytes: &mut Vec<u8>) {
        let header = PageHeader {
            id,
            flags: if self.is_leaf { LEAF } else { BRANCH },
            count: self.entries.len() as u16, // at most ENTRIES_MAX
            overflow,
        };
        let start = bytes.len();
        bytes.extend(header.encode());
        // The elements of both types have the same size.
        let mut data_at = start + PAGE_HEADER + LEAF_ELEMENT * self.entries.len();
        for entry in &self.entries {
            // A position counts from its element. It fits into 32 bits because keys and values are
            // limited.
            let position = ((data_at - bytes.len()) as u32).to_le_bytes();
            let key_length = (entry.key.len() as u32).to_le_bytes();
            if self.is_leaf {
                bytes.extend(entry.flags.to_le_bytes());
                bytes.extend(position);
                bytes.extend(key_length);
                bytes.extend((entry.value.len() as u32).to_le_bytes());
            } else {
                bytes.extend(position);
                bytes.extend(key_length);
                bytes.extend(entry.child.to_le_bytes());
            }
            data_at += entry.key.len() + entry.value.len();
        }
        for entry in &self.entries {
            bytes.extend_from_slice(&entry.key);
            bytes.extend_from_slice(&entry.value);
        }
    }
}

/// A level of the tree: the newest page, and the full page before it.
#[derive(Debug)]
struct Level {
    held: Option<Node>,
    current: Node,
}

/// A tree before it is complete.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    /// The levels from the leaves up.
    levels: Vec<Level>,
    /// Empty before the first key.
    last_key: Vec<u8>,
}

/// The result of a finished tree.
pub(crate) enum Finished {
    /// The tree is a single leaf, which is not written.
    Leaf(Node),
    /// The tree has several pages. This is the number of its root page.
    Root(u64),
}

impl Tree {
    /// Adds an entry to the leaves. `value` may be left empty if pages are only counted.
    ///
    /// Fails with [`Error::Invalid`] for a wrong order or length.
    pub(crate) fn push(
        &mut self,
        pages: &mut Pages,
        key: &[u8],
        value: Bytes,
        value_bytes: usize,
        flags: u32,
    ) -> Result<()> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(Error::length("key", key.len()));
        }
        if value_bytes > VALUE_BYTES_MAX {
            return Err(Error::length("value", value_bytes));
        }
        if self.last_key.as_slice() >= key {
            return Err(Error::order());
        }
        key.clone_into(&mut self.last_key);
        let entry = Entry { key: key.to_vec(), value, value_bytes, flags, child: 0 };
        self.add(pages, 0, entry)
    }

    fn add(&mut self, pages: &mut Pages, depth: usize, entry: Entry) -> Result<()> {
        if depth == self.levels.len() {
            self.levels.push(Level { held: None, current: Node::new(depth == 0) });
        }
        let level = &mut self.levels[depth];
        let mut full = None;
        if level.current.is_full_for(&entry) {
            let node = mem::replace(&mut level.current, Node::new(depth == 0));
            full = level.held.replace(node);
        }
        level.current.push(entry);
        match full {
            Some(node) => self.write(pages, depth, &node),
            None => Ok(()),
        }
    }

    /// Writes a page and adds it to the level above.
    fn write(&mut self, pages: &mut Pages, depth: usize, node: &Node) -> Result<()> {
        let child = pages.write(node)?;
        let key = node.entries.first().map(|entry| entry.key.clone());
        let entry = Entry {
            key: key.unwrap_or_default(),
            value: Bytes::new(),
            value_bytes: 0,
            flags: 0,
            child,
        };
        self.add(pages, depth + 1, entry)
    }

    /// Writes all remaining pages, unless the tree is a single leaf.
    pub(crate) fn finish(mut self, pages: &mut Pages) -> Result<Finished> {
        if self.levels.is_empty() {
            return Ok(Finished::Leaf(Node::new(true)));
        }
        let mut depth = 0;
        loop {
            let level = &mut self.levels[depth];
            let mut current = mem::replace(&mut level.current, Node::new(depth == 0));
            let mut held = level.held.take();
            let is_top = depth + 1 == self.levels.len();
            if held.is_none() && is_top {
                return match depth {
                    0 => Ok(Finished::Leaf(current)),
                    _ => Ok(Finished::Root(pages.write(&current)?)),
                };
            }
            if depth > 0
                && current.entries.len() < BRANCH_CHILDREN_MIN
                && let Some(before) = held.take()
            {
                let (first, second) = even_out(before, current);
                held = first;
                current = second;
            }
            if let Some(before) = held {
                self.write(pages, depth, &before)?;
            }
            self.write(pages, depth, &current)?;
            depth += 1;
        }
    }
}

/// Balances two branch pages if the second has only one child. Returns two valid pages, or a single
/// one.
fn even_out(mut before: Node, mut last: Node) -> (Option<Node>, Node) {
    if before.entries.len() > BRANCH_CHILDREN_MIN
        && let Some(moved) = before.pop()
    {
        let rest = mem::replace(&mut last, Node::new(false));
        last.push(moved);
        rest.entries.into_iter().for_each(|entry| last.push(entry));
        return (Some(before), last);
    }
    last.entries.into_iter().for_each(|entry| before.push(entry));
    (None, before)
}
