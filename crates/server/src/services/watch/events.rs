//! Turns the events of a delivery into responses.
//!
//! A few small events are encoded at once. Many or large ones are sent [in pieces](LongEvents). If a previous
//! value is not cached, another thread loads it together with those of the queued events, so that disk
//! latency does not limit the stream's throughput.

use std::sync::Arc;

use bytes::Bytes;
use kvd_api::wire::WatchResponse;
use kvd_member::admission::ClientId;
use kvd_member::limits;
use kvd_member::replica::off_thread::read_from_disk;
use kvd_mvcc::{Event, cached_only};
use kvd_telemetry::busiest::{ClientIdentity, LoadCounts};
use tonic::Status;

use super::{Session, Work};
use crate::services::responses::events::LongEvents;

/// With `prev_kv`, a batch of more events than this is sent in pieces, because each event needs a lookup.
const INLINE_LOOKUPS_MAX: usize = 16;
/// When one event's previous value (`prev_kv`) must be read from disk, the previous values of up to this many
/// queued events are prefetched with it.
const LOOK_AHEAD: usize = 128;

/// Events for the watcher `id`, complete up to `revision`.
pub(super) struct EventBatch {
    pub(super) id: i64,
    pub(super) revision: i64,
    pub(super) events: Arc<[Arc<Event>]>,
}

/// The reason why events cannot be encoded at once.
pub(super) enum Obstacle {
    /// The events are too many or too large, so they must be sent in pieces.
    Size,
    /// An event's previous value is not cached, so it must be read on another thread.
    Disk,
}

impl Session {
    /// Queues the watch response for `batch`. If the events are too large to encode at once or need a disk
    /// read, returns a `Work` item for the caller to await instead.
    pub(super) fn send_events(&mut self, batch: EventBatch) -> Option<Work> {
        self.call.member.metrics.debugging_mvcc_events.inc_by(batch.events.len() as u64);
        let obstacle = self.send_short(&batch).err()?;
        Some(Work::Events(batch, obstacle))
    }

    fn send_short(&mut self, batch: &EventBatch) -> Result<(), Obstacle> {
        let Some(watcher) = self.watchers.get_mut(&batch.id) else {
            return Ok(());
        };
        watcher.progress = watcher.progress.map(|_| false);
        let prev_kv = watcher.prev_kv;
        let mut room = limits::SHORT_RESPONSE_BYTES;
        if watcher.fragment {
            // Use half of the fragment limit, to leave room for the response's other fields.
            room = room.min(self.message_max() / 2);
        }
        let events = self.encode_short(&batch.events, prev_kv, room)?;
        if prev_kv {
            self.history = None;
        } else {
            self.release_unneeded_history();
        }
        self.count(batch.id, events.len(), || events.iter().map(|event| event.len() as u64).sum());
        self.ready.push_back(WatchResponse {
            watch_id: batch.id,
            events,
            ..self.response(batch.revision)
        });
        Ok(())
    }

    /// Encodes `events` on this thread. Fails if that would be slow, or if they exceed `room` bytes.
    fn encode_short(
        &self,
        events: &[Arc<Event>],
        prev_kv: bool,
        mut room: usize,
    ) -> Result<Vec<Bytes>, Obstacle> {
        let store = &self.call.member.store;
        if prev_kv && store.is_installing() {
            return Err(Obstacle::Disk);
        }
        let events_max = if prev_kv { INLINE_LOOKUPS_MAX } else { limits::INLINE_RANGE_KEYS };
        // Only `send_long` can read previous values that are compacted but still held for this stream.
        let needs_history = prev_kv
            && self.history.is_some()
            && events
                .first()
                .is_some_and(|event| event.mod_revision() <= store.compacted_revision());
        if events.len() > events_max || needs_history {
            return Err(Obstacle::Size);
        }
        let mut encoded = Vec::with_capacity(events.len());
        for event in events {
            let pair_room = room.checked_sub(event.as_bytes().len()).ok_or(Obstacle::Size)?;
            let whole = if prev_kv {
                match cached_only(|| store.event_with_short_prev(event, pair_room)) {
                    Ok(whole) => whole,
                    Err(kvd_mvcc::Error::NotCached) => return Err(Obstacle::Disk),
                    // Fall back to `send_long`, which reads again and reports any error to the client.
                    Err(_) => return Err(Obstacle::Size),
                }
            } else {
                event.encoded()
            };
            room = room.checked_sub(whole.len()).ok_or(Obstacle::Size)?;
            encoded.push(whole);
        }
        Ok(encoded)
    }

    /// Returns up to `limit` queued events whose watchers set `prev_kv`.
    fn queued_with_previous(&self, limit: usize) -> Vec<Arc<Event>> {
        self.watches
            .peek_events(limit, |id| self.watchers.get(&id).is_some_and(|watcher| watcher.prev_kv))
    }

    /// Stops keeping old revisions from compaction, unless a queued event still needs its previous value.
    pub(super) fn release_unneeded_history(&mut self) {
        if self.history.is_some() && self.queued_with_previous(1).is_empty() {
            self.history = None;
        }
    }

    /// Reads the previous values of `batch` and of the next events from disk, then queues the response.
    pub(super) async fn send_cold(&mut self, batch: EventBatch) -> Result<(), Status> {
        self.call.member.wait_installed().await?;
        let store = self.call.member.store.clone();
        // Hold the previous values, so that a compaction during the read cannot remove them.
        let hold = store.previous_pairs(&batch.events).hold;
        self.history = Some(Arc::new(self.call.resources().watch_history(hold)));
        let mut events = batch.events.to_vec();
        events.extend(self.queued_with_previous(LOOK_AHEAD));
        let result = read_from_disk(self.call.client(), move || {
            Ok(store.cache_previous_pairs(&events, limits::EVENTS_PIECE_BYTES)?)
        })
        .await;
        self.check_deliverable()?;
        // Do not report a failed prefetch, which may concern a later event. `send_long` reads this batch
        // again and reports any error in it.
        if result.is_ok() && self.send_short(&batch).is_ok() {
            return Ok(());
        }
        self.send_long(batch).await
    }

    /// Queues responses that are encoded while they are sent.
    pub(super) async fn send_long(&mut self, batch: EventBatch) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(&batch.id) else {
            return Ok(());
        };
        let count = batch.events.len();
        let client = ClientId::new(watcher.held.user().as_deref(), &self.call.peer);
        let limit = if watcher.fragment { self.message_max() } else { usize::MAX };
        let long = LongEvents::new(&self.call, client, batch.events, watcher.prev_kv).await?;
        match long.history() {
            Some(history) => self.history = Some(history),
            None => self.release_unneeded_history(),
        }
        self.count(batch.id, count, || long.bytes());
        let empty = WatchResponse { watch_id: batch.id, ..self.response(batch.revision) };
        self.long.extend(long.responses(&self.call, client, &empty, limit)?);
        Ok(())
    }

    /// Adds a watcher's events to the statistics for `kvctl top`, if they are being collected.
    pub(super) fn count(&self, id: i64, events: usize, bytes: impl FnOnce() -> u64) {
        let busiest = &self.call.member.busiest;
        if busiest.is_counting()
            && let Some(watcher) = self.watchers.get(&id)
        {
            let address = self.call.peer.address;
            let client =
                ClientIdentity { user: watcher.held.user(), address: address.map(|it| it.ip()) };
            let load =
                LoadCounts { events: events as u64, bytes: bytes(), ..LoadCounts::default() };
            busiest.add(&client, &watcher.key, load);
        }
    }
}
