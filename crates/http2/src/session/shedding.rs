//! Ends streams while the process is short of memory.
//!
//! Windows do not bound everything: a client may open any number of streams, send before it learns of a
//! narrow window, stop in the middle of a message, or leave answers unread. A connection that keeps more than
//! a little in these ways is *heavy*. All heavy connections share one allowance, so more connections gain
//! little. It applies only while the process is short of memory, and never to a light connection.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::Session;
use crate::error::Reason;
use crate::handler::Handler;
use crate::settings::Pressure;
use crate::stream::{Request, Stream};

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
/// Time between two checks of a connection that keeps much for its client.
pub(crate) const CHECK: Duration = Duration::from_secs(1);
/// Number of checks after which a stream without progress has stalled.
const STALLED_CHECKS: u8 = 30;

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
    /// `None` unless the process is short of memory and the connection is heavy.
    allowance: Option<Allowance>,
}

impl<H: Handler> Session<H> {
    /// Notes what a stream keeps after it has made progress.
    pub(super) fn recount(&mut self, place: u32) {
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        let kept = Some(stream.kept_bytes()).filter(|bytes| *bytes > SMALL);
        let (kept, footprint) = (kept.unwrap_or(0), &mut self.footprint);
        footprint.intake += kept.saturating_sub(stream.counted);
        footprint.kept = footprint.kept + kept - stream.counted;
        (stream.counted, stream.idle_checks) = (kept, 0);
    }

    /// Ends streams if the connection is above its allowance. Called after each turn.
    pub(super) fn shed(&mut self) {
        let is_light = self.streams.len() <= LIGHT.streams
            && self.footprint.kept == 0
            && self.unread() <= LIGHT.bytes;
        if is_light {
            (self.footprint.heavy, self.footprint.allowance) = (None, None);
        } else if self.footprint.intake >= LOOK_BYTES || self.footprint.allowance.is_some() {
            self.shed_by_pressure();
        }
    }

    /// Returns true if the connection needs [checks](Session::check), because its client may stay silent.
    pub(crate) fn keeps_much(&self) -> bool {
        self.footprint.kept > LIGHT.bytes
    }

    /// Ends streams like [`shed`](Session::shed), also those that have stalled.
    pub(crate) fn check(&mut self) {
        for (_, stream) in self.streams.all() {
            stream.idle_checks = stream.idle_checks.saturating_add(1);
        }
        self.shed_by_pressure();
    }

    fn shed_by_pressure(&mut self) {
        let intake = std::mem::take(&mut self.footprint.intake);
        let Some(throttle) = self.options.throttle else {
            return;
        };
        self.footprint.heavy.get_or_insert_with(Heavy::new);
        let heavy = HEAVY.load(Ordering::Relaxed);
        let allowance = Allowance::among(heavy);
        let pressure = (throttle.pressure)(heavy as u64 * OVERSHOOT_BYTES);
        self.footprint.allowance = (pressure == Pressure::Short).then_some(allowance);
        if pressure == Pressure::Short && intake > 0 {
            self.shed_waiting_requests(allowance);
        }
        let idle_min = match pressure {
            Pressure::Tight if self.footprint.kept > allowance.bytes => STALLED_CHECKS,
            Pressure::Short if self.footprint.kept > allowance.bytes => 0,
            _ => return,
        };
        let streams = self.streams.all();
        let idle = streams.filter(|(_, it)| it.counted > 0 && it.idle_checks >= idle_min);
        let mut places: Vec<u32> = idle.map(|(place, _)| place).collect();
        while self.footprint.kept > allowance.bytes
            && let Some(place) = places.pop()
        {
            self.fail(place, Reason::EnhanceYourCalm);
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
            self.fail(place, Reason::EnhanceYourCalm);
        }
    }

    /// Returns true if the connection must not open more streams. One read may bring thousands of them, so
    /// this cannot wait for the end of the turn.
    pub(super) fn has_too_many_streams(&mut self) -> bool {
        if self.streams.len() > LIGHT.streams && self.footprint.intake >= LOOK_BYTES {
            self.shed_by_pressure();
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
