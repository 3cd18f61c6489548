//! Watches: sends each change to the watchers of its key, completely and in order.
//!
//! ```text
//!  WriteTxn::end ─► Hub::publish ── a whole revision, once readers can see it
//!                      │  group: watchers by key and by range
//!                      ├─► outbox of a stream ─► WatchStream::next ─► the client
//!                      └─► no budget: the watcher is behind from this revision on
//!                                      │
//!  start in the past ─────────────────►│ catch-up thread: reads the records in slices, and returns
//!                                      └ the watcher to the group once nothing is missing
//! ```
//!
//! A watcher is in one of two states. A *synced* watcher is in the hub's group and has everything
//! up to the hub's revision. A watcher that is *behind* belongs to the catch-up thread, with the
//! next revision that it needs. It changes its state under the hub's lock, so there are no gaps and
//! no duplicates.
//!
//! An event is encoded once, and all its watchers share the bytes. The queue of each client is
//! limited. If it is full, the client's watchers fall behind and read the store later, but nothing
//! else waits for them. One task per thread wakes the clients of that thread ([`crate::lanes`]).
//!
//! One revision can have more events than fit into memory. Its watchers then get [`StoredEvents`], and read
//! them from the store page by page.
//!
//! Source: etcd `storage/mvcc/{watchable_store,watcher,watcher_group}.go`.

mod batch;
mod catch_up;
mod event;
mod group;
mod hub;
mod intervals;
mod outbox;
mod stored;
mod stream;
mod watcher;

pub(crate) use catch_up::spawn;
pub use event::Event;
pub(crate) use event::record_key;
pub(crate) use hub::Hub;
pub use hub::{WatchLag, WatchStats};
pub use outbox::Delivery;
pub use stored::StoredEvents;
pub(crate) use stream::encode_with_prev;
pub use stream::{WatchError, WatchOptions, WatchStream, Watching};

#[cfg(test)]
mod scripts;
#[cfg(test)]
mod tests;
