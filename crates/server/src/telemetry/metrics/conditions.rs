//! Exports the health conditions, and reads the metrics that some of them rest on.

use std::collections::BTreeMap;

use kvd_api::health::{Condition, State};
use parking_lot::Mutex;
use prometheus::IntGaugeVec;
use prometheus::core::Collector;
use prometheus::proto::Metric;

use super::Metrics;

/// Keeps a request for the metrics from seeing the gauges while another one replaces them.
pub(super) static REPLACING: Mutex<()> = Mutex::new(());

impl Metrics {
    /// Replaces the gauges of the conditions. Of several with one name, the worst counts.
    pub fn set_conditions(&self, conditions: &[Condition]) {
        let mut worst: BTreeMap<&str, State> = BTreeMap::new();
        for condition in conditions {
            let state = worst.entry(&condition.name).or_insert(State::Good);
            if *state != State::Bad && condition.state() != State::Good {
                *state = condition.state();
            }
        }
        let _replacing = REPLACING.lock();
        self.health_condition.reset();
        for (name, current) in worst {
            for state in State::ALL {
                let gauge = self
                    .health_condition
                    .with_label_values(&[name, state.name()]);
                gauge.set((state == current).into());
            }
        }
    }

    /// Returns the histogram of syncs of the log: upper bounds, each with the number of values up to it.
    pub fn sync_buckets(&self) -> Vec<(f64, f64)> {
        buckets(&self.wal_fsync)
    }

    /// Returns the same for round trips to all other members.
    pub fn round_trip_buckets(&self) -> Vec<(f64, f64)> {
        buckets(&self.peer_round_trip)
    }

    /// Returns the kind of port of each certificate, and its end in seconds since 1970.
    pub fn certificate_expiries(&self) -> Vec<(String, i64)> {
        by_port(&self.tls_certificate_expiry)
    }

    /// Returns each kind of port with TLS, and 1 if its changed files cannot be used.
    pub fn failing_reloads(&self) -> Vec<(String, i64)> {
        by_port(&self.tls_reload_failing)
    }
}

fn series(collector: &impl Collector) -> impl Iterator<Item = Metric> {
    collector
        .collect()
        .into_iter()
        .flat_map(|mut family| family.take_metric())
}

/// Adds up the histograms of all series.
fn buckets(histograms: &impl Collector) -> Vec<(f64, f64)> {
    let mut sums: Vec<(f64, f64)> = Vec::new();
    for metric in series(histograms) {
        let histogram = metric.get_histogram();
        let bounded = histogram
            .get_bucket()
            .iter()
            .map(|it| (it.upper_bound(), it.cumulative_count()));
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

fn by_port(gauges: &IntGaugeVec) -> Vec<(String, i64)> {
    let read = |metric: Metric| {
        let port = metric
            .get_label()
            .iter()
            .find(|label| label.name() == "port")?;
        Some((
            port.value().to_owned(),
            metric.get_gauge().get_value() as i64,
        ))
    };
    let mut values: Vec<(String, i64)> = series(gauges).filter_map(read).collect();
    values.sort();
    values
}
