//! Exports the health conditions as gauges, and reads the metrics on which some conditions are based.

use std::collections::BTreeMap;

use kvd_api::health::{Condition, State};
use kvd_health::VALUES_MIN;
use parking_lot::Mutex;
use prometheus::IntGaugeVec;
use prometheus::core::Collector;
use prometheus::proto::Metric;

use super::Metrics;

/// Held while the health condition gauges are replaced, so that a scrape never sees an incomplete set.
pub(super) static CONDITION_GAUGES_LOCK: Mutex<()> = Mutex::new(());

/// Two earlier readings of a cumulative histogram. Subtracting the older one leaves only recent observations,
/// so that neither an old fault nor a long healthy period hides the current state.
#[derive(Default)]
struct RecentBuckets {
    older: Vec<(f64, f64)>,
    newer: Vec<(f64, f64)>,
}

impl RecentBuckets {
    /// Subtracts an earlier reading from `all`, a histogram's current buckets, and so returns only the recent
    /// observations: at least the last [`VALUES_MIN`], if there are that many.
    fn recent_buckets(&mut self, all: Vec<(f64, f64)>) -> Vec<(f64, f64)> {
        if count_observations(&all) < count_observations(&self.newer) {
            // The observation count has fallen, because a removed member's histogram is gone. Start over.
            *self = RecentBuckets::default();
        }
        if count_observations(&all) - count_observations(&self.newer) >= VALUES_MIN {
            self.older = std::mem::replace(&mut self.newer, all.clone());
        }
        let before = self.older.iter().map(|(_, count)| *count).chain(std::iter::repeat(0.0));
        all.into_iter()
            .zip(before)
            .map(|((bound, count), before)| (bound, count - before))
            .collect()
    }
}

fn count_observations(buckets: &[(f64, f64)]) -> f64 {
    buckets.last().map_or(0.0, |(_, count)| *count)
}

/// Tracks recent WAL sync and peer round-trip latencies, for the health checks.
#[derive(Default)]
pub struct RecentLatencies {
    syncs: Mutex<RecentBuckets>,
    round_trips: Mutex<RecentBuckets>,
}

impl RecentLatencies {
    /// Returns the recent WAL sync durations, as buckets of an upper bound and a cumulative count.
    pub fn wal_sync_buckets(&self, metrics: &Metrics) -> Vec<(f64, f64)> {
        self.syncs.lock().recent_buckets(sum_buckets(&metrics.wal_fsync))
    }

    /// Returns the recent round-trip times to all other members, as buckets of an upper bound and a
    /// cumulative count.
    pub fn round_trip_buckets(&self, metrics: &Metrics) -> Vec<(f64, f64)> {
        self.round_trips.lock().recent_buckets(sum_buckets(&metrics.peer_round_trip))
    }
}

impl Metrics {
    /// Replaces the `kvd_health_condition` gauges. If several conditions share a name, the worst state is
    /// exported.
    pub fn set_conditions(&self, conditions: &[Condition]) {
        let mut worst: BTreeMap<&str, State> = BTreeMap::new();
        for condition in conditions {
            let state = worst.entry(&condition.name).or_insert(State::Good);
            if *state != State::Bad && condition.state() != State::Good {
                *state = condition.state();
            }
        }
        let _replacing = CONDITION_GAUGES_LOCK.lock();
        self.health_condition.reset();
        for (name, current) in worst {
            for state in State::ALL {
                self.health_condition
                    .with_label_values(&[name, state.name()])
                    .set((state == current).into());
            }
        }
    }

    /// Returns the port name and the expiry, in seconds since 1970, of each certificate file.
    pub fn certificate_expiries(&self) -> Vec<(String, i64)> {
        gauge_values_by_port(&self.tls_certificate_expiry)
    }

    /// Returns the name of each TLS port, with 1 if reloading its changed certificate files failed, and 0
    /// otherwise.
    pub fn tls_reload_failures(&self) -> Vec<(String, i64)> {
        gauge_values_by_port(&self.tls_reload_failing)
    }
}

fn collect_series(collector: &impl Collector) -> impl Iterator<Item = Metric> {
    collector.collect().into_iter().flat_map(|mut family| family.take_metric())
}

/// Sums the histograms of all series into buckets of an upper bound and a cumulative count.
pub(super) fn sum_buckets(histograms: &impl Collector) -> Vec<(f64, f64)> {
    let mut sums: Vec<(f64, f64)> = Vec::new();
    for metric in collect_series(histograms) {
        let histogram = metric.get_histogram();
        let bounded =
            histogram.get_bucket().iter().map(|it| (it.upper_bound(), it.cumulative_count()));
        let all = bounded.chain([(f64::INFINITY, histogram.get_sample_count())]);
        for (index, (bound, count)) in all.enumerate() {
            match sums.get_mut(index) {
                Some((_, sum)) => *sum += count as f64,
                None => sums.push((bound, count as f64)),
            }
        }
    }
    sums
}

fn gauge_values_by_port(gauges: &IntGaugeVec) -> Vec<(String, i64)> {
    let mut values: Vec<(String, i64)> = collect_series(gauges)
        .filter_map(|metric| {
            let port = metric.get_label().iter().find(|label| label.name() == "port")?;
            Some((port.value().to_owned(), metric.get_gauge().get_value() as i64))
        })
        .collect();
    values.sort();
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_values_leave_the_window_after_enough_fast_ones() {
        let mut window = RecentBuckets::default();
        let mut read = |fast: f64, slow: f64| {
            window.recent_buckets(vec![(0.1, fast), (f64::INFINITY, fast + slow)])
        };
        assert_eq!(read(970.0, 30.0), [(0.1, 970.0), (f64::INFINITY, 1000.0)]);
        assert_eq!(read(1500.0, 30.0), [(0.1, 1500.0), (f64::INFINITY, 1530.0)]);
        assert_eq!(read(2000.0, 30.0), [(0.1, 1030.0), (f64::INFINITY, 1030.0)]);
    }
}
