//! Keeps a connection useful while it receives more [gets](Handler::is_get) than it can answer.
//!
//! Gets that have not begun wait in [a queue of their own](crate::streams), in their order of arrival. Under
//! a lasting overload, each would begin just before its deadline, and no answer would be in time. A get is
//! therefore refused if both of these hold:
//!
//! - It is *stale*: two thirds of its timeout have passed, and it has not begun. A member with a small
//!   CPU limit needs the last third to finish it, because time in the socket is not counted.
//! - While it waited, another get timed out after waiting for about as long as this get's timeout, so
//!   deadlines like its own are being missed.
//!
//! The second condition spares a burst, or a pool of callers, that needs nearly all of its deadline, even
//! beside a health check with a shorter timeout, or a caller that gives up early. It also ends the refusals
//! soon after the last timeout, although refused callers may retry at once.
//!
//! On a slow link, the same overload builds up in the [lanes](crate::lanes). There, a get that meets both
//! conditions before its response is under way goes to the back of its lane.

use std::time::Duration;

use tokio::time::Instant;

use super::Session;
use crate::handler::Handler;
use crate::lanes::TURN_BYTES;
use crate::stream::GetTimes;
use crate::streams::Choice;

/// Limits the time and the output that one round spends on refusals.
const GETS_EXAMINED_PER_ROUND_MAX: usize = 512;

impl GetTimes {
    fn is_stale(self, now: Instant) -> bool {
        now - self.arrived_at >= self.timeout / 3 * 2
    }

    /// Returns true if `wait` uses up this timeout. A client reports a timeout as a plain cancellation, and
    /// its frames spend varying times in the socket, so 95% is enough.
    fn expires_within(self, wait: Duration) -> bool {
        wait >= self.timeout / 20 * 19
    }
}

/// A get that has timed out.
#[derive(Clone, Copy)]
pub(super) struct MissedDeadline {
    at: Instant,
    waited: Duration,
}

impl MissedDeadline {
    /// Returns the time by which all gets that it counts against are stale.
    fn ends_at(self) -> Instant {
        self.at + self.waited
    }

    /// Chooses the gets to refuse. Those with a longer timeout, or none, must not shield the ones behind.
    fn judge(self, times: Option<GetTimes>, now: Instant) -> Choice {
        match times {
            None => Choice::Skip,
            Some(times) if times.arrived_at > self.at => Choice::Stop,
            Some(times) if !times.expires_within(self.waited) => Choice::Skip,
            Some(times) if !times.is_stale(now) => Choice::Stop,
            Some(_) => Choice::Take,
        }
    }
}

impl<H: Handler> Session<H> {
    /// Queues a unary call whose request is complete.
    pub(super) fn queue_unary_call(&mut self, slot: u32) {
        let Some((stream, _)) = self.streams.get(slot) else { return };
        let Some(head) = stream.unstarted_head().filter(|head| head.shared.is_get) else {
            return self.streams.queue_for_poll(slot);
        };
        let timeout = head.parse_timeout::<H>();
        stream.get_times = timeout.map(|timeout| GetTimes { arrived_at: Instant::now(), timeout });
        self.streams.queue_get(slot);
    }

    /// Notes that the client has cancelled the stream in `slot`.
    pub(super) fn note_cancellation(&mut self, slot: u32) {
        let Some(times) = self.streams.get(slot).and_then(|(stream, _)| stream.get_times) else {
            return;
        };
        let now = Instant::now();
        let missed = MissedDeadline { at: now, waited: now - times.arrived_at };
        // A short timeout must not hide a recent long one.
        let is_hidden = self.missed_deadline.is_some_and(|last| last.ends_at() > missed.ends_at());
        if times.expires_within(missed.waited) && !is_hidden {
            self.missed_deadline = Some(missed);
        }
    }

    /// Postpones the stream in `slot`, whose turn to send has come, if it is a get for which the two
    /// conditions hold. Returns true if it did.
    pub(super) fn try_postpone_stale_get(&mut self, slot: u32) -> bool {
        let Some(missed) = self.missed_deadline else { return false };
        let Some((stream, _)) = self.streams.get(slot) else { return false };
        stream.sent_bytes < TURN_BYTES
            && matches!(missed.judge(stream.get_times, Instant::now()), Choice::Take)
            && self.lanes.try_postpone(&mut stream.place, slot)
    }

    /// Refuses the oldest gets for which the two conditions hold.
    pub(super) fn refuse_stale_gets(&mut self) {
        let Some(missed) = self.missed_deadline else { return };
        if self.writer.output.is_full() {
            return;
        }
        let now = Instant::now();
        let mut examined = 0;
        let slots = self.streams.take_gets(|times| {
            examined += 1;
            if examined > GETS_EXAMINED_PER_ROUND_MAX {
                return Choice::Stop;
            }
            missed.judge(times, now)
        });
        let first = slots.first().and_then(|slot| self.streams.get(*slot));
        let head = first.and_then(|(stream, _)| stream.unstarted_head());
        let Some(route) = head.and_then(|head| head.shared.route.as_ref()) else {
            debug_assert!(slots.is_empty(), "a get that has not begun has a route");
            return;
        };
        let headers = self.handler.refuse_gets(route, slots.len());
        let ids = slots.iter().filter_map(|slot| Some(self.streams.get(*slot)?.0.id));
        self.writer.end_with_headers(ids, &headers);
        for slot in slots {
            self.close_stream(slot);
        }
    }
}
