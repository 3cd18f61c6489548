//! An ordered map from keys to their revisions that can count a range without visiting its keys.
//!
//! It is a B+ tree. Each node has a [`Tally`]: the number of its keys that exist, and the last revision
//! that created or deleted one of them.
//!
//! ```text
//!              ┌ 310 keys, changed in 7 ┬ 290 keys, changed in 12 ┐
//!  a … ────────┘                        └──────── m … ────────────┘
//! ```
//!
//! Read at revision 9, the left node has 310 keys, and the right one must be visited. Most revisions replace
//! the value of a key, and change no tally. So counting takes logarithmic time, plus, for an old revision, a
//! visit to the nodes that have changed since.
//!
//! A tally also has the lowest revision at which a compaction finds garbage in the node, so a compaction
//! skips all other nodes.

mod search;

use std::ops::Bound;

use self::search::{Abbreviation, abbreviate, child_of, search};
use crate::index::key_index::KeyIndex;

/// Number of entries at which a node is split.
const WIDTH: usize = if cfg!(test) { 8 } else { 16 };
/// Number of entries per node when keys are inserted in ascending order.
const FILL: usize = WIDTH - 1;
/// Number of entries by which a node's capacity grows at a time.
const GROWTH: usize = WIDTH / 4;

pub(crate) type Key = Box<[u8]>;

pub(crate) type Span<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Cached totals for all keys below a node, which let counts and compactions skip the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tally {
    /// Number of existing keys.
    live: i64,
    /// No key was created or deleted after this revision.
    changed: i64,
    /// The lowest revision at which a compaction finds something to remove in the node.
    compaction_due: i64,
}

impl Default for Tally {
    fn default() -> Self {
        Tally { live: 0, changed: 0, compaction_due: i64::MAX }
    }
}

impl Tally {
    /// Includes one key in the subtree's `live` count and `compaction_due` revision. The caller must update
    /// the `changed` revision itself.
    fn add(&mut self, entry: &KeyIndex) {
        self.live += i64::from(entry.exists());
        self.compaction_due = self.compaction_due.min(entry.compaction_due());
    }

    fn and(self, other: Tally) -> Tally {
        Tally {
            live: self.live + other.live,
            changed: self.changed.max(other.changed),
            compaction_due: self.compaction_due.min(other.compaction_due),
        }
    }
}

#[derive(Debug)]
enum Node {
    Leaf(Vec<(Key, KeyIndex)>),
    Inner(Vec<Child>),
}

#[derive(Debug)]
struct Child {
    /// The separator key: no key in this child is smaller. Searches ignore it for a node's first child, where
    /// it may be wrong.
    first: Key,
    /// Derived from the separator keys of this child and its siblings by [`abbreviate`].
    abbreviation: Abbreviation,
    tally: Tally,
    node: Node,
}

/// The result of looking up a key for [`KeyTree::change`]: its existing entry, or the place to insert it.
pub(crate) enum KeySlot<'a> {
    /// The tree has an entry for the key, though the key may be deleted.
    Taken(&'a mut KeyIndex),
    /// The tree does not have the key.
    Free(Vacancy<'a>),
}

/// The position in a leaf at which a missing key can be inserted.
pub(crate) struct Vacancy<'a> {
    entries: &'a mut Vec<(Key, KeyIndex)>,
    at: usize,
    key: &'a [u8],
}

impl Vacancy<'_> {
    pub(crate) fn insert(self, entry: KeyIndex) {
        make_room(self.entries);
        self.entries.insert(self.at, (self.key.into(), entry));
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CountLimits {
    /// Number of keys after which counting may stop.
    pub(crate) counted: i64,
    /// Maximum number of keys to examine one by one. Subtrees with a usable cached count do not add to it.
    pub(crate) visited: usize,
}

impl Default for CountLimits {
    fn default() -> Self {
        CountLimits { counted: i64::MAX, visited: usize::MAX }
    }
}

struct Count {
    at: i64,
    limits: CountLimits,
    counted: i64,
    visited: usize,
    /// The last visited key, if a limit has ended the count.
    last: Option<Key>,
}

#[derive(Debug)]
pub(crate) struct KeyTree {
    root: Node,
    tally: Tally,
}

impl Default for KeyTree {
    fn default() -> Self {
        KeyTree { root: Node::Leaf(Vec::new()), tally: Tally::default() }
    }
}

impl KeyTree {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyIndex> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(children) => node = &children[child_of(children, key)].node,
                Node::Leaf(entries) => {
                    let at = search(entries, key).ok()?;
                    return Some(&entries[at].1);
                }
            }
        }
    }

    /// Calls `change` with the entry of `key`, or with the place to insert it, and then updates the cached
    /// subtree totals. `revision` is that of the change, and must be the newest in the tree.
    pub(crate) fn change<T>(
        &mut self,
        key: &[u8],
        revision: i64,
        change: impl FnOnce(KeySlot<'_>) -> T,
    ) -> T {
        let result = self.root.change(key, revision, &mut self.tally, change);
        if self.root.len() == WIDTH {
            let mut first = Child::new(Key::default(), std::mem::take(&mut self.root));
            let second = first.split(key);
            self.root = Node::inner(vec![first, second]);
        }
        result
    }

    /// Calls `each` for the entries in `span`, in order, until it returns false. If `at` is given, keys that
    /// were deleted at or before that revision may be skipped.
    pub(crate) fn visit(
        &self,
        span: Span<'_>,
        at: Option<i64>,
        mut each: impl FnMut(&Key, &KeyIndex) -> bool,
    ) {
        self.root.visit(span, at, &mut each);
    }

    /// Counts the keys in `span` that exist at revision `at`. If one of the `limits` stops the count early,
    /// also returns the key after which to resume.
    pub(crate) fn count(&self, span: Span<'_>, at: i64, limits: CountLimits) -> (i64, Option<Key>) {
        let mut count = Count { at, limits, counted: 0, visited: 0, last: None };
        count.add(&self.root, self.tally, span);
        (count.counted, count.last)
    }

    /// Calls `compact` for each key after `after` that has obsolete revisions at `at`, and removes the key if
    /// the call returns false. Stops after about `max` keys, and then returns the key to resume after.
    /// `compact` also receives the number of keys left, which it lowers for a key that is much work.
    pub(crate) fn compact(
        &mut self,
        at: i64,
        after: Option<&[u8]>,
        max: usize,
        mut compact: impl FnMut(&mut KeyIndex, &mut usize) -> bool,
    ) -> Option<Key> {
        let mut left = max;
        let last = self.root.compact(at, after, &mut left, &mut compact);
        while let Node::Inner(children) = &mut self.root
            && children.len() < 2
        {
            self.root = children.pop().map_or_else(Node::default, |only| only.node);
        }
        self.tally = self.root.tally();
        last
    }
}

/// Builds a tree from ascending keys, without searching.
#[derive(Default)]
pub(crate) struct TreeLoader {
    leaf: Vec<(Key, KeyIndex)>,
    /// For each inner level of the tree, from the bottom up, the children of the node that is being filled.
    levels: Vec<Vec<Child>>,
}

impl TreeLoader {
    /// Adds a key, which must follow the previous one.
    pub(crate) fn push(&mut self, key: Key, entry: KeyIndex) {
        if self.leaf.len() == FILL {
            self.end_leaf();
        }
        self.leaf.reserve_exact(FILL - self.leaf.len());
        self.leaf.push((key, entry));
    }

    fn end_leaf(&mut self) {
        if let Some((first, _)) = self.leaf.first() {
            let child = Child::new(first.clone(), Node::Leaf(std::mem::take(&mut self.leaf)));
            self.add(0, child);
        }
    }

    fn add(&mut self, level: usize, child: Child) {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        } else if self.levels[level].len() == FILL {
            self.end_node(level);
        }
        make_room(&mut self.levels[level]);
        self.levels[level].push(child);
    }

    fn end_node(&mut self, level: usize) {
        let children = std::mem::take(&mut self.levels[level]);
        let first = children[0].first.clone();
        self.add(level + 1, Child::new(first, Node::inner(children)));
    }

    pub(crate) fn finish(mut self) -> KeyTree {
        self.end_leaf();
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.end_node(level);
            level += 1;
        }
        let root = match self.levels.pop() {
            Some(children) if children.len() > 1 => Node::inner(children),
            top => top.and_then(|mut it| it.pop()).map_or_else(Node::default, |only| only.node),
        };
        let tally = root.tally();
        KeyTree { root, tally }
    }
}

impl Default for Node {
    fn default() -> Self {
        Node::Leaf(Vec::new())
    }
}

impl Node {
    fn inner(mut children: Vec<Child>) -> Node {
        abbreviate(&mut children);
        Node::Inner(children)
    }

    fn len(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Inner(children) => children.len(),
        }
    }

    fn tally(&self) -> Tally {
        match self {
            Node::Leaf(entries) => {
                let tallies = entries.iter().map(|(_, entry)| Tally {
                    live: i64::from(entry.exists()),
                    changed: entry.stable_since(),
                    compaction_due: entry.compaction_due(),
                });
                tallies.fold(Tally::default(), Tally::and)
            }
            Node::Inner(children) => {
                children.iter().map(|child| child.tally).fold(Tally::default(), Tally::and)
            }
        }
    }

    /// Applies `change` to a key below this node, and updates the node's cached totals in `tally`.
    fn change<T>(
        &mut self,
        key: &[u8],
        revision: i64,
        tally: &mut Tally,
        change: impl FnOnce(KeySlot<'_>) -> T,
    ) -> T {
        let before = tally.live;
        let result = match self {
            Node::Leaf(entries) => match search(entries, key) {
                Ok(at) => {
                    let entry = &mut entries[at].1;
                    tally.live -= i64::from(entry.exists());
                    let result = change(KeySlot::Taken(entry));
                    tally.add(entry);
                    result
                }
                Err(at) => {
                    let len = entries.len();
                    let result = change(KeySlot::Free(Vacancy { entries, at, key }));
                    if entries.len() > len {
                        tally.add(&entries[at].1);
                    }
                    result
                }
            },
            Node::Inner(children) => {
                let at = child_of(children, key);
                let child = &mut children[at];
                tally.live -= child.tally.live;
                let result = child.node.change(key, revision, &mut child.tally, change);
                tally.live += child.tally.live;
                tally.compaction_due = tally.compaction_due.min(child.tally.compaction_due);
                if child.node.len() == WIDTH {
                    let next = child.split(key);
                    make_room(children);
                    children.insert(at + 1, next);
                    abbreviate(children);
                }
                result
            }
        };
        if tally.live != before {
            tally.changed = revision;
        }
        result
    }

    /// Calls `each` for this subtree's keys in `span`, in order. Returns false if `each` stopped the visit.
    fn visit(
        &self,
        span: Span<'_>,
        at: Option<i64>,
        each: &mut impl FnMut(&Key, &KeyIndex) -> bool,
    ) -> bool {
        match self {
            Node::Leaf(entries) => {
                within(entries, span).iter().all(|(key, entry)| each(key, entry))
            }
            Node::Inner(children) => parts(children, span).all(|(child, span)| {
                let is_deleted = child.tally.live == 0 && Some(child.tally.changed) <= at;
                is_deleted || child.node.visit(span, at, each)
            }),
        }
    }

    /// Compacts the keys in this subtree. `left` is the number of keys that may still be examined; when it
    /// reaches 0, returns the key to resume after.
    fn compact(
        &mut self,
        at: i64,
        mut after: Option<&[u8]>,
        left: &mut usize,
        compact: &mut impl FnMut(&mut KeyIndex, &mut usize) -> bool,
    ) -> Option<Key> {
        let mut last = None;
        match self {
            Node::Leaf(entries) => {
                let from =
                    after.map_or(0, |after| entries.partition_point(|(key, _)| **key <= *after));
                *left = left.saturating_sub(entries.len() - from);
                let last_key = entries.last().map(|(key, _)| key.clone());
                let mut seen = 0;
                entries.retain_mut(|(_, entry)| {
                    seen += 1;
                    seen <= from || entry.compaction_due() > at || compact(entry, left)
                });
                last = last_key.filter(|_| *left == 0);
                trim(entries);
            }
            Node::Inner(children) => {
                let from = after.map_or(0, |after| child_of(children, after));
                for child in &mut children[from..] {
                    let after = after.take();
                    if child.tally.compaction_due > at {
                        continue;
                    }
                    last = child.node.compact(at, after, left, compact);
                    child.tally = child.node.tally();
                    if last.is_some() {
                        break;
                    }
                }
                join_small(children);
            }
        }
        last
    }
}

impl Child {
    fn new(first: Key, node: Node) -> Self {
        let tally = node.tally();
        Child { first, abbreviation: Abbreviation::default(), tally, node }
    }

    /// Splits a full node and returns the right part. If the `changed` key is the node's last, keys are
    /// probably being inserted in order, so the left part is left almost full.
    fn split(&mut self, changed: &[u8]) -> Child {
        let (first, node) = match &mut self.node {
            Node::Leaf(entries) => {
                let is_last = entries.last().is_some_and(|(key, _)| **key == *changed);
                let end = entries.split_off(split_point(is_last));
                trim(entries);
                (end[0].0.clone(), Node::Leaf(end))
            }
            Node::Inner(children) => {
                let is_last = child_of(children, changed) == children.len() - 1;
                let end = children.split_off(split_point(is_last));
                trim(children);
                abbreviate(children);
                (end[0].first.clone(), Node::inner(end))
            }
        };
        self.tally = self.node.tally();
        Child::new(first, node)
    }

    fn append(&mut self, next: Child) {
        match (&mut self.node, next.node) {
            (Node::Leaf(entries), Node::Leaf(mut others)) => entries.append(&mut others),
            (Node::Inner(children), Node::Inner(mut others)) => {
                if let Some(other) = others.first_mut() {
                    other.first = next.first; // searches use this bound from now on
                }
                children.append(&mut others);
                abbreviate(children);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
        self.tally = self.tally.and(next.tally);
    }
}

fn split_point(is_last: bool) -> usize {
    if is_last { FILL } else { WIDTH / 2 }
}

impl Count {
    /// Counts the keys of a node in `span`. Returns false if a limit is reached.
    fn add(&mut self, node: &Node, tally: Tally, span: Span<'_>) -> bool {
        if tally.changed <= self.at && matches!(span, (Bound::Unbounded, Bound::Unbounded)) {
            self.counted += tally.live;
            return self.counted < self.limits.counted;
        }
        match node {
            Node::Leaf(entries) => {
                let entries = within(entries, span);
                let existing = entries.iter().filter(|(_, entry)| entry.get(self.at).is_some());
                self.counted += existing.count() as i64;
                self.visited += entries.len();
                if self.visited >= self.limits.visited {
                    self.last = entries.last().map(|(key, _)| key.clone());
                }
                self.counted < self.limits.counted && self.last.is_none()
            }
            Node::Inner(children) => {
                parts(children, span).all(|(child, span)| self.add(&child.node, child.tally, span))
            }
        }
    }
}

/// Returns the entries in `span`, which must not be empty.
fn within<'e>(entries: &'e [(Key, KeyIndex)], (start, end): Span<'_>) -> &'e [(Key, KeyIndex)] {
    let from = match start {
        Bound::Included(start) => entries.partition_point(|(key, _)| **key < *start),
        Bound::Excluded(start) => entries.partition_point(|(key, _)| **key <= *start),
        Bound::Unbounded => 0,
    };
    let to = match end {
        Bound::Included(end) => entries.partition_point(|(key, _)| **key <= *end),
        Bound::Excluded(end) => entries.partition_point(|(key, _)| **key < *end),
        Bound::Unbounded => entries.len(),
    };
    &entries[from..to]
}

/// Returns the children that overlap the key range, each with the bounds that apply within that child.
fn parts<'c>(
    children: &'c [Child],
    (start, end): Span<'c>,
) -> impl Iterator<Item = (&'c Child, Span<'c>)> {
    let child_at = |bound| match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(child_of(children, key)),
        Bound::Unbounded => None,
    };
    let from = child_at(start).unwrap_or(0);
    let to = child_at(end).unwrap_or(children.len().saturating_sub(1));
    children.iter().enumerate().take(to + 1).skip(from).map(move |(at, child)| {
        let start = if at == from { start } else { Bound::Unbounded };
        let end = if at == to { end } else { Bound::Unbounded };
        (child, (start, end))
    })
}

/// Merges neighbouring nodes that together fill at most half a node, and drops empty nodes.
fn join_small(children: &mut Vec<Child>) {
    let mut at = 1;
    while at < children.len() {
        if children[at - 1].node.len() + children[at].node.len() <= WIDTH / 2 {
            let next = children.remove(at);
            children[at - 1].append(next);
        } else {
            at += 1;
        }
    }
    children.retain(|child| child.node.len() > 0);
    trim(children);
}

/// Grows a full vector by a few items, so that the next insert does not double its capacity.
fn make_room<T>(items: &mut Vec<T>) {
    if items.len() == items.capacity() {
        items.reserve_exact(GROWTH);
    }
}

/// Releases the spare capacity after many items have been removed.
fn trim<T>(items: &mut Vec<T>) {
    if items.capacity() - items.len() > 2 * GROWTH - 1 {
        // Reallocate, because allocators rarely free part of an allocation.
        let mut exact = Vec::with_capacity(items.len());
        exact.append(items);
        *items = exact;
    }
}

#[cfg(test)]
mod tests;
