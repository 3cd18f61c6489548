//! Ends streams while the process is short of memory.
//!
//! Windows do not bound everything: a client may open any number of streams, send before it learns of a
//! narrow window, stop in the middle of a message, or leave answers unread. A connection that keeps more than
//! a little in these ways is *heavy*. All heavy connections share one allowance, so more connections gain
//! little. It applies only while the memory is [exhausted](Handler::is_exhausted). Before that, the process
//! can only [recall](Handler::recalled) the bytes of a client that has stalled.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Context;

use http::{HeaderMap, HeaderValue};

use super::Session;
use crate::error::Reason;
use crate::handler::{Handler, Recall};
use crate::stream::{Reply, Request, Stream};

/// The most that a light connection keeps, if none of it waits for the client. It is also the least
/// allowance, up to [`CROWD_BYTES`].
const LIGHT: Allowance = Allowance {
    streams: 16,
    bytes: 128 << 10,
};
/// The allowance of all heavy connections together.
const SHARED: Allowance = Allowance {
    streams: 1024,
    bytes: 8 << 20,
};
/// Most bytes of the least allowances together.
const CROWD_BYTES: usize = 32 << 20;
/// Memory that a heavy connection may still add after it has begun to lose streams, in bytes. Its last
/// intake, its least allowance and the gaps between its freed blocks make that.
const OVERSHOOT_BYTES: u64 = 1 << 20;
/// Intake after which a heavy connection looks at the memory of the process, in bytes.
const LOOK_BYTES: usize = 16 << 10;
/// Most streams in the allowance of one connection.
const STREAMS_MAX: usize = 256;
/// Size of an unread answer or a partial message that is never dropped, in bytes.
const SMALL: usize = 4096;
/// Memory that a stream takes besides its data, in bytes.
pub(super) const STREAM_BYTES: usize = 2048;

/// Number of heavy connections in the process.
static HEAVY: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy)]
struct Allowance {
    streams: usize,
    bytes: usize,
}

impl Allowance {
    /// Returns the allowance of each of so many heavy connections.
    fn among(connections: usize) -> Allowance {
        let connections = connections.max(1);
        Allowance {
            streams: (SHARED.streams / connections).clamp(LIGHT.streams, STREAMS_MAX),
            bytes: (SHARED.bytes / connections).max(LIGHT.bytes.min(CROWD_BYTES / connections)),
        }
    }
}

/// Counts a connection as heavy until it is dropped.
struct Heavy;

impl Heavy {
    fn new() -> Heavy {
        HEAVY.fetch_add(1, Ordering::Relaxed);
        Heavy
    }
}

impl Drop for Heavy {
    fn drop(&mut self) {
        HEAVY.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The memory that a connection keeps.
#[derive(Default)]
pub(super) struct Footprint {
    /// Bytes of unread answers and partial messages.
    pub(super) kept: usize,
    /// Bytes that were added since the last look at the memory of the process, because a look is expensive.
    pub(super) intake: usize,
    heavy: Option<Heavy>,
    /// Begins again whenever the client makes progress.
    recall: Option<Recall>,
    /// `None` unless the memory is exhausted and the connection is heavy.
    allowance: Option<Allowance>,
}

impl<H: Handler> Session<H> {
    /// Notes what a stream keeps after it has made progress.
    pub(super) fn recount(&mut self, place: u32) {
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        let kept = Some(stream.kept_bytes()).filter(|bytes| *bytes > SMALL);
        let kept = kept.unwrap_or(0);
        let footprint = &mut self.footprint;
        footprint.intake += kept.saturating_sub(stream.counted);
        footprint.kept = footprint.kept + kept - stream.counted;
        footprint.recall = None;
        stream.counted = kept;
    }

    /// Ends streams if the connection is above its allowance. Called after each turn.
    pub(super) fn shed(&mut self) {
        let is_light = self.streams.len() <= LIGHT.streams
            && self.footprint.kept == 0
            && self.unread() <= LIGHT.bytes;
        if is_light {
            (self.footprint.heavy, self.footprint.allowance) = (None, None);
        } else if self.footprint.intake >= LOOK_BYTES || self.footprint.allowance.is_some() {
            self.shed_if_exhausted();
        }
    }

    /// Ends the streams that wait for the client, if the process wants their memory back.
    pub(crate) fn poll_recall(&mut self, context: &mut Context<'_>) {
        let Footprint { kept, recall, .. } = &mut self.footprint;
        if *kept <= LIGHT.bytes {
            *recall = None;
            return;
        }
        let recalled = recall.get_or_insert_with(|| self.handler.recalled(*kept));
        if recalled.as_mut().poll(context).is_ready() {
            *recall = None;
            self.shed_down_to(0);
        }
    }

    fn shed_if_exhausted(&mut self) {
        let intake = std::mem::take(&mut self.footprint.intake);
        if self.options.throttle.is_none() {
            return;
        }
        self.footprint.heavy.get_or_insert_with(Heavy::new);
        let heavy = HEAVY.load(Ordering::Relaxed);
        let is_exhausted = self.handler.is_exhausted(heavy as u64 * OVERSHOOT_BYTES);
        self.footprint.allowance = is_exhausted.then(|| Allowance::among(heavy));
        if let Some(allowance) = self.footprint.allowance {
            if intake > 0 {
                self.shed_waiting_requests(allowance);
            }
            self.shed_down_to(allowance.bytes);
        }
    }

    /// Ends streams until at most so many bytes wait for the client.
    fn shed_down_to(&mut self, bytes: usize) {
        if self.footprint.kept <= bytes {
            return;
        }
        let keeping = self.streams.all().filter(|(_, it)| it.counted > 0);
        let mut places: Vec<u32> = keeping.map(|(place, _)| place).collect();
        while self.footprint.kept > bytes
            && let Some(place) = places.pop()
        {
            self.shed_stream(place);
        }
    }

    /// Ends a stream. A gRPC answer gets the status Unavailable, after which watchers resume.
    pub(super) fn shed_stream(&mut self, place: u32) {
        self.handler.note_shed();
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        if !matches!(&stream.reply, Reply::Sending(sending) if sending.is_grpc) {
            return self.fail(place, Reason::EnhanceYourCalm);
        }
        let message = "the client paused while the member lacked memory: try again";
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("14"));
        trailers.insert("grpc-message", HeaderValue::from_static(message));
        self.wire.headers(stream.id, None, &trailers, true);
        if stream.is_complete() {
            self.close(place);
        } else {
            self.fail(place, Reason::NoError);
        }
    }

    /// Ends the long requests that wait for their readers, as far as they are above the allowance of streams.
    /// The client may have opened them while there was memory.
    fn shed_waiting_requests(&mut self, allowance: Allowance) {
        if self.streams.len() <= allowance.streams {
            return;
        }
        let is_waiting = |stream: &Stream<H>| match &stream.request {
            Request::Arriving(inlet) => inlet.unread() > SMALL,
            _ => false,
        };
        let waiting = self.streams.all().filter(|(_, stream)| is_waiting(stream));
        let mut places: Vec<_> = waiting.map(|(place, it)| (it.id, place)).collect();
        places.sort_unstable();
        for (_, place) in places.into_iter().skip(allowance.streams) {
            self.shed_stream(place);
        }
    }

    /// Returns true if the connection must not open more streams. One read may bring thousands of them, so
    /// this cannot wait for the end of the turn.
    pub(super) fn has_too_many_streams(&mut self) -> bool {
        if self.streams.len() > LIGHT.streams && self.footprint.intake >= LOOK_BYTES {
            self.shed_if_exhausted();
        }
        (self.footprint.allowance).is_some_and(|most| self.streams.len() >= most.streams)
    }

    /// Returns true if a request must end of which so many bytes are `unread`. One that has kept to the
    /// narrow window ends only if too many wait.
    pub(super) fn must_drop_request(&self, unread: usize) -> bool {
        (self.footprint.allowance).is_some_and(|most| {
            unread > self.options.quick_bytes_max + 1 && self.unread() > most.bytes
        })
    }
}
