//! openraft's settings. `openraft.md` beside this crate's sources lists all of them, with reasons.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy, StepDownPolicy};

use crate::error::{Error, Result};
use crate::limits::Limits;
use crate::options::Options;

/// Maximum number of entries in one append request. Each entry is already a batch, and the log separately
/// limits the bytes that it reads for one request.
const APPEND_ENTRIES_MAX: u64 = 512;

/// Builds openraft's configuration. It sets every value that differs from openraft's default, or that is too
/// important to leave to the default.
pub(crate) fn config(options: &Options) -> Result<Config> {
    let limits = Limits::new(options.heartbeat, options.election);
    let config = Config {
        cluster_name: format!("{:x}", options.cluster_id),
        heartbeat_interval: to_millis(options.heartbeat),
        election_timeout_min: to_millis(limits.shortest_wait()),
        election_timeout_max: to_millis(limits.lease()),
        enable_pre_vote: Some(options.pre_vote),
        max_payload_entries: APPEND_ENTRIES_MAX,
        // purge.rs decides when to take a snapshot and which entries to purge. A follower gets a snapshot
        // only if the entries that it needs are purged, not merely because it lags.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        // A restarted leader must win a new election, because clients expect one uninterrupted leader per
        // term.
        enable_leader_restore: Some(false),
        removed_leader_step_down: StepDownPolicy::After(to_millis(limits.round_trip_max())),
        // Campaigning starts disabled. `NodeContext::allow_elections` enables it once this member is fit to
        // lead.
        enable_elect: false,
        // Let openraft catch up a follower whose log has shrunk. The transport reports a shrunken log only if
        // the follower itself knows that it may have lost entries; see doubt.rs.
        allow_log_reversion: Some(true),
        // Disable openraft's detection of quorum loss, because it mistakes distant followers for lost ones.
        // quorum.rs does the check instead.
        quorum_loss_probe_interval: None,
        ..Config::default()
    };
    config.validate().map_err(|error| Error::Unusable(format!("option election: {error}")))
}

fn to_millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}
