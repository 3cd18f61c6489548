//! Sends many or large events to a watcher in [pieces](super::long).
//!
//! All watchers share the events. A piece is copied from them, and its previous pairs are read, only when the
//! client has room for it. So a watcher holds one piece, however large the revision is.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use kvd_api::wire::WatchResponse;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::Use;
use kvd_member::admission::loans::Loan;
use kvd_member::limits;
use kvd_member::replica::off_thread::{in_turn, read_from_disk};
use kvd_mvcc::{Event, Hold, LongRange, cached_only};
use prost::Message;

use super::fragments::fragments;
use super::long::{Answer, Pieces, begin_field, cuts, field_length, read_lent};
use crate::error::{Error, Result};
use crate::services::call::Call;

/// Number of the field `events` in a `WatchResponse`.
const EVENTS: u32 = 11;
/// Number of the field `prev_kv` in an `Event`.
const PREV_KV: u32 = 3;
/// Most previous pairs of a piece that the thread of the connection reads. The threads for long reads yield
/// to writers, so a watcher that waited there for a few events at a time would fall further behind.
const INLINE_PAIRS: usize = 256;

/// Pairs that stay in the store until the watcher has read them.
struct PreviousPairs {
    range: LongRange,
    history: Arc<Loan<Vec<Hold>>>,
}

/// The events of one delivery.
pub(crate) struct LongEvents {
    events: Arc<[Arc<Event>]>,
    /// The previous pair of each event, if the watcher wants them.
    previous: Option<PreviousPairs>,
    /// The length of each event's field.
    lengths: Vec<usize>,
}

impl LongEvents {
    /// Measures the events, and their previous pairs if `wants_previous`.
    ///
    /// Errors: those of [`in_turn`].
    pub(crate) async fn new(
        call: &Call,
        client: ClientId,
        events: Arc<[Arc<Event>]>,
        wants_previous: bool,
    ) -> Result<LongEvents> {
        let store = call.member.store.clone();
        let lender = call.lender();
        let count = events.len();
        let measure = move || {
            let previous = wants_previous.then(|| {
                let mut range = store.previous_pairs(&events);
                let history = Arc::new(lender.watch_history(range.hold.take()));
                PreviousPairs { range, history }
            });
            Ok(LongEvents::measure(events, previous))
        };
        if count <= limits::INLINE_RANGE_KEYS {
            measure()
        } else {
            in_turn(client, count as u64 * limits::LONG_ANSWER_KEY_BYTES, measure).await
        }
    }

    fn measure(events: Arc<[Arc<Event>]>, previous: Option<PreviousPairs>) -> LongEvents {
        let mut long = LongEvents { events, previous, lengths: Vec::new() };
        let places = 0..long.events.len();
        long.lengths = places.map(|at| field_length(long.content(at))).collect();
        long
    }

    /// Returns the size of all events.
    pub(crate) fn bytes(&self) -> u64 {
        self.lengths.iter().sum::<usize>() as u64
    }

    /// Returns the loan that keeps the previous pairs of these events, and of all later ones.
    pub(crate) fn history(&self) -> Option<Arc<Loan<Vec<Hold>>>> {
        Some(Arc::clone(&self.previous.as_ref()?.history))
    }

    fn previous_length(&self, place: usize) -> usize {
        (self.previous.as_ref()).map_or(0, |pairs| pairs.range.lengths[place] as usize)
    }

    fn content(&self, place: usize) -> usize {
        let event = self.events[place].as_bytes().len();
        match self.previous_length(place) {
            0 => event,
            pair => event + field_length(pair),
        }
    }

    /// Returns the responses: one, or fragments below `fragment_limit` bytes. `empty` has their other fields.
    ///
    /// Errors: those of [`Pieces::new`].
    pub(crate) fn responses(
        self,
        call: &Call,
        client: ClientId,
        empty: &WatchResponse,
        fragment_limit: usize,
    ) -> Result<Vec<Answer<WatchResponse>>> {
        let long = Arc::new(self);
        let respond = |(empty, places): (WatchResponse, Range<usize>)| {
            let head = empty.encode_to_vec();
            let length = head.len() + long.lengths[places.clone()].iter().sum::<usize>();
            let pieces = Arc::clone(&long).pieces(call, client, places);
            let pieces = stream::iter([Ok(Bytes::from(head))]).chain(pieces);
            Ok(Answer::Long(Pieces::new(length as u64, pieces, None)?))
        };
        let parts = fragments(empty, long.lengths.iter().copied(), fragment_limit);
        parts.into_iter().map(respond).collect()
    }

    /// Returns all events as fields of a response.
    pub(crate) fn into_pieces(
        self,
        call: &Call,
        client: ClientId,
    ) -> BoxStream<'static, Result<Bytes>> {
        let places = 0..self.events.len();
        Arc::new(self).pieces(call, client, places)
    }

    /// Returns the events at `places` as fields of a response. Each piece waits for its memory.
    fn pieces(
        self: Arc<Self>,
        call: &Call,
        client: ClientId,
        places: Range<usize>,
    ) -> BoxStream<'static, Result<Bytes>> {
        let copies = if call.peer.gateway { limits::JSON_ANSWER_FACTOR } else { 1 };
        let lengths = self.lengths[places.clone()].iter().copied();
        let cuts = cuts(lengths, limits::EVENTS_PIECE_BYTES);
        let budget = Arc::clone(&call.member.budget);
        let pieces = stream::iter(cuts).then(move |cut| {
            let cut = places.start + cut.start..places.start + cut.end;
            let long = Arc::clone(&self);
            let budget = Arc::clone(&budget);
            async move {
                let bytes = long.lengths[cut.clone()].iter().sum::<usize>();
                let share = budget.wait(client, Use::Events, bytes as u64 * copies).await;
                Ok(share.attach(long.piece(client, cut, bytes).await?))
            }
        });
        pieces.boxed()
    }

    /// Runs [`encode`](LongEvents::encode) on this thread if it is brief and needs no disk read.
    async fn piece(
        self: Arc<Self>,
        client: ClientId,
        places: Range<usize>,
        bytes: usize,
    ) -> Result<Vec<u8>> {
        let is_brief = places.len() <= INLINE_PAIRS && bytes <= limits::INLINE_RANGE_BYTES;
        if !is_brief && self.previous.is_some() {
            return in_turn(client, bytes as u64, move || self.encode(places, bytes)).await;
        }
        match cached_only(|| self.encode(places.clone(), bytes)) {
            Err(Error::Store(kvd_mvcc::Error::NotCached)) => {
                read_from_disk(client, move || self.encode(places, bytes)).await
            }
            piece => piece,
        }
    }

    /// Encodes the events at `places`, which have so many `bytes`.
    fn encode(&self, places: Range<usize>, bytes: usize) -> Result<Vec<u8>> {
        let mut piece = Vec::with_capacity(bytes);
        let mut starts = Vec::with_capacity(places.len());
        for place in places.clone() {
            begin_field(EVENTS, self.content(place), &mut piece);
            piece.extend_from_slice(self.events[place].as_bytes());
            let pair = self.previous_length(place);
            if pair > 0 {
                begin_field(PREV_KV, pair, &mut piece);
            }
            starts.push(piece.len());
            piece.resize(piece.len() + pair, 0);
        }
        if let Some(previous) = &self.previous {
            let first = places.start;
            let read = previous.range.read(places, |place, pair| {
                piece[starts[place - first]..][..pair.len()].copy_from_slice(pair);
            });
            read_lent(&previous.history, read.map_err(Into::into))?;
        }
        Ok(piece)
    }
}
