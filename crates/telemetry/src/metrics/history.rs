//! Keeps some metrics of the last hour, for the charts of the web UI.
//!
//! Every [`SAMPLE_INTERVAL`] the member takes a *reading* of its metrics. Two readings give a *sample*: a
//! rate for each counter, the 99th percentile for each histogram, and the newer value for each gauge. Samples
//! are kept only in memory, so a restart clears the history.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use super::conditions::sum_buckets;
use super::{Metrics, process};

/// Time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of samples to keep, which covers one hour.
const SAMPLES_MAX: usize = 360;
/// Minimum time between two readings of the metrics from which rates are computed. Over a shorter time, the
/// rates would be too noisy.
const RATE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The value of a metric at one time.
enum MetricValue {
    Gauge(f64),
    Counter(f64),
    /// Buckets of an upper bound and a cumulative count.
    Histogram(Vec<(f64, f64)>),
}

/// The values of the metrics at one time, each with the name that the web UI's charts use.
struct MetricsReading {
    taken_at: Instant,
    measures: Vec<(&'static str, MetricValue)>,
}

/// One point of the charts: a rate, percentile or gauge value per metric, in the order of
/// [`MetricsReading::measures`]. NaN marks a histogram without new observations.
struct ChartSample {
    taken_at: Instant,
    values: Vec<f32>,
}

/// The samples of the last hour, oldest first.
#[derive(Default)]
pub(super) struct SampleHistory {
    last_reading: Option<MetricsReading>,
    samples: VecDeque<ChartSample>,
}

impl Metrics {
    /// Adds a sample to the history. The caller must update the gauges before this call.
    pub fn record_sample(&self) {
        let reading = self.read_metrics();
        let mut history = self.history.lock();
        let sample = history.sample_since_last_reading(&reading);
        history.samples.extend(sample);
        if history.samples.len() > SAMPLES_MAX {
            history.samples.pop_front();
        }
        history.last_reading = Some(reading);
    }

    /// Returns the sampled history as a JSON object: an array of values for each metric, and the array `age`
    /// with the age of each sample in seconds. The last sample covers the time up to now.
    pub fn history_json(&self) -> Value {
        let reading = self.read_metrics();
        let history = self.history.lock();
        let newest = history.sample_since_last_reading(&reading);
        let samples = || history.samples.iter().chain(&newest);
        let ages = samples().map(|it| reading.taken_at.duration_since(it.taken_at).as_secs());
        let mut series = Map::from_iter([("age".to_owned(), ages.collect())]);
        for (index, (name, _)) in reading.measures.iter().enumerate() {
            let values = samples().map(|it| to_rounded_json(it.values[index].into()));
            series.insert((*name).to_owned(), values.collect());
        }
        series.into()
    }

    fn read_metrics(&self) -> MetricsReading {
        use MetricValue::{Counter, Gauge, Histogram};
        let requests = self.rpcs.values().map(|it| it.started_calls()).sum::<u64>();
        let errors = self.rpcs.values().map(|it| it.failed_calls()).sum::<u64>();
        let web_ui_ranges =
            self.rpcs.get("/etcdserverpb.KV/Range").map_or(0, |rpc| rpc.web_ui_calls());
        let (cpu_seconds, resident_bytes) = process::cpu_and_resident_memory();
        let measures = vec![
            ("requests", Counter(requests as f64)),
            ("errors", Counter(errors as f64)),
            ("latency", Histogram(sum_buckets(&self.request_duration))),
            ("puts", Counter(self.mvcc_put.get() as f64)),
            ("ranges", Counter(self.mvcc_range.get() as f64 - web_ui_ranges as f64)),
            ("proposals_pending", read_gauge(&self.proposals_pending)),
            ("log_sync", Histogram(sum_buckets(&self.wal_fsync))),
            ("store_commit", Histogram(sum_buckets(&self.backend_commit))),
            ("round_trip", Histogram(sum_buckets(&self.peer_round_trip))),
            ("store_size", read_gauge(&self.mvcc_db_size)),
            ("store_in_use", read_gauge(&self.mvcc_db_size_in_use)),
            ("keys", read_gauge(&self.debugging_mvcc_keys)),
            ("watchers", read_gauge(&self.debugging_mvcc_watcher)),
            ("leases", read_gauge(&self.leases)),
            ("cpu", Counter(cpu_seconds)),
            ("memory", Gauge(resident_bytes as f64)),
            ("leader_changes", Gauge(self.leader_changes_seen.get() as f64)),
        ];
        MetricsReading { taken_at: Instant::now(), measures }
    }
}

/// Rounds to five decimal places. NaN becomes `null`.
fn to_rounded_json(value: f64) -> Value {
    json!((value * 1e5).round() / 1e5)
}

fn read_gauge(gauge: &prometheus::IntGauge) -> MetricValue {
    MetricValue::Gauge(gauge.get() as f64)
}

impl SampleHistory {
    /// Computes the rates and percentiles between the previous reading of the metrics and `reading`. Returns
    /// `None` if there is no previous reading, or if it is too recent.
    fn sample_since_last_reading(&self, reading: &MetricsReading) -> Option<ChartSample> {
        let before = self.last_reading.as_ref()?;
        let span = reading.taken_at.duration_since(before.taken_at);
        let values = before.measures.iter().zip(&reading.measures).map(|((_, old), (_, new))| {
            match (old, new) {
                (MetricValue::Counter(old), MetricValue::Counter(new)) => {
                    // A count that excludes the web UI's calls can dip while one of them is in flight.
                    (new - old).max(0.0) / span.as_secs_f64()
                }
                (MetricValue::Histogram(old), MetricValue::Histogram(new)) => p99_between(old, new),
                (_, MetricValue::Gauge(value)) => *value,
                _ => f64::NAN,
            }
        });
        (span >= RATE_INTERVAL_MIN).then(|| ChartSample {
            taken_at: reading.taken_at,
            values: values.map(|value| value as f32).collect(),
        })
    }
}

/// Returns the 99th percentile of the values between two readings, as Prometheus interpolates it. Returns NaN
/// if there are none.
fn p99_between(old: &[(f64, f64)], new: &[(f64, f64)]) -> f64 {
    let added = |index: usize| new[index].1 - old.get(index).map_or(0.0, |(_, count)| *count);
    let rank = 0.99 * new.len().checked_sub(1).map_or(0.0, added);
    if rank <= 0.0 {
        return f64::NAN;
    }
    let mut lower = 0.0;
    let mut below = 0.0;
    for (index, (bound, _)) in new.iter().enumerate() {
        let count = added(index);
        match count >= rank {
            true if bound.is_infinite() => return lower,
            true => return lower + (bound - lower) * (rank - below) / (count - below),
            false => (lower, below) = (*bound, count),
        }
    }
    f64::NAN
}

#[cfg(test)]
mod tests {
    use super::super::DetailLevel;
    use super::*;

    #[test]
    fn a_percentile_covers_only_the_values_between_two_readings() {
        let histogram = |fast, all| [(1.0, fast), (2.0, all), (f64::INFINITY, all)];
        let old = histogram(1000.0, 1000.0);
        assert_eq!(p99_between(&old, &histogram(1000.0, 1100.0)), 1.99);
        assert_eq!(p99_between(&[], &old), 0.99);
        assert!(p99_between(&old, &old).is_nan() && p99_between(&[], &[]).is_nan());
    }

    #[test]
    fn the_history_keeps_an_hour_of_rates() {
        let metrics = Metrics::new(DetailLevel::Basic, "");
        for _ in 0..SAMPLES_MAX + 5 {
            if let Some(reading) = &mut metrics.history.lock().last_reading {
                reading.taken_at -= SAMPLE_INTERVAL;
            }
            metrics.mvcc_put.inc_by(50);
            metrics.record_sample();
        }
        assert_eq!(metrics.history.lock().samples.len(), SAMPLES_MAX);
        let history = metrics.history_json();
        let rate = history["puts"][0].as_f64().expect("a rate");
        assert!(rate > 1.0 && rate <= 5.0, "{rate}");
        assert_eq!(history["latency"][0], Value::Null);
    }
}
