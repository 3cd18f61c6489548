//! Derives the state of the link to a peer from the probes and from the attempts to connect.
//!
//! A late response has one of two causes: the network, or a process at either end that did not run. Each
//! member therefore adds up its [`Lag`], and reports it in its responses. Time that either member's lag
//! explains is not attributed to the link. The results are only reported, and consensus never depends on
//! them.

use std::time::{Duration, Instant};

use kvd_api::pb::kvdpeerpb as pb;
use parking_lot::Mutex;

use super::Peer;
use crate::limits::Limits;
use crate::transport::channel::has_stalled;
use crate::transport::round_trip::RoundTripChange;

/// The longest gap between two punctual ticks of the prober, whose period is at most 128 ms.
const TICK_GAP_MAX: Duration = Duration::from_millis(160);
/// A peer is prompt if it has answered a probe within this time.
const PROMPT_WITHIN: Duration = Duration::from_millis(1500);
/// Time for which a peer is not prompt after the members have lagged for half of the time between two probes.
const LAG_REMEMBERED_FOR: Duration = Duration::from_secs(3);
/// Two stalled connections within this time suggest that large packets are dropped.
const STALLS_WITHIN: Duration = Duration::from_secs(30);

/// The time during which this member's consensus thread did not run its timers.
#[derive(Default)]
pub(crate) struct Lag(Mutex<(Option<Instant>, Duration)>);

impl Lag {
    /// Records a tick of the prober, and returns the time since the previous one.
    pub(crate) fn tick(&self) -> Duration {
        let (last_tick, total) = &mut *self.0.lock();
        let gap = last_tick.replace(Instant::now()).map_or(Duration::ZERO, |at| at.elapsed());
        if gap > TICK_GAP_MAX {
            *total += gap;
        }
        gap
    }

    /// Returns the sum of all late ticks' gaps, including that of a tick which is overdue.
    pub(crate) fn total(&self) -> Duration {
        let (last_tick, total) = *self.0.lock();
        total + last_tick.map(|at| at.elapsed()).filter(|it| *it > TICK_GAP_MAX).unwrap_or_default()
    }
}

/// A peer's latest response to a probe.
#[derive(Clone, Copy)]
pub(super) struct LastProbe {
    answered_at: Instant,
    process: u64,
    /// The sum of both members' total lag.
    lag: Duration,
    /// When lag last took up half of the time between two responses.
    lagged_at: Option<Instant>,
}

impl Peer {
    /// Reports a probe's round trip as a property of the link, unless lag may explain it. Reports lost
    /// contact instead if the same process was silent for longer than `silence_max`.
    pub(crate) fn assess_link(
        &self,
        reply: &pb::ProbeReply,
        took: Duration,
        own_lag: Duration,
        silence_max: Duration,
    ) {
        let Some(peer_lag) = reply.lag_ms.map(Duration::from_millis) else { return };
        let now = Instant::now();
        let lag = own_lag.saturating_add(peer_lag);
        let mut last_probe = self.last_probe.lock();
        let previous = last_probe.filter(|it| it.process == reply.process);
        let new_lag = previous.map_or(Duration::ZERO, |it| lag.saturating_sub(it.lag));
        let is_lagging = previous.is_some_and(|it| new_lag > (now - it.answered_at) / 2);
        let lagged_at = if is_lagging { Some(now) } else { previous.and_then(|it| it.lagged_at) };
        *last_probe = Some(LastProbe { answered_at: now, process: reply.process, lag, lagged_at });
        let Some(previous) = previous else { return };
        if (now - previous.answered_at).saturating_sub(new_lag) > silence_max {
            self.events.contact_regained(self.id);
        } else if new_lag <= took / 2 {
            self.events.link_measured(self.id, took);
        }
    }

    /// Returns true if the peer answers probes quickly, and neither member is lagging.
    pub(crate) fn is_prompt(&self) -> bool {
        let is_close = self.round_trip().is_some_and(|it| it <= self.limits.round_trip_max());
        is_close
            && self.last_probe.lock().is_some_and(|probe| {
                probe.answered_at.elapsed() < PROMPT_WITHIN
                    && probe.lagged_at.is_none_or(|at| at.elapsed() > LAG_REMEMBERED_FOR)
            })
    }

    /// Records a failed call if its connection stalled while probes got through. Calls that fail together
    /// count once.
    pub(super) fn note_if_stalled(&self, status: &tonic::Status) {
        if has_stalled(status) && self.is_prompt() {
            let mut stalls = self.stalls.lock();
            if stalls[1].is_none_or(|at| at.elapsed() > PROMPT_WITHIN) {
                *stalls = [stalls[1], Some(Instant::now())];
            }
        }
    }

    /// Returns true if connections that carry large messages keep stalling, while probes get through.
    pub(crate) fn keeps_stalling(&self) -> bool {
        let [older, _] = *self.stalls.lock();
        older.is_some_and(|at| at.elapsed() < STALLS_WITHIN) && self.is_prompt()
    }

    /// Returns what the latest attempts to connect reveal about a peer that does not respond, if anything.
    pub(crate) fn connection_failure(&self) -> Option<String> {
        if let Some(Ok(connected_at)) = self.control.last_dial()
            && !self.responded_since(connected_at)
        {
            return Some("its port accepts connections, but stays silent".to_owned());
        }
        let channels = [&self.control, &self.forward, &self.append, &self.snapshot];
        channels.into_iter().find_map(|channel| channel.last_dial()?.err())
    }

    /// Records the round-trip time of a probe. Logs when the network becomes too slow for the configured
    /// timeouts, and when it recovers.
    pub(crate) fn measured(&self, took: Duration) {
        self.events.peer_round_trip(self.id, took);
        let news = self.round_trips.lock().note(took, self.limits.round_trip_max());
        let peer = format!("{:x}", self.id);
        match news {
            Some(RoundTripChange::TooLong(round_trip)) => {
                let (heartbeat, election) = Limits::for_round_trip(round_trip);
                tracing::warn!(
                    peer,
                    ?round_trip,
                    "the network is too slow for --heartbeat-interval and --election-timeout: \
                     requests wait longer than necessary, and leadership may change unnecessarily; \
                     start every member with --heartbeat-interval={heartbeat} \
                     --election-timeout={election}"
                );
            }
            Some(RoundTripChange::Fine(round_trip)) => {
                tracing::info!(
                    peer,
                    ?round_trip,
                    "the network is fast enough for the configured timeouts again"
                );
            }
            None => {}
        }
    }
}
