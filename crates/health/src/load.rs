//! Adds up the work that all members do for each prefix, user and client address.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_api::busiest::{BusiestReport, NamedLoad};
use serde::Serialize;

/// The work for a name in a second.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LoadRow {
    /// The prefix, user or address.
    pub name: String,
    /// Number of reads.
    pub reads: f64,
    /// Number of writes.
    pub writes: f64,
    /// Number of watch events.
    pub events: f64,
    /// Bytes of all requests, responses and events.
    pub bytes: f64,
    /// Number of failed calls.
    pub errors: f64,
    /// The mean time of its calls, if any was measured.
    pub latency_ms: Option<f64>,
    /// Its part of all calls or of all bytes, whichever is larger.
    pub share: f64,
}

impl LoadRow {
    /// Returns the number of reads, writes and events.
    pub fn calls(&self) -> f64 {
        self.reads + self.writes + self.events
    }
}

/// The load of the cluster. Each list begins with the largest share.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Load {
    /// The work by prefix.
    pub prefixes: Vec<LoadRow>,
    /// The work by user.
    pub users: Vec<LoadRow>,
    /// The work by client address.
    pub addresses: Vec<LoadRow>,
}

impl Load {
    /// Adds up the members' responses to `/v1/busiest`. `show` makes a prefix printable.
    pub fn sum(responses: impl Iterator<Item = String>, show: fn(&[u8]) -> String) -> Load {
        let reports: Vec<BusiestReport> =
            responses.filter_map(|text| serde_json::from_str(&text).ok()).collect();
        Load {
            prefixes: rows(
                &reports,
                |it| &it.prefixes,
                |name| show(&STANDARD.decode(name).unwrap_or_default()),
            ),
            users: rows(&reports, |it| &it.users, str::to_owned),
            addresses: rows(&reports, |it| &it.addresses, str::to_owned),
        }
    }
}

fn rows(
    reports: &[BusiestReport],
    part: impl Fn(&BusiestReport) -> &Vec<NamedLoad>,
    text: impl Fn(&str) -> String,
) -> Vec<LoadRow> {
    let mut sums: BTreeMap<&str, (LoadRow, f64, f64)> = BTreeMap::new();
    for report in reports {
        let seconds = report.seconds.max(0.1);
        for counts in part(report) {
            let (row, timed, microseconds) = sums.entry(&counts.name).or_default();
            row.reads += counts.reads as f64 / seconds;
            row.writes += counts.writes as f64 / seconds;
            row.events += counts.events as f64 / seconds;
            row.bytes += counts.bytes as f64 / seconds;
            row.errors += counts.errors as f64 / seconds;
            *timed += counts.timed as f64;
            *microseconds += counts.microseconds as f64;
        }
    }
    let calls: f64 = sums.values().map(|(row, ..)| row.calls()).sum();
    let bytes: f64 = sums.values().map(|(row, ..)| row.bytes).sum();
    let mut rows: Vec<LoadRow> = sums
        .into_iter()
        .map(|(name, (row, timed, microseconds))| LoadRow {
            name: text(name),
            latency_ms: (timed > 0.0).then(|| microseconds / timed / 1000.0),
            share: divide_or_zero(row.calls(), calls).max(divide_or_zero(row.bytes, bytes)),
            ..row
        })
        .collect();
    rows.sort_by(|a, b| b.share.total_cmp(&a.share));
    rows
}

fn divide_or_zero(part: f64, all: f64) -> f64 {
    if all > 0.0 { part / all } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_large_calls_rank_above_many_small_ones() {
        let report = || {
            let text = r#"{"seconds": 2, "prefixes": [], "users": [], "addresses": [
                {"name": "a", "reads": 600, "bytes": 6}, {"name": "b", "reads": 398, "bytes": 4},
                {"name": "c", "reads": 2, "bytes": 990, "errors": 1, "timed": 2, "microseconds": 9000}]}"#;
            serde_json::from_str(text).unwrap()
        };
        let rows = rows(&[report(), report()], |it| &it.addresses, str::to_owned);
        let names: Vec<&str> = rows.iter().map(|row| &row.name[..]).collect();
        assert_eq!(names, ["c", "a", "b"]);
        let first = &rows[0];
        assert_eq!((first.share, first.errors, first.latency_ms), (0.99, 1.0, Some(4.5)));
    }
}
