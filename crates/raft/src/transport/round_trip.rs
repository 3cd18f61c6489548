//! The round trip to a peer, measured by the probes.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of recent measurements that are kept. The shortest is used as the round-trip time, because the
/// others include CPU scheduling delays.
const PROBES: usize = 10;

#[derive(Debug, Clone, Default)]
pub(crate) struct RoundTrips {
    last: VecDeque<Duration>,
    is_too_long: bool,
}

/// Reports that the round-trip time has crossed the limit that the configured timeouts tolerate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoundTripChange {
    /// The round trip has become too long for the configured timeouts.
    TooLong(Duration),
    /// The round trip is short enough for the configured timeouts again.
    Fine(Duration),
}

impl RoundTrips {
    /// Adds a measurement. Returns a change if the round-trip time has just crossed `limit`.
    pub(crate) fn note(&mut self, took: Duration, limit: Duration) -> Option<RoundTripChange> {
        if self.last.len() >= PROBES {
            self.last.pop_front();
        }
        self.last.push_back(took);
        let shortest = self.shortest()?;
        if self.last.len() >= PROBES && !self.is_too_long && shortest > limit {
            self.is_too_long = true;
            return Some(RoundTripChange::TooLong(shortest));
        }
        if self.is_too_long && shortest <= limit {
            self.is_too_long = false;
            return Some(RoundTripChange::Fine(shortest));
        }
        None
    }

    /// Returns the shortest recent round-trip time, or `None` before the first measurement.
    pub(crate) fn shortest(&self) -> Option<Duration> {
        self.last.iter().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_round_trip_is_reported_once_and_a_busy_machine_is_not() {
        let ms = Duration::from_millis;
        let mut trips = RoundTrips::default();
        for number in 0..3 * PROBES {
            let took = if number % PROBES == 0 { ms(3) } else { ms(900) };
            assert_eq!(trips.note(took, ms(200)), None);
        }
        assert_eq!(trips.shortest(), Some(ms(3)));
        let news: Vec<RoundTripChange> =
            (0..3 * PROBES).filter_map(|_| trips.note(ms(300), ms(200))).collect();
        assert_eq!(news, [RoundTripChange::TooLong(ms(300))]);
        assert_eq!(trips.note(ms(20), ms(200)), Some(RoundTripChange::Fine(ms(20))));
        assert_eq!(trips.note(ms(300), ms(200)), None);
    }
}
