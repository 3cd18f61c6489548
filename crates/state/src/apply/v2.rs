//! The v2 tree: directories and files below a reserved prefix of the same store.
//!
//! | Key, after [`PREFIX`] | Value |
//! |---|---|
//! | `n`, depth as 4 bytes, path | encoded `V2Node`: one file or directory |
//! | `e`, slot as 2 bytes | encoded `V2Event`: one of the last 1,000 events |
//! | `h` | empty; the version of this key counts the events |
//!
//! The depth comes before the path, so the children of a directory are one range without their own
//! children: `/a/b` and `/a/c` are neighbours, and `/a/b/d` is elsewhere. The root is not stored.
//!
//! Every operation is one command at one revision. v2's `modifiedIndex` is that revision, and
//! `X-Etcd-Index` is the current revision of the store. Each change also writes its event into the
//! ring of `e` keys. A watch reads past events there and watches the same keys for new ones. It
//! reads only live keys, so compactions of v3's history do not affect v2.
//!
//! A TTL is a lease that the same command grants. It is attached to the node's key alone. When it
//! expires, the node and all nodes below it are deleted, and an `expire` event is written. The
//! lease ends when the node is detached from it.
//!
//! The prefix sorts after all v3 keys, and the v3 API neither sees nor writes these keys (see [`hide`]).
//!
//! Source: etcd 3.4 `etcdserver/api/v2store`.

mod actions;
mod events;
mod keys;
mod tree;

pub(super) use actions::{apply_counted, detach, expire, is_small};
pub use events::{History, decode_event, history, ring};
pub use keys::{DEPTH_MAX, PREFIX, clean, depth, hide, is_reserved, join, node_key};
pub use tree::{Refusal, existed, get};

#[cfg(test)]
mod tests;
