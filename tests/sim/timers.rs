//! The timers of the members, and the clocks of their machines.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::rngs::StdRng;

use crate::control;
use crate::member::ELECTION;
use crate::net::Place;

#[derive(Clone, Debug)]
pub struct Timers {
    /// The same on all members, as the manual requires.
    pub heartbeat: Duration,
    /// A member with a longer election timeout, and that timeout. See "Keep a member from leading" in
    /// `docs/cluster.md`.
    pub arbiter: Option<(Place, Duration)>,
    /// The parts per million that the monotonic clock and the wall clock of a machine gain.
    pub drifts: BTreeMap<Place, i32>,
}

impl Default for Timers {
    fn default() -> Timers {
        Timers { heartbeat: ELECTION / 10, arbiter: None, drifts: BTreeMap::new() }
    }
}

impl Timers {
    /// Returns the election timeout of the member at `place`.
    pub fn election(&self, place: Place) -> Duration {
        self.arbiter.filter(|(arbiter, _)| *arbiter == place).map_or(ELECTION, |(_, time)| time)
    }

    /// Returns the time by which the arbiter's election timeout exceeds that of the others.
    pub fn arbiter_delay(&self) -> Duration {
        self.arbiter.map_or(Duration::ZERO, |(_, time)| time - ELECTION)
    }

    pub fn drift(&self, place: Place) -> i32 {
        self.drifts.get(&place).copied().unwrap_or(0)
    }

    /// Returns the exact time in which the fastest clock counts `time`.
    pub fn shortest(&self, time: Duration) -> Duration {
        exact(time, self.drifts.values().copied().fold(0, i32::max))
    }

    /// Returns the exact time in which the slowest clock counts `time`.
    pub fn longest(&self, time: Duration) -> Duration {
        exact(time, self.drifts.values().copied().fold(0, i32::min))
    }
}

fn exact(time: Duration, drift: i32) -> Duration {
    time.div_f64(1.0 + f64::from(drift) / 1e6)
}

/// Waits in two ways on a fast and on a slow machine.
///
/// Errors: a wait does not follow the machine's clock.
pub async fn play(_: StdRng) -> Result<String> {
    const WAIT: Duration = Duration::from_secs(10);
    for (machine, drift) in [(1, 100_000), (2, -100_000)] {
        control::set_drift(machine, drift)?;
        let begun = Instant::now();
        let measured = control::with_clocks_of(machine, || {
            let begun = Instant::now();
            std::thread::sleep(WAIT / 2);
            std::thread::park_timeout(WAIT / 2);
            begun.elapsed()
        });
        for (time, expected) in [(measured, WAIT), (begun.elapsed(), exact(WAIT, drift))] {
            ensure!(time.abs_diff(expected).as_millis() == 0, "{time:?} instead of {expected:?}");
        }
    }
    Ok("both clocks drift".into())
}
