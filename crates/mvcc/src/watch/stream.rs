//! A watch stream: one client's watchers and the queue of their events.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;

use super::event::Event;
use super::hub::StreamState;
use super::outbox::{Delivery, Outbox, QueuedDelivery};
use super::watcher::{End, Keys, SyncState, Watcher};
use crate::index::KeyRange;
use crate::parts::StoreParts;
use crate::read::{self, RangeOptions, View};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// `range_end` is not above `key`.
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    /// The stream already has a watcher with that ID.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
}

#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// The key, or the first key of a range.
    pub key: Bytes,
    /// The exclusive end of the range. Empty means `key` alone, and a zero byte all keys from `key`
    /// on.
    pub range_end: Bytes,
    /// The first revision to send, or 0 for the one after the current revision.
    pub start_revision: i64,
    /// The watcher's ID, or 0 to let the stream choose.
    pub id: i64,
    pub no_put: bool,
    pub no_delete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watching {
    pub id: i64,
    /// The store's revision when the watcher was created.
    pub revision: i64,
}

/// The watchers of one client, and its queue. Dropping this cancels all of them.
pub struct WatchStream {
    parts: Arc<StoreParts>,
    outbox: Arc<Outbox>,
    watchers: HashMap<i64, Arc<Watcher>>,
    next_id: i64,
    /// The `Watcher::serial` of the most recently created watcher in this stream.
    newest: u64,
}

impl WatchStream {
    pub(crate) fn new(parts: Arc<StoreParts>) -> WatchStream {
        WatchStream {
            outbox: parts.hub.open_outbox(),
            parts,
            watchers: HashMap::new(),
            next_id: 0,
            newest: 0,
        }
    }

    /// Number of watchers, including those that failed on a compacted revision but were not yet cancelled.
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Creates a watcher. It gets every change from its first revision on, once and in order.
    ///
    /// Fails if the range is empty or the ID is already in use.
    pub fn watch(&mut self, options: WatchOptions) -> Result<Watching, WatchError> {
        let keys = match &options.range_end[..] {
            [] => Keys::One(options.key),
            [0] => Keys::Range(options.key, End::Unbounded),
            end if options.key[..] >= *end => return Err(WatchError::EmptyRange),
            _ => Keys::Range(options.key, End::Before(options.range_end)),
        };
        let id = if options.id != 0 {
            if self.watchers.contains_key(&options.id) {
                return Err(WatchError::DuplicateId);
            }
            options.id
        } else {
            while self.watchers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            self.next_id += 1;
            self.next_id - 1
        };
        let outbox = Arc::clone(&self.outbox);
        let start = options.start_revision;
        let (watcher, revision) = self.parts.hub.register(
            || self.parts.index.current(),
            start,
            |serial, next| {
                let mut watcher = Watcher::new(serial, keys, next, outbox);
                (watcher.id, watcher.start) = (id, start);
                watcher.no_put = options.no_put;
                watcher.no_delete = options.no_delete;
                watcher
            },
        );
        self.newest = watcher.serial;
        self.watchers.insert(id, watcher);
        Ok(Watching { id, revision })
    }

    /// Cancels a watcher, so that nothing more is sent for it. Returns false if it does not exist.
    pub fn cancel(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else {
            return false;
        };
        self.parts.hub.remove(&watcher);
        true
    }

    pub fn cancel_all(&mut self) {
        for (_, watcher) in self.watchers.drain() {
            self.parts.hub.remove(&watcher);
        }
    }

    /// Requests [`Delivery::Progress`] for the watcher `id`. Does nothing while it is catching up.
    pub fn request_progress(&self, id: i64) {
        if let Some(watcher) = self.watchers.get(&id) {
            self.parts.hub.progress(Some(watcher), &self.outbox, StreamState::default());
        }
    }

    /// Requests [`Delivery::Progress`] for the whole stream. Does nothing if one of its watchers is
    /// behind or there is none.
    pub fn request_progress_all(&self) {
        let live = self.watchers.values().filter(|watcher| watcher.sync_state() != SyncState::Gone);
        if let Some(start) = live.map(|watcher| watcher.start).max() {
            let of_all = StreamState { start, newest: self.newest };
            self.parts.hub.progress(None, &self.outbox, of_all);
        }
    }

    /// Returns up to `limit` of the next events of the watchers whose ID passes `filter`. They stay queued.
    pub fn peek_events(&self, limit: usize, filter: impl Fn(i64) -> bool) -> Vec<Arc<Event>> {
        self.outbox.peek_events(limit, filter)
    }

    /// Waits for the next delivery. Returns `None` if the store stops. Dropping the future loses
    /// nothing.
    pub async fn next(&self) -> Option<Delivery> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like [`Self::next`], for a hand-written future. Only the last task that polled is woken.
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Delivery>> {
        loop {
            let Some((item, room_wanted)) = ready!(self.outbox.poll_pop(context)) else {
                return Poll::Ready(None);
            };
            if room_wanted {
                self.parts.hub.wake();
            }
            let QueuedDelivery { serial, delivery } = item;
            let id = match &delivery {
                Delivery::Events { id, .. }
                | Delivery::Stored { id, .. }
                | Delivery::Compacted { id, .. }
                | Delivery::Progress { id: Some(id), .. } => *id,
                Delivery::Progress { id: None, .. } if serial == self.newest => {
                    return Poll::Ready(Some(delivery));
                }
                // A watcher was created after this notification was queued, and is not covered by it. Request
                // a new one.
                Delivery::Progress { id: None, .. } => {
                    self.request_progress_all();
                    continue;
                }
            };
            // Skips deliveries for a watcher that was cancelled after they were queued.
            if self.watchers.get(&id).is_some_and(|watcher| watcher.serial == serial) {
                return Poll::Ready(Some(delivery));
            }
        }
    }
}

/// Encodes `event` as `mvccpb.Event`, including the key's previous value if that still exists.
///
/// Fails if the previous key-value pair exceeds `bytes_max` bytes, or on a storage error.
pub(crate) fn encode_with_prev(
    parts: &StoreParts,
    event: &Event,
    bytes_max: usize,
) -> crate::Result<Bytes> {
    if let Some(encoded) = event.cached_with_prev() {
        return Ok(encoded);
    }
    let options = RangeOptions { bytes_max, ..RangeOptions::default() };
    let key = event.key();
    let range = KeyRange::new(&key, &[]);
    let view = View::At(event.mod_revision() - 1);
    let previous = match read::range(&parts.index, view, range, &options, &parts.records) {
        Ok(mut result) => result.kvs.pop(),
        Err(error) if error.is_request_error() => None,
        Err(error) => return Err(error),
    };
    Ok(event.encoded_with_prev(|| previous))
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.cancel_all();
        self.parts.hub.close_outbox(&self.outbox);
    }
}
