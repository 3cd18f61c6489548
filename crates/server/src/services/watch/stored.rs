//! Sends a revision whose events are too many for memory, by reading them from the store in pages.
//!
//! A watcher that accepts fragments gets each piece as a fragment. Any other watcher gets one response.
//! A message begins with its length, so the pages are then read twice: to measure them, and to send them.
//!
//! Watchers do not share their pages, so none may keep a page while it waits for its client or for memory.
//! A page exists only during a job on the threads for long reads, of which only a few run at once. The job
//! divides it into pieces, and encodes the first piece if the memory budget has room for it. Any other piece
//! waits for its reservation, and then reads its events again.
//!
//! A watcher therefore holds at most one encoded piece, which is reserved and which the member can reclaim.
//! It never waits for a reservation while it holds another.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use kvd_api::error::with_code;
use kvd_api::unread::attach_guard;
use kvd_api::wire::WatchResponse;
use kvd_member::admission::ClientId;
use kvd_member::admission::reclaim::{Reclaimable, Resource};
use kvd_member::limits;
use kvd_member::replica::off_thread::run_long_read;
use kvd_mvcc::{Event, Hold, StoredEvents};
use tonic::{Code, Status};

use super::{Session, Work};
use crate::error::{Error, Result};
use crate::services::call::Call;
use crate::services::responses::events::LongEvents;
use crate::services::responses::joined::{PieceMemory, memory_for, purpose_for, watch_response};
use crate::services::responses::long::{cuts, explain_reclaimed};

/// Maximum number of pieces that are planned at once. With large previous values, each event is a piece.
const PLANNED_MAX: usize = 32;

/// Consecutive events that are encoded together.
struct Piece {
    events: StoredEvents,
    /// The size of the encoded events, with their previous values.
    bytes: usize,
    /// `None` if the events must be read again.
    encoded: Option<Reclaimable<Bytes>>,
}

/// Reads and encodes stored events for one watcher.
struct Reader {
    call: Call,
    client: ClientId,
    prev_kv: bool,
    /// Size limit of a piece with several events, in bytes.
    piece_bytes: usize,
    history: Arc<Reclaimable<Vec<Hold>>>,
}

impl Reader {
    /// Runs `job` on a thread for long reads. Its result must not contain a page.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&Reader) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.history.get()?;
        let reader = Arc::clone(self);
        let bytes = limits::EVENTS_PIECE_BYTES as u64;
        let result = run_long_read(self.client, bytes, move || job(&reader)).await;
        explain_reclaimed(&self.history, result)
    }

    fn measure(&self, events: Vec<Arc<Event>>) -> LongEvents {
        let history = self.prev_kv.then(|| Arc::clone(&self.history));
        LongEvents::of_held(&self.call.member.store, events.into(), history)
    }

    /// Reads and measures the next page of `events`. Blocks.
    fn read_page(&self, events: &mut StoredEvents) -> Result<LongEvents> {
        Ok(self.measure(events.read(&self.call.member.store)?))
    }

    /// Removes up to a page from the start of `events`, and returns it as pieces. Blocks.
    fn plan(&self, events: &mut StoredEvents) -> Result<VecDeque<Piece>> {
        let page = self.read_page(&mut events.clone())?;
        let cuts = cuts(page.lengths().iter().copied(), self.piece_bytes);
        let budget = &self.call.member.budget;
        let mut pieces = VecDeque::new();
        for cut in cuts.into_iter().take(PLANNED_MAX) {
            let mut piece = Piece {
                events: events.split_first(&page.events()[cut.clone()]),
                bytes: page.lengths()[cut.clone()].iter().sum(),
                encoded: None,
            };
            let memory = memory_for(&self.call, piece.bytes as u64);
            // A response that may be joined must hold no reservation before it has its own.
            if pieces.is_empty()
                && self.call.peer.joined_bytes_max == 0
                && let Some(reservation) =
                    budget.try_reserve(self.client, purpose_for(&self.call), memory)
            {
                let encoded = reservation.attach(page.encode(cut, piece.bytes)?);
                // The client may stop reading before it asks for this piece.
                let resource = Resource::Memory(memory);
                piece.encoded = Some(self.call.resources().register(resource, encoded));
            }
            pieces.push_back(piece);
        }
        Ok(pieces)
    }

    /// Returns the encoded piece with its reservation, for which it may wait.
    ///
    /// Await this only in the stream of a response. Anywhere else, a client that stops reading could leave
    /// it suspended, with a reservation that the member cannot reclaim.
    async fn encode(self: Arc<Self>, piece: Piece, memory: PieceMemory) -> Result<Bytes> {
        let Piece { mut events, bytes, encoded } = piece;
        if let Some(encoded) = encoded {
            return encoded.get();
        }
        let reservation = memory.reserve(&self.call, self.client, bytes).await;
        self.run(move |reader| {
            let mut all = Vec::with_capacity(events.remaining());
            while events.remaining() > 0 {
                all.extend(events.read(&reader.call.member.store)?);
            }
            let page = reader.measure(all);
            if page.bytes() != bytes as u64 {
                return Err(changed_by_compaction());
            }
            Ok(attach_guard(page.encode(0..page.events().len(), bytes)?, reservation))
        })
        .await
    }
}

/// The error for events that no longer have the length that was sent to the client.
fn changed_by_compaction() -> Error {
    let text = "kvd: a compaction removed events that were being sent: start the watch again";
    Error::Peer(Box::new(with_code(Code::Unavailable, text.to_owned())))
}

/// The unsent events of one very large revision, for the watcher with ID `id`.
pub(super) struct Pages {
    id: i64,
    reader: Arc<Reader>,
    planned: VecDeque<Piece>,
    /// The events that follow those in `planned`.
    events: StoredEvents,
}

impl Pages {
    fn is_finished(&self) -> bool {
        self.planned.is_empty() && self.events.remaining() == 0
    }

    /// Returns the next piece, or `None` after the last one.
    async fn next(&mut self) -> Result<Option<Piece>> {
        if self.planned.is_empty() && self.events.remaining() > 0 {
            let mut events = self.events.clone();
            let plan = self.reader.run(move |reader| Ok((reader.plan(&mut events)?, events)));
            (self.planned, self.events) = plan.await?;
        }
        Ok(self.planned.pop_front())
    }

    /// Returns the encoded size of `events`, in bytes.
    async fn measure(&self) -> Result<u64> {
        let mut events = self.events.clone();
        let mut bytes = 0;
        while events.remaining() > 0 {
            let page =
                self.reader.run(move |reader| Ok((reader.read_page(&mut events)?.bytes(), events)));
            let (page_bytes, rest) = page.await?;
            bytes += page_bytes;
            events = rest;
        }
        Ok(bytes)
    }

    /// Streams the encoded events. Fails unless they add up to `bytes`, the length already sent to the
    /// client.
    fn encode(
        self,
        bytes: u64,
        memory: PieceMemory,
    ) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        stream::try_unfold((self, bytes), move |(mut pages, left)| async move {
            match pages.next().await? {
                None if left == 0 => Ok(None),
                Some(piece) if piece.bytes as u64 <= left => {
                    let left = left - piece.bytes as u64;
                    let encoded = Arc::clone(&pages.reader).encode(piece, memory).await?;
                    Ok(Some((encoded, (pages, left))))
                }
                _ => Err(changed_by_compaction()),
            }
        })
    }
}

impl Session {
    /// Prepares to send a revision whose events must be read from the store, and returns a `Work` item for
    /// the caller to await. If the events are already compacted, cancels the watcher and returns `None`.
    pub(super) fn begin_stored(&mut self, id: i64, events: StoredEvents) -> Option<Work> {
        // Use half of the fragment limit, to leave room for the response's other fields.
        let piece_bytes = limits::EVENTS_PIECE_BYTES.min(self.message_max() / 2);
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
        let reader = Arc::new(Reader {
            call: self.call.clone(),
            client: ClientId::new(watcher.held.user().as_deref(), &self.call.peer),
            prev_kv: watcher.prev_kv,
            piece_bytes,
            history: Arc::new(self.call.resources().watch_history(Some(hold))),
        });
        if reader.prev_kv {
            self.history = Some(Arc::clone(&reader.history));
        } else {
            self.release_unneeded_history();
        }
        Some(Work::Stored(Box::new(Pages { id, reader, planned: VecDeque::new(), events })))
    }

    /// Queues events of a revision that is too large for memory: the next piece if the watcher accepts
    /// fragments, and otherwise the whole revision as one streamed response.
    pub(super) async fn send_stored(&mut self, mut pages: Box<Pages>) -> Result<(), Status> {
        let id = pages.id;
        let client = pages.reader.client;
        let mut empty = WatchResponse { watch_id: id, ..self.response(pages.events.revision()) };
        if !self.watchers.get(&id).is_some_and(|watcher| watcher.fragment) {
            let bytes = pages.measure().await?;
            self.count(id, pages.events.remaining(), || bytes);
            self.long.push_back(watch_response(
                &self.call,
                client,
                &empty,
                bytes,
                move |memory| pages.encode(bytes, memory),
            )?);
            return Ok(());
        }
        let Some(piece) = pages.next().await? else {
            return Ok(());
        };
        let bytes = piece.bytes as u64;
        self.count(id, piece.events.remaining(), || bytes);
        let reader = Arc::clone(&pages.reader);
        if !pages.is_finished() {
            empty.fragment = true;
            self.unfinished = Some(pages);
        }
        self.long.push_back(watch_response(&self.call, client, &empty, bytes, move |memory| {
            stream::once(reader.encode(piece, memory))
        })?);
        Ok(())
    }
}
