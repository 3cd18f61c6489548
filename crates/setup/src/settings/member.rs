//! The flags that the member itself uses, as its configuration.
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
use super::reader::{Reader, not_positive};
use crate::error::{Result, unusable};
use crate::flags::value;
use crate::gates::FeatureGates;

const ELECTION_MS_MAX: u64 = 50_000;
/// Largest `--max-request-bytes`. A larger value is cut to this.
const REQUEST_BYTES_MAX: usize = 512 << 20;
/// Largest `--auth-token-ttl`: 100 years, so that the time of expiry stays within the clock's range.
const TOKEN_SECONDS_MAX: u64 = 100 * 365 * 24 * 3600;

/// Reads the flags. URLs, the first members, the dialer and `token_is_explicit` are filled in later.
pub(super) fn config(read: &Reader<'_>, gates: &FeatureGates) -> Result<Config> {
    let (heartbeat_interval, election_timeout) = timing(read)?;
    let compact_hash_check = read.duration_above_zero("compact-hash-check-time")?;
    Ok(Config {
        name: read.text("name"),
        data_dir: PathBuf::from(read.text("data-dir")),
        wal_dir: read.path("wal-dir"),
        peer_urls: Vec::new(),
        client_urls: Vec::new(),
        initial_cluster: BTreeMap::new(),
        initial_cluster_token: read.text("initial-cluster-token"),
        token_is_explicit: false,
        strict_reconfig_check: read.bool("strict-reconfig-check"),
        learners_max: usize::try_from(read.int("max-learners")).unwrap_or(0),
        join: None,
        rejoins_by_itself: false,
        force_new_cluster: read.bool("force-new-cluster"),
        force_bump_revision: read.uint("force-bump-revision"),
        heartbeat_interval,
        election_timeout,
        pre_vote: read.bool("pre-vote"),
        snapshot_count: read.uint_or_default("snapshot-count"),
        catchup_entries: read.uint_or_default("snapshot-catchup-entries"),
        quota_backend_bytes: read.int("quota-backend-bytes").max(-1),
        disarms_no_space: read.bool("auto-disarm-nospace"),
        request_bytes_max: read.size("max-request-bytes").min(REQUEST_BYTES_MAX),
        txn_ops_max: read.size("max-txn-ops"),
        memory_limit: read.uint("memory-limit"),
        memory_available: u64::MAX,
        auto_finalize_after: read.positive_duration("auto-finalize-upgrade-after")?,
        auto_compaction: auto_compaction(read)?,
        watch_progress_interval: watch_progress(read)?,
        watchers_per_stream_max: read.size("max-watches-per-stream").max(1),
        leases_per_user_max: read.positive_size("max-leases-per-user"),
        initial_corrupt_check: gates.is_enabled("InitialCorruptCheck"),
        corrupt_check_interval: read.positive_duration("corrupt-check-time")?,
        compact_hash_check_interval: gates
            .is_enabled("CompactHashCheck")
            .then_some(compact_hash_check),
        scrub_interval: read.positive_duration("scrub-interval")?,
        bootstrap_defrag_bytes: read
            .uint("bootstrap-defrag-threshold-megabytes")
            .saturating_mul(1 << 20),
        auth: auth_settings(read)?,
        audit: audit::Settings::Off,
        wal_stall: StallLimits {
            after: read.duration("storage-stall-timeout")?,
            recovery: read.duration("storage-stall-recovery")?,
        },
        wal_disk: Arc::new(if read.bool("unsafe-no-fsync") {
            RealDisk::unsynced()
        } else {
            RealDisk::default()
        }),
        wal_segment_bytes: limits::WAL_SEGMENT_BYTES,
        v2_keys_visible: read.bool("v2-keys-visible-in-v3"),
        dialer: Arc::new(PlainDialer),
        store: store(read)?,
        version: env!("CARGO_PKG_VERSION"),
    })
}

/// Reads the flags of the features. Those of autopilot are filled in later.
pub(super) fn features(read: &Reader<'_>) -> Result<features::Settings> {
    Ok(features::Settings {
        source: follow::source_cluster(read)?,
        backup: super::backup::read(read)?,
        ..features::Settings::default()
    })
}

fn timing(read: &Reader<'_>) -> Result<(Duration, Duration)> {
    let heartbeat_ms = read.uint("heartbeat-interval");
    let election_ms = read.uint("election-timeout");
    for (flag, ms) in [("heartbeat-interval", heartbeat_ms), ("election-timeout", election_ms)] {
        if ms == 0 {
            return Err(not_positive(flag, "0ms"));
        }
    }
    if heartbeat_ms.saturating_mul(5) > election_ms {
        return Err(unusable(format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        )));
    }
    if election_ms > ELECTION_MS_MAX {
        return Err(unusable(format!(
            "--election-timeout[{election_ms}ms] is too long, and should be set less than 50000ms"
        )));
    }
    Ok((Duration::from_millis(heartbeat_ms), Duration::from_millis(election_ms)))
}

/// Source: etcd `embed/etcd.go`, `parseCompactionRetention`.
fn auto_compaction(read: &Reader<'_>) -> Result<AutoCompaction> {
    let mode = read.text("auto-compaction-mode");
    let retention = match read.text("auto-compaction-retention") {
        empty if empty.is_empty() => "0".to_owned(),
        text => text,
    };
    let complain = || {
        unusable(format!("error parsing CompactionRetention: time: invalid duration {retention:?}"))
    };
    let number: Option<i64> = retention.parse().ok().filter(|number| *number >= 0);
    match mode.as_str() {
        "periodic" => {
            let hour = 3_600_000_000_000;
            let nanos = match number {
                Some(hours) => hours.checked_mul(hour).ok_or_else(complain)?,
                None => value::duration(&retention).ok_or_else(complain)?,
            };
            match nanos {
                0 => Ok(AutoCompaction::Off),
                1.. => Ok(AutoCompaction::Periodic(value::to_duration(nanos))),
                _ => Err(complain()),
            }
        }
        "revision" => match number {
            Some(0) => Ok(AutoCompaction::Off),
            Some(revisions) => Ok(AutoCompaction::Revision(revisions)),
            None => Err(unusable(format!(
                "--auto-compaction-retention is {retention:?}, but revision mode requires a number of \
                 revisions, such as 10000; for a duration use --auto-compaction-mode=periodic"
            ))),
        },
        "" => Err(unusable("undefined auto-compaction-mode")),
        _ => Err(unusable(format!("unknown auto-compaction-mode {mode:?}"))),
    }
}

fn watch_progress(read: &Reader<'_>) -> Result<Duration> {
    let interval = read.positive_duration("watch-progress-notify-interval")?;
    Ok(interval.map_or(limits::WATCH_PROGRESS_INTERVAL, |interval| {
        interval.max(limits::WATCH_PROGRESS_INTERVAL_MIN)
    }))
}

fn auth_settings(read: &Reader<'_>) -> Result<auth::Settings> {
    let token_seconds = read.uint_or_default("auth-token-ttl");
    Ok(auth::Settings {
        tokens: super::auth::tokens(read.given.get("auth-token"))?,
        token_lifetime: Duration::from_secs(token_seconds.min(TOKEN_SECONDS_MAX)),
        bcrypt_cost: u32::try_from(read.uint("bcrypt-cost")).unwrap_or(u32::MAX),
        by_certificate: read.bool("client-cert-auth"),
    })
}

fn store(read: &Reader<'_>) -> Result<kvd_mvcc::Options> {
    let defaults = kvd_mvcc::Options::default();
    let batch_limit = usize::try_from(read.int("compaction-batch-limit")).ok();
    let sleep = read.positive_duration("compaction-sleep-interval")?;
    Ok(kvd_mvcc::Options {
        engine: match read.given.get("storage-engine") {
            "redb" => EngineKind::Redb,
            "memory" => EngineKind::Memory,
            _ => EngineKind::Sled,
        },
        cache_bytes: read.positive_size("storage-cache-bytes").unwrap_or(defaults.cache_bytes),
        compaction_batch_limit: batch_limit
            .filter(|limit| *limit > 0)
            .unwrap_or(defaults.compaction_batch_limit),
        compaction_sleep: sleep.unwrap_or(defaults.compaction_sleep),
        ..defaults
    })
}
