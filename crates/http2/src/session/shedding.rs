//! Gives back the memory that streams hold in their connection, while the process is short of it.
//!
//! Unread answers and partial messages are a loan like any other, which the process can
//! [recall](Handler::recalled). That takes seconds, and a burst fills the memory sooner. So while memory
//! [is short](Handler::lacks_memory), each connection may hold only an equal part of [`RESERVE_BYTES`].
//! Beside thousands of connections, no long call would fit into that part. So the long calls of connections
//! with few streams have a reserve of their own.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Context;

use http::{HeaderMap, HeaderValue, StatusCode};

use super::Session;
use crate::error::Reason;
use crate::handler::{Handler, Recall};
use crate::head::Dialect;
use crate::settings::STREAM_WINDOW;
use crate::stream::{Reply, UNAVAILABLE};

/// Bytes that all connections together may hold while memory is short.
const RESERVE_BYTES: usize = 16 << 20;
/// Number of streams that a connection may always have.
const STREAMS_MIN: usize = 16;
/// Size of an unread answer or a partial message whose end would free nothing, in bytes.
const SMALL: usize = 4096;

/// Number of connections that share the reserve.
static HOLDERS: AtomicUsize = AtomicUsize::new(0);
/// Number of those that hold bytes, and not only idle streams.
static BUSY: AtomicUsize = AtomicUsize::new(0);
/// Bytes that the long calls of connections with few streams have left in their last turns.
static LONG_CALLS: AtomicUsize = AtomicUsize::new(0);

/// The memory that a connection holds.
pub(super) struct Footprint {
    /// Bytes of unread answers and partial messages.
    pub(super) kept: usize,
    /// Bytes of requests that their readers have left in the last turn.
    backlog: usize,
    /// True if it has lost one of many streams. Its other calls must not fill the reserve for long calls.
    was_crowded: bool,
    holder: Summand,
    busy: Summand,
    long_calls: Summand,
    /// Begins again whenever the client makes progress.
    recall: Option<Recall>,
}

impl Default for Footprint {
    fn default() -> Footprint {
        Footprint {
            kept: 0,
            backlog: 0,
            was_crowded: false,
            holder: Summand(&HOLDERS, 0),
            busy: Summand(&BUSY, 0),
            long_calls: Summand(&LONG_CALLS, 0),
            recall: None,
        }
    }
}

/// A sum over all connections, and the part of one connection.
struct Summand(&'static AtomicUsize, usize);

impl Summand {
    fn set(&mut self, value: usize) {
        let Summand(sum, part) = self;
        if value != *part {
            sum.fetch_add(value.wrapping_sub(*part), Ordering::Relaxed);
            *part = value;
        }
    }
}

impl Drop for Summand {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl<H: Handler> Session<H> {
    /// Notes what a stream keeps after it has made progress.
    pub(super) fn recount(&mut self, place: u32) {
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        let kept = Some(stream.kept_bytes()).filter(|bytes| *bytes > SMALL);
        self.footprint.kept -= stream.counted;
        stream.counted = kept.unwrap_or(0);
        self.footprint.kept += stream.counted;
        self.footprint.recall = None;
    }

    /// Returns true if memory is short, and so many bytes are more than this connection's part.
    fn is_too_much(&self, bytes: usize) -> bool {
        let holders = HOLDERS.load(Ordering::Relaxed).max(1);
        // Each busy one may send a window before it can be held back.
        let expected = BUSY.load(Ordering::Relaxed) as u64 * u64::from(STREAM_WINDOW);
        bytes > self.options.quick_bytes_max
            && bytes.saturating_mul(holders) > RESERVE_BYTES
            && self.handler.lacks_memory(expected)
    }

    fn spares_long_calls(&self) -> bool {
        self.streams.len() <= STREAMS_MIN
            && !self.footprint.was_crowded
            && LONG_CALLS.load(Ordering::Relaxed) <= RESERVE_BYTES
    }

    /// Returns true if long requests pile up. A few whose readers keep up do not, whatever one read brings.
    pub(super) fn has_too_much_unread(&self) -> bool {
        let keeps_up = self.streams.len() <= STREAMS_MIN
            && self.footprint.backlog <= STREAMS_MIN * self.options.quick_bytes_max;
        !keeps_up && !self.spares_long_calls() && self.is_too_much(self.unread())
    }

    /// Returns true if the connection must not open more streams. Each may bring a short message.
    pub(super) fn has_too_many_streams(&self) -> bool {
        let streams = self.streams.len();
        streams > STREAMS_MIN && self.is_too_much(streams * self.options.quick_bytes_max)
    }

    /// Ends streams that wait for the client, as far as the process wants their memory back.
    pub(crate) fn poll_recall(&mut self, context: &mut Context<'_>) {
        let kept = self.footprint.kept;
        let unread = self.unread();
        let has_few = self.streams.len() <= STREAMS_MIN;
        let is_busy = kept + unread > SMALL;
        let mut long_bytes = 0;
        if has_few && is_busy && !self.footprint.was_crowded {
            let calls = self.streams.all().filter(|(_, it)| it.is_long_call());
            long_bytes = unread + calls.map(|(_, it)| it.counted).sum::<usize>();
        }
        self.footprint.backlog = unread;
        self.footprint.holder.set((is_busy || !has_few).into());
        self.footprint.busy.set(is_busy.into());
        self.footprint.long_calls.set(long_bytes);
        let recall = &mut self.footprint.recall;
        if kept == 0 {
            *recall = None;
            return;
        }
        let recalled = recall.get_or_insert_with(|| self.handler.recalled(kept));
        let is_recalled = recalled.as_mut().poll(context).is_ready();
        if !is_recalled && !self.is_too_much(kept) {
            return;
        }
        let spares = !is_recalled && self.spares_long_calls();
        let streams = self.streams.all();
        let keeping = streams.filter(|(_, it)| it.counted > 0 && !(spares && it.is_long_call()));
        let mut places: Vec<u32> = keeping.map(|(place, _)| place).collect();
        while (is_recalled || self.is_too_much(self.footprint.kept))
            && let Some(place) = places.pop()
        {
            self.shed_stream(place);
        }
        if self.footprint.kept == 0 {
            self.footprint.recall = None;
        }
    }

    /// Ends a stream. A gRPC call gets the status Unavailable, after which watchers resume.
    pub(super) fn shed_stream(&mut self, place: u32) {
        self.handler.note_shed();
        self.footprint.was_crowded |= self.streams.len() > STREAMS_MIN;
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        let has_begun = matches!(stream.reply, Reply::Sending(_));
        if stream.dialect == Dialect::Http || has_begun && stream.needs_reset() {
            return self.fail(place, Reason::EnhanceYourCalm);
        }
        let message = "the connection held much while the member lacked memory: try again";
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static(UNAVAILABLE));
        trailers.insert("grpc-message", HeaderValue::from_static(message));
        if !has_begun {
            trailers.insert("content-type", HeaderValue::from_static("application/grpc"));
        }
        let status = (!has_begun).then_some(StatusCode::OK);
        self.wire.headers(stream.id, status, &trailers, true);
        if stream.is_complete() {
            self.close(place);
        } else {
            self.fail(place, Reason::NoError);
        }
    }
}
