//! Reads v2 nodes, from the store or within a transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::{V2Error, V2Event, V2Node};
use kvd_mvcc::{Error, RangeOptions, Store};
use prost::Message;

use super::keys;
use crate::apply::range::{View, decode};

/// Why an operation on the v2 API's directory tree failed.
#[derive(Debug)]
pub enum Refusal {
    /// A v2 API error for the client. Every member produces the same one.
    Refused(V2Error),
    Store(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        Refusal::Store(error)
    }
}

/// Error codes of the v2 API. Source: etcd 3.4 `v2error`.
pub(super) mod code {
    pub(in super::super) const KEY_NOT_FOUND: u32 = 100;
    pub(in super::super) const TEST_FAILED: u32 = 101;
    pub(in super::super) const NOT_FILE: u32 = 102;
    pub(in super::super) const NOT_DIR: u32 = 104;
    pub(in super::super) const NODE_EXIST: u32 = 105;
    pub(in super::super) const ROOT_READ_ONLY: u32 = 107;
    pub(in super::super) const DIR_NOT_EMPTY: u32 = 108;
}

pub(super) fn refused(code: u32, cause: impl Into<Bytes>) -> Refusal {
    let cause = cause.into();
    Refusal::Refused(V2Error { code, cause })
}

/// Returns the node at a normalized path, or `None`. The root always exists.
pub(super) fn find(view: &(impl View + ?Sized), path: &Bytes) -> Result<Option<V2Node>, Error> {
    if path.is_empty() {
        let node = V2Node { dir: true, ..V2Node::default() };
        return Ok(Some(node));
    }
    let result = view.range(&keys::node_key(path), &[], &RangeOptions::default())?;
    result.kvs.first().map(stored).transpose()
}

fn stored(encoded: &Bytes) -> Result<V2Node, Error> {
    let pair = decode(encoded)?;
    let mut node =
        V2Node::decode(pair.value.clone()).map_err(|error| damaged(error.to_string()))?;
    node.key = keys::node_path(&pair.key)
        .ok_or_else(|| damaged("its store key contains no v2 path".to_owned()))?;
    Ok(node)
}

fn damaged(problem: String) -> Error {
    Error::Corrupt { place: "a stored v2 API key or directory".to_owned(), problem }
}

/// Returns the node at a normalized path.
///
/// Fails with `KEY_NOT_FOUND` for the first missing component, or with `NOT_DIR` if an ancestor is a file.
pub(super) fn look_up(view: &(impl View + ?Sized), path: &Bytes) -> Result<V2Node, Refusal> {
    if let Some(node) = find(view, path)? {
        return Ok(node);
    }
    for ancestor in ancestors(path) {
        match find(view, &ancestor)? {
            Some(node) if node.dir => {}
            Some(_) => return Err(refused(code::NOT_DIR, ancestor)),
            None => return Err(refused(code::KEY_NOT_FOUND, ancestor)),
        }
    }
    Err(refused(code::KEY_NOT_FOUND, path.clone()))
}

/// Returns the directories above a normalized path, outermost first and excluding the root.
pub(super) fn ancestors(path: &Bytes) -> impl Iterator<Item = Bytes> {
    path.iter()
        .enumerate()
        .skip(1)
        .filter(|(_, byte)| **byte == b'/')
        .map(|(end, _)| path.slice(..end))
}

/// Returns true if a node existed at the normalized `path` at `revision`. Fails if that revision is
/// compacted.
pub fn existed(store: &Store, path: &Bytes, revision: i64) -> Result<bool, Error> {
    let options = RangeOptions { revision, count_only: true, ..RangeOptions::default() };
    let result = store.range(&keys::node_key(path), &[], &options)?;
    Ok(result.count > 0)
}

/// Returns true if a v2 directory has no children, counting hidden ones (names that start with `_`).
pub(super) fn is_empty(view: &(impl View + ?Sized), directory: &[u8]) -> Result<bool, Error> {
    let (key, range_end) = keys::below(directory, 1);
    let options =
        RangeOptions { keys_only: true, limit: 1, count_max: 1, ..RangeOptions::default() };
    Ok(view.range(&key, &range_end, &options)?.kvs.is_empty())
}

/// Executes a v2 GET of a normalized path. Returns the node and, for a directory, its children in key order,
/// or all descendants if `recursive` is set. Hidden nodes, whose names start with `_`, are omitted.
///
/// `now` is the Unix time in nanoseconds, from which the remaining TTLs are computed.
pub fn get(
    view: &(impl View + ?Sized),
    path: &Bytes,
    recursive: bool,
    now: i64,
) -> Result<V2Event, Refusal> {
    let stored_node = look_up(view, path)?;
    let mut node = describe(&stored_node, now);
    if node.dir {
        node.nodes = children(view, path, recursive, now)?;
    }
    Ok(V2Event { action: "get".to_owned(), node: Some(node), ..V2Event::default() })
}

fn children(
    view: &(impl View + ?Sized),
    directory: &Bytes,
    recursive: bool,
    now: i64,
) -> Result<Vec<V2Node>, Refusal> {
    let mut levels: Vec<BTreeMap<Bytes, V2Node>> = Vec::new();
    loop {
        let (key, range_end) = keys::below(directory, levels.len() + 1);
        let encoded_nodes = view.range(&key, &range_end, &RangeOptions::default())?.kvs;
        let mut level = BTreeMap::new();
        for encoded in &encoded_nodes {
            let node = stored(encoded)?;
            let below = node.key.get(directory.len()..).unwrap_or_default();
            if !below.windows(2).any(|bytes| bytes == b"/_") {
                level.insert(node.key.clone(), describe(&node, now));
            }
        }
        let ends = encoded_nodes.is_empty() || !recursive;
        levels.push(level);
        if ends {
            break;
        }
    }
    // Build the directory tree bottom-up: attach each level's nodes to their parents, deepest level first.
    let mut lower = BTreeMap::new();
    while let Some(mut level) = levels.pop() {
        for (path, node) in lower {
            let parent = keys::parent(&path).and_then(|parent| level.get_mut(&parent));
            if let Some(parent) = parent {
                parent.nodes.push(node);
            }
        }
        lower = level;
    }
    Ok(lower.into_values().collect())
}

/// Converts a stored node to the form that clients see, with the TTL that remains at `now`.
pub(super) fn describe(node: &V2Node, now: i64) -> V2Node {
    V2Node { ttl: ttl(node.expiration, now), has_value: !node.dir, ..node.clone() }
}

/// Returns the seconds from `now` to `expiration`, rounded up, or 0 without an expiration.
fn ttl(expiration: i64, now: i64) -> i64 {
    const SECOND: i64 = 1_000_000_000;
    if expiration == 0 {
        return 0;
    }
    let left = expiration.saturating_sub(now);
    left / SECOND + i64::from(left % SECOND > 0)
}
