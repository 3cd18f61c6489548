//! Sends a revision whose events are too many for memory, by reading them from the store in pages.
//!
//! A watcher that accepts fragments gets each page as it is read. Any other watcher gets one response.
//! A message begins with its length, so the pages are then read twice: to measure them, and to send them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use kvd_api::error::passed_on;
use kvd_api::wire::WatchResponse;
use kvd_member::admission::ClientId;
use kvd_member::admission::reclaim::Reclaimable;
use kvd_member::replica::off_thread::read_off_thread;
use kvd_mvcc::{Event, Hold, StoredEvents};
use prost::Message;
use tonic::{Code, Status};

use super::events::EventBatch;
use super::{Session, Work};
use crate::error::{Error, Result};
use crate::services::call::Call;
use crate::services::responses::events::LongEvents;
use crate::services::responses::long::{Payload, Pieces, explain_reclaimed};

/// Reads the events of one very large revision from the store, a page at a time, for the watcher with ID
/// `id`.
#[derive(Clone)]
pub(super) struct Pages {
    id: i64,
    call: Call,
    client: ClientId,
    prev_kv: bool,
    events: StoredEvents,
    history: Arc<Reclaimable<Vec<Hold>>>,
}

impl Pages {
    async fn read(&mut self) -> Result<Arc<[Arc<Event>]>> {
        self.history.get()?;
        let mut events = self.events.clone();
        let page = read_off_thread(&self.call.member.store, self.client, move |store| {
            let page = events.read(store)?;
            Ok((page, events))
        })
        .await;
        let (page, rest) = explain_reclaimed(&self.history, page)?;
        self.events = rest;
        Ok(page)
    }

    /// Reads and measures the next page. Returns `None` after the last one.
    async fn next(&mut self) -> Result<Option<LongEvents>> {
        if self.events.remaining() == 0 {
            return Ok(None);
        }
        let events = self.read().await?;
        let page = LongEvents::new(&self.call, self.client, events, self.prev_kv).await?;
        Ok(Some(page))
    }

    async fn measure(mut self) -> Result<u64> {
        let mut bytes = 0;
        while let Some(page) = self.next().await? {
            bytes += page.bytes();
        }
        Ok(bytes)
    }

    /// Streams the encoded events. Fails unless they add up to `bytes`, the length already sent to the
    /// client.
    fn encode(self, bytes: u64) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let pages = stream::try_unfold((self, bytes), |(mut pages, left)| async move {
            match pages.next().await? {
                None if left == 0 => Ok(None),
                Some(page) if page.bytes() <= left => {
                    let left = left - page.bytes();
                    let pieces = page.into_pieces(&pages.call, pages.client);
                    Ok(Some((pieces, (pages, left))))
                }
                _ => {
                    let text = "kvd: a compaction removed events that were being sent: start the watch again";
                    let status = passed_on(Code::Unavailable, text.to_owned());
                    Err(Error::Peer(Box::new(status)))
                }
            }
        });
        pages.try_flatten()
    }
}

impl Session {
    /// Prepares to send a revision whose events must be read from the store, and returns a `Work` item for
    /// the caller to await. If the events are already compacted, cancels the watcher and returns `None`.
    pub(super) fn begin_stored(&mut self, id: i64, events: StoredEvents) -> Option<Work> {
        let watcher = self.watchers.get_mut(&id)?;
        watcher.progress = watcher.progress.map(|_| false);
        let member = &self.call.member;
        let hold = if watcher.prev_kv {
            events.hold_with_previous(&member.store)
        } else {
            events.hold(&member.store)
        };
        let Some(hold) = hold else {
            self.ready.push_back(WatchResponse {
                watch_id: id,
                canceled: true,
                compact_revision: member.store.compacted_revision(),
                ..self.response(0)
            });
            self.watches.cancel(id);
            self.forget(id);
            return None;
        };
        let count = events.remaining() as u64;
        member.metrics.debugging_mvcc_events.inc_by(count);
        Some(Work::Stored(Box::new(Pages {
            id,
            call: self.call.clone(),
            client: ClientId::new(watcher.held.user().as_deref(), &self.call.peer),
            prev_kv: watcher.prev_kv,
            events,
            history: Arc::new(self.call.resources().watch_history(Some(hold))),
        })))
    }

    /// Queues events of a revision that is too large for memory: the next page if the watcher accepts
    /// fragments, and otherwise the whole revision as one streamed response.
    pub(super) async fn send_stored(&mut self, mut pages: Box<Pages>) -> Result<(), Status> {
        let watcher = self.watchers.get(&pages.id);
        if !watcher.is_some_and(|watcher| watcher.fragment) {
            return Ok(self.send_whole(*pages).await?);
        }
        let events = pages.read().await?;
        let batch = EventBatch {
            id: pages.id,
            revision: pages.events.revision(),
            events,
            is_continued: pages.events.remaining() > 0,
        };
        if batch.is_continued {
            self.unfinished = Some(pages);
        }
        self.send_long(batch).await
    }

    /// Queues all pages as one response. Fails if it is too long for gRPC or the store cannot be read.
    async fn send_whole(&mut self, pages: Pages) -> Result<()> {
        let count = pages.events.remaining();
        let bytes = pages.clone().measure().await?;
        self.count(pages.id, count, || bytes);
        let empty = WatchResponse { watch_id: pages.id, ..self.response(pages.events.revision()) };
        let head = Bytes::from(empty.encode_to_vec());
        let length = head.len() as u64 + bytes;
        let pieces = stream::iter([Ok(head)]).chain(pages.encode(bytes));
        let response = Pieces::new(length, pieces, None)?;
        self.long.push_back(Payload::Long(response));
        Ok(())
    }
}
