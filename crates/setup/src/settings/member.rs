//! Builds the member's `Config` from the flags.
//!
//! Source: etcd `server/embed/config.go` (`Validate`), `server/embed/etcd.go` (`StartEtcd`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvd_member::limits;
use kvd_mvcc::EngineKind;
use kvd_raft::PlainDialer;
use kvd_raft::disk::RealDisk;
use kvd_raft::wal::StallLimits;
use kvd_server::features;
use kvd_state::auth;
use kvd_state::config::{AutoCompaction, Config};
use kvd_telemetry::audit;

use super::follow;
use super::reader::{FlagReader, not_positive};
use crate::error::{Result, invalid_settings};
use crate::flags::value;
use crate::gates::FeatureGates;

const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;
/// Largest `--max-request-bytes`. A larger value is cut to this.
const REQUEST_BYTES_MAX: usize = 512 << 20;
/// Largest `--auth-token-ttl`: 100 years, so that the time of expiry stays within the clock's range.
const TOKEN_TTL_SECONDS_MAX: u64 = 100 * 365 * 24 * 3600;

/// Reads the flags. URLs, the initial members, the dialer and `token_is_explicit` are filled in later.
pub(super) fn config(flags: &FlagReader<'_>, gates: &FeatureGates) -> Result<Config> {
    let (heartbeat_interval, election_timeout) = read_raft_timing(flags)?;
    let hash_check_interval = flags.duration_above_zero("compact-hash-check-time")?;
    Ok(Config {
        name: flags.text("name"),
        data_dir: PathBuf::from(flags.text("data-dir")),
        wal_dir: flags.path("wal-dir"),
        peer_urls: Vec::new(),
        client_urls: Vec::new(),
        initial_cluster: BTreeMap::new(),
        initial_cluster_token: flags.text("initial-cluster-token"),
        token_is_explicit: false,
        strict_reconfig_check: flags.bool("strict-reconfig-check"),
        learners_max: usize::try_from(flags.int("max-learners")).unwrap_or(0),
        join: None,
        rejoins_by_itself: false,
        expects_peers: false,
        force_new_cluster: flags.bool("force-new-cluster"),
        force_bump_revision: flags.uint("force-bump-revision"),
        heartbeat_interval,
        election_timeout,
        pre_vote: flags.bool("pre-vote"),
        snapshot_count: flags.uint_or_default("snapshot-count"),
        catchup_entries: flags.uint_or_default("snapshot-catchup-entries"),
        quota_backend_bytes: flags.int("quota-backend-bytes").max(-1),
        disarms_no_space: flags.bool("auto-disarm-nospace"),
        request_bytes_max: flags.size("max-request-bytes").min(REQUEST_BYTES_MAX),
        txn_ops_max: flags.size("max-txn-ops"),
        memory_limit: flags.uint("memory-limit"),
        memory_available: u64::MAX,
        auto_finalize_after: flags.positive_duration("auto-finalize-upgrade-after")?,
        auto_compaction: auto_compaction(flags)?,
        watch_progress_interval: watch_progress_interval(flags)?,
        watchers_per_stream_max: flags.size("max-watches-per-stream").max(1),
        leases_per_user_max: flags.positive_size("max-leases-per-user"),
        initial_corrupt_check: gates.is_enabled("InitialCorruptCheck"),
        corrupt_check_interval: flags.positive_duration("corrupt-check-time")?,
        compact_hash_check_interval: gates
            .is_enabled("CompactHashCheck")
            .then_some(hash_check_interval),
        scrub_interval: flags.positive_duration("scrub-interval")?,
        bootstrap_defrag_bytes: flags
            .uint("bootstrap-defrag-threshold-megabytes")
            .saturating_mul(1 << 20),
        auth: auth_settings(flags)?,
        audit: audit::Settings::Off,
        wal_stall: StallLimits {
            after: flags.duration("storage-stall-timeout")?,
            recovery: flags.duration("storage-stall-recovery")?,
        },
        wal_disk: Arc::new(if flags.bool("unsafe-no-fsync") {
            RealDisk::unsynced()
        } else {
            RealDisk::default()
        }),
        wal_segment_bytes: limits::WAL_SEGMENT_BYTES,
        v2_keys_visible: flags.bool("v2-keys-visible-in-v3"),
        dialer: Arc::new(PlainDialer),
        store: read_store_options(flags)?,
        version: env!("CARGO_PKG_VERSION"),
    })
}

/// Reads the migration and backup flags. The autopilot settings are filled in later.
pub(super) fn features(flags: &FlagReader<'_>) -> Result<features::Settings> {
    Ok(features::Settings {
        source: follow::source_cluster(flags)?,
        backup: super::backup::read(flags)?,
        ..features::Settings::default()
    })
}

fn read_raft_timing(flags: &FlagReader<'_>) -> Result<(Duration, Duration)> {
    let heartbeat_ms = flags.uint("heartbeat-interval");
    let election_ms = flags.uint("election-timeout");
    for (flag, ms) in [("heartbeat-interval", heartbeat_ms), ("election-timeout", election_ms)] {
        if ms == 0 {
            return Err(not_positive(flag, "0ms"));
        }
    }
    if heartbeat_ms.saturating_mul(5) > election_ms {
        return Err(invalid_settings(format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        )));
    }
    if election_ms > ELECTION_TIMEOUT_MS_MAX {
        return Err(invalid_settings(format!(
            "--election-timeout[{election_ms}ms] is too long, and should be set less than 50000ms"
        )));
    }
    Ok((Duration::from_millis(heartbeat_ms), Duration::from_millis(election_ms)))
}

/// Reads the auto-compaction mode and retention. Source: etcd `embed/etcd.go`, `parseCompactionRetention`.
fn auto_compaction(flags: &FlagReader<'_>) -> Result<AutoCompaction> {
    let mode = flags.text("auto-compaction-mode");
    let retention = match flags.text("auto-compaction-retention") {
        empty if empty.is_empty() => "0".to_owned(),
        text => text,
    };
    let invalid_retention = || {
        invalid_settings(format!(
            "error parsing CompactionRetention: time: invalid duration {retention:?}"
        ))
    };
    let number: Option<i64> = retention.parse().ok().filter(|number| *number >= 0);
    match mode.as_str() {
        "periodic" => {
            let nanos_per_hour = 3_600_000_000_000;
            let nanos = match number {
                Some(hours) => hours.checked_mul(nanos_per_hour).ok_or_else(invalid_retention)?,
                None => value::duration(&retention).ok_or_else(invalid_retention)?,
            };
            match nanos {
                0 => Ok(AutoCompaction::Off),
                1.. => Ok(AutoCompaction::Periodic(value::to_duration(nanos))),
                _ => Err(invalid_retention()),
            }
        }
        "revision" => match number {
            Some(0) => Ok(AutoCompaction::Off),
            Some(revisions) => Ok(AutoCompaction::Revision(revisions)),
            None => Err(invalid_settings(format!(
                "--auto-compaction-retention is {retention:?}, but revision mode requires a number of \
                 revisions, such as 10000; for a duration use --auto-compaction-mode=periodic"
            ))),
        },
        "" => Err(invalid_settings("undefined auto-compaction-mode")),
        _ => Err(invalid_settings(format!("unknown auto-compaction-mode {mode:?}"))),
    }
}

fn watch_progress_interval(flags: &FlagReader<'_>) -> Result<Duration> {
    let interval = flags.positive_duration("watch-progress-notify-interval")?;
    Ok(interval.map_or(limits::WATCH_PROGRESS_INTERVAL, |interval| {
        interval.max(limits::WATCH_PROGRESS_INTERVAL_MIN)
    }))
}

fn auth_settings(flags: &FlagReader<'_>) -> Result<auth::Settings> {
    let token_seconds = flags.uint_or_default("auth-token-ttl");
    Ok(auth::Settings {
        tokens: super::auth::parse_token_kind(flags.assignments.get("auth-token"))?,
        token_lifetime: Duration::from_secs(token_seconds.min(TOKEN_TTL_SECONDS_MAX)),
        bcrypt_cost: u32::try_from(flags.uint("bcrypt-cost")).unwrap_or(u32::MAX),
        by_certificate: flags.bool("client-cert-auth"),
    })
}

fn read_store_options(flags: &FlagReader<'_>) -> Result<kvd_mvcc::Options> {
    let defaults = kvd_mvcc::Options::default();
    let batch_limit = usize::try_from(flags.int("compaction-batch-limit")).ok();
    let sleep_interval = flags.positive_duration("compaction-sleep-interval")?;
    Ok(kvd_mvcc::Options {
        engine: match flags.assignments.get("storage-engine") {
            "redb" => EngineKind::Redb,
            "memory" => EngineKind::Memory,
            _ => EngineKind::Sled,
        },
        cache_bytes: flags.positive_size("storage-cache-bytes").unwrap_or(defaults.cache_bytes),
        compaction_batch_limit: batch_limit
            .filter(|limit| *limit > 0)
            .unwrap_or(defaults.compaction_batch_limit),
        compaction_sleep: sleep_interval.unwrap_or(defaults.compaction_sleep),
        ..defaults
    })
}
