//! Sends many or large events to a watcher in [pieces](super::long).
//!
//! All watchers share the same encoded events. A piece is copied from them, and its previous values are read,
//! only when the client has room for it. A watcher therefore holds one piece, however large the revision is.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use kvd_api::unread::attach_guard;
use kvd_api::wire::WatchResponse;
use kvd_member::admission::ClientId;
use kvd_member::admission::reclaim::Reclaimable;
use kvd_member::limits;
use kvd_member::replica::off_thread::{read_from_disk, run_long_read};
use kvd_mvcc::{Event, Hold, LongRange, Store, cached_only};

use super::fragments::fragments;
use super::joined::{PieceMemory, watch_response};
use super::long::{Payload, begin_field, cuts, explain_reclaimed, field_length};
use crate::error::{Error, Result};
use crate::services::call::Call;

/// Protobuf field number of `WatchResponse.events`.
const EVENTS: u32 = 11;
/// Protobuf field number of `Event.prev_kv`.
const PREV_KV: u32 = 3;
/// Up to this many previous values (`prev_kv`) are read on the connection's own thread. More go to the
/// low-priority reader threads, which would slow a watcher down if it used them for every few events.
const INLINE_PAIRS: usize = 256;

/// The events' previous key-value pairs, which are kept from compaction until they have been sent.
struct PreviousPairs {
    range: LongRange,
    history: Arc<Reclaimable<Vec<Hold>>>,
}

/// A batch of watch events that is too large to encode at once, with the sizes needed to send it in pieces.
pub(crate) struct LongEvents {
    events: Arc<[Arc<Event>]>,
    /// The previous key-value pair of each event, if the watcher set `prev_kv`.
    previous: Option<PreviousPairs>,
    /// The encoded size of each event as a field of the response, in bytes.
    lengths: Vec<usize>,
}

impl LongEvents {
    /// Computes the encoded sizes of `events`, including their previous values if `wants_previous`. Many
    /// events are measured on another thread, and this fails only if that work panics.
    pub(crate) async fn new(
        call: &Call,
        client: ClientId,
        events: Arc<[Arc<Event>]>,
        wants_previous: bool,
    ) -> Result<LongEvents> {
        let store = call.member.store.clone();
        let resources = call.resources();
        let count = events.len();
        let measure = move || {
            let previous = wants_previous.then(|| {
                let mut range = store.previous_pairs(&events);
                let history = Arc::new(resources.watch_history(range.hold.take()));
                PreviousPairs { range, history }
            });
            Ok(LongEvents::measure(events, previous))
        };
        if count <= limits::INLINE_RANGE_KEYS {
            measure()
        } else {
            run_long_read(client, count as u64 * limits::LONG_RESPONSE_KEY_BYTES, measure).await
        }
    }

    /// Like [`Self::new`], but on this thread, for events whose previous values `history` already keeps.
    /// `history` is `None` if the watcher does not want them.
    pub(crate) fn of_held(
        store: &Store,
        events: Arc<[Arc<Event>]>,
        history: Option<Arc<Reclaimable<Vec<Hold>>>>,
    ) -> LongEvents {
        let previous =
            history.map(|history| PreviousPairs { range: store.previous_pairs(&events), history });
        LongEvents::measure(events, previous)
    }

    fn measure(events: Arc<[Arc<Event>]>, previous: Option<PreviousPairs>) -> LongEvents {
        let mut long = LongEvents { events, previous, lengths: Vec::new() };
        let positions = 0..long.events.len();
        long.lengths = positions.map(|at| field_length(long.content(at))).collect();
        long
    }

    pub(crate) fn events(&self) -> &[Arc<Event>] {
        &self.events
    }

    pub(crate) fn lengths(&self) -> &[usize] {
        &self.lengths
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.lengths.iter().sum::<usize>() as u64
    }

    /// Returns the hold that keeps the previous values of these and all later events from being compacted.
    pub(crate) fn history(&self) -> Option<Arc<Reclaimable<Vec<Hold>>>> {
        Some(Arc::clone(&self.previous.as_ref()?.history))
    }

    fn previous_length(&self, position: usize) -> usize {
        (self.previous.as_ref()).map_or(0, |pairs| pairs.range.lengths[position] as usize)
    }

    fn content(&self, position: usize) -> usize {
        let event = self.events[position].as_bytes().len();
        match self.previous_length(position) {
            0 => event,
            pair => event + field_length(pair),
        }
    }

    /// Divides the events into the positions of each response. A revision is never divided.
    fn whole_revisions(&self) -> Vec<Range<usize>> {
        let mut revisions = Vec::new();
        let mut start = 0;
        for events in self.events.chunk_by(|a, b| a.mod_revision() == b.mod_revision()) {
            revisions.push(start..start + events.len());
            start += events.len();
        }
        let lengths = revisions.iter().map(|it| self.lengths[it.clone()].iter().sum::<usize>());
        cuts(lengths, limits::EVENTS_RESPONSE_BYTES)
            .into_iter()
            .map(|cut| revisions[cut.start].start..revisions[cut.end - 1].end)
            .collect()
    }

    /// Builds watch responses of whole revisions, each in fragments below `fragment_limit` bytes. `empty` is
    /// a response without events that supplies all other fields. Fails if a response is too long for gRPC.
    pub(crate) fn responses(
        self,
        call: &Call,
        client: ClientId,
        empty: &WatchResponse,
        fragment_limit: usize,
    ) -> Result<Vec<Payload<WatchResponse>>> {
        let long = Arc::new(self);
        let mut responses = Vec::new();
        for positions in long.whole_revisions() {
            let mut empty = empty.clone();
            if positions.end < long.events.len()
                && let Some(header) = &mut empty.header
            {
                // Some clients resume from the header, so it must not cover the events that follow.
                header.revision = long.events[positions.end - 1].mod_revision();
            }
            let lengths = long.lengths[positions.clone()].iter().copied();
            for (fragment, cut) in fragments(&empty, lengths, fragment_limit) {
                let cut = positions.start + cut.start..positions.start + cut.end;
                let bytes = long.lengths[cut.clone()].iter().sum::<usize>() as u64;
                let long = Arc::clone(&long);
                let sender = call.clone();
                responses.push(watch_response(call, client, &fragment, bytes, move |memory| {
                    long.pieces(sender, client, cut, memory)
                })?);
            }
        }
        Ok(responses)
    }

    /// Encodes the events at `positions`, in pieces. Each piece waits for its `memory` first.
    fn pieces(
        self: Arc<Self>,
        call: Call,
        client: ClientId,
        positions: Range<usize>,
        memory: PieceMemory,
    ) -> BoxStream<'static, Result<Bytes>> {
        let lengths = self.lengths[positions.clone()].iter().copied();
        let cuts = cuts(lengths, limits::EVENTS_PIECE_BYTES);
        let pieces = stream::iter(cuts).then(move |cut| {
            let cut = positions.start + cut.start..positions.start + cut.end;
            let long = Arc::clone(&self);
            let call = call.clone();
            async move {
                let bytes = long.lengths[cut.clone()].iter().sum::<usize>();
                let reservation = memory.reserve(&call, client, bytes).await;
                Ok(attach_guard(long.piece(client, cut, bytes).await?, reservation))
            }
        });
        pieces.boxed()
    }

    /// Encodes one piece: on this thread if that is quick and needs no disk read, and otherwise on another.
    async fn piece(
        self: Arc<Self>,
        client: ClientId,
        positions: Range<usize>,
        bytes: usize,
    ) -> Result<Vec<u8>> {
        let is_brief = positions.len() <= INLINE_PAIRS && bytes <= limits::INLINE_RANGE_BYTES;
        if !is_brief && self.previous.is_some() {
            return run_long_read(client, bytes as u64, move || self.encode(positions, bytes))
                .await;
        }
        match cached_only(|| self.encode(positions.clone(), bytes)) {
            Err(Error::Store(kvd_mvcc::Error::NotCached)) => {
                read_from_disk(client, move || self.encode(positions, bytes)).await
            }
            piece => piece,
        }
    }

    /// Encodes the events at `positions`, whose total size is `bytes`, and reads their previous values.
    pub(crate) fn encode(&self, positions: Range<usize>, bytes: usize) -> Result<Vec<u8>> {
        let mut piece = Vec::with_capacity(bytes);
        let mut starts = Vec::with_capacity(positions.len());
        for position in positions.clone() {
            begin_field(EVENTS, self.content(position), &mut piece);
            piece.extend_from_slice(self.events[position].as_bytes());
            let pair = self.previous_length(position);
            if pair > 0 {
                begin_field(PREV_KV, pair, &mut piece);
            }
            starts.push(piece.len());
            piece.resize(piece.len() + pair, 0);
        }
        if let Some(previous) = &self.previous {
            let first = positions.start;
            let read = previous.range.read(positions, |position, pair| {
                piece[starts[position - first]..][..pair.len()].copy_from_slice(pair);
            });
            explain_reclaimed(&previous.history, read.map_err(Into::into))?;
        }
        Ok(piece)
    }
}
