//! The load on one member by key prefix, user and client address, as `/v1/busiest` reports it.

use serde::{Deserialize, Serialize};

/// The prefixes, users and addresses that have recently caused the most load on a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BusiestReport {
    /// The length of the period that the counts cover.
    pub seconds: f64,
    /// The counts by key prefix. A prefix may be any bytes, so its name is in Base64.
    pub prefixes: Vec<NamedLoad>,
    /// The counts by user.
    pub users: Vec<NamedLoad>,
    /// The counts by client address.
    pub addresses: Vec<NamedLoad>,
}

/// The load that one prefix, user or address has caused. Older members omit `errors`, `timed` and
/// `microseconds`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedLoad {
    /// The prefix, user or address.
    pub name: String,
    /// Number of reads.
    pub reads: u64,
    /// Number of writes.
    pub writes: u64,
    /// Number of watch events.
    pub events: u64,
    /// Bytes of all requests, responses and events.
    pub bytes: u64,
    /// Number of calls that failed.
    pub errors: u64,
    /// Number of calls whose duration was measured.
    pub timed: u64,
    /// The total duration of the calls that `timed` counts.
    pub microseconds: u64,
}
