//! The settings of one member, after the program has parsed and validated its flags.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvd_base::ids::MemberId;
use kvd_raft::Dialer;
use kvd_raft::disk::Disk;
use kvd_raft::wal::StallLimits;

use crate::limits;

/// When old revisions are compacted automatically (`--auto-compaction-mode`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Compact only when a client asks for it.
    Off,
    /// Keep revisions that are younger than this.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

/// What a new member learns from the running cluster that it joins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    pub cluster_id: u64,
    pub member_id: MemberId,
    /// The peer URLs of the other members.
    pub peers: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct Config {
    /// The member's name, unique in its cluster.
    pub name: String,
    pub data_dir: PathBuf,
    /// The directory of the write-ahead log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The URLs at which peers reach this member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach this member.
    pub client_urls: Vec<String>,
    /// The peer URLs of the founding members, by name (`--initial-cluster`).
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    /// A string that gives different IDs to clusters with the same URLs.
    pub initial_cluster_token: String,
    /// True if the operator set `--initial-cluster-token`, rather than leaving the default.
    pub token_is_explicit: bool,
    /// Whether to reject membership changes that would endanger the quorum.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners in the cluster.
    pub learners_max: usize,
    /// The running cluster that a member without data joins. `None` if it founds a new one.
    pub join: Option<Join>,
    /// If true, a member whose data turns out to be an old copy, such as a restored disk image, moves the
    /// data aside at its next start and rejoins the cluster without an operator.
    pub rejoins_by_itself: bool,
    /// True if autopilot is to found a cluster of several members.
    pub expects_peers: bool,
    /// Whether to start a new single-member cluster from the existing data, dropping all other members.
    pub force_new_cluster: bool,
    /// How much to raise the revision when `force_new_cluster` takes effect.
    pub force_bump_revision: u64,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: Duration,
    /// Time without a heartbeat after which a follower starts an election.
    pub election_timeout: Duration,
    /// Lets a candidate ask the voters if it could win before it starts an election.
    pub pre_vote: bool,
    /// Number of entries applied between Raft snapshots.
    pub snapshot_count: u64,
    /// Number of entries kept in the log after a snapshot, so that slow followers can catch up.
    pub catchup_entries: u64,
    /// The store's size limit in bytes. 0 means the default of 2 GiB, and a negative number means no limit.
    pub quota_backend_bytes: i64,
    /// Whether the member clears its own NOSPACE alarm once it has room again.
    pub disarms_no_space: bool,
    /// Largest encoded request in bytes.
    pub request_bytes_max: usize,
    /// Maximum number of operations in a transaction.
    pub txn_ops_max: usize,
    /// The memory budget in bytes. When it is used up, large requests and responses wait.
    pub memory_limit: u64,
    /// The memory of the container or the machine, in bytes.
    pub memory_available: u64,
    /// The uptime that this member needs before it agrees to finalize an upgrade automatically. Finalizing
    /// enables the new version's features. With `None`, only an operator can finalize an upgrade.
    pub auto_finalize_after: Option<Duration>,
    pub auto_compaction: AutoCompaction,
    /// Time between two progress notifications of a watcher.
    pub watch_progress_interval: Duration,
    /// Maximum number of watchers on one stream.
    pub watchers_per_stream_max: usize,
    /// Maximum number of leases that a non-root user may hold through this member.
    pub leases_per_user_max: Option<usize>,
    /// Compares this member's data with that of its peers before it serves clients.
    pub initial_corrupt_check: bool,
    /// Time between two comparisons of the members' data. `None` disables them.
    pub corrupt_check_interval: Option<Duration>,
    /// Interval at which members compare the hashes of their compactions. `None` disables the check.
    pub compact_hash_check_interval: Option<Duration>,
    /// Interval between scrubs, which reread the stored data to verify its checksums. `None` disables the
    /// scrubs, and also stops members from comparing hashes of their replicated state.
    pub scrub_interval: Option<Duration>,
    /// The store is defragmented at startup if that would free more than this many bytes. 0 disables this.
    pub bootstrap_defrag_bytes: u64,
    pub auth: crate::auth::Settings,
    pub audit: kvd_telemetry::audit::Settings,
    /// How slow the write-ahead log's disk may be before it counts as stalled.
    pub wal_stall: StallLimits,
    /// The file system interface of the write-ahead log. Tests substitute one that injects failures.
    pub wal_disk: Arc<dyn Disk>,
    /// Size of a file of the write-ahead log in bytes.
    pub wal_segment_bytes: u64,
    /// Whether ranges and watches of the v3 API show the keys in which the v2 API stores its data.
    pub v2_keys_visible: bool,
    pub dialer: Arc<dyn Dialer>,
    pub store: kvd_mvcc::Options,
    /// The version of kvd, for logs and metrics.
    pub version: &'static str,
}

impl Config {
    /// Returns the store's size limit in bytes, with the default applied. A negative number means no limit.
    pub fn quota(&self) -> i64 {
        match self.quota_backend_bytes {
            0 => limits::QUOTA_BYTES,
            other => other,
        }
    }

    /// Returns the time limit of a request: 5 s and two election timeouts, as in etcd.
    pub fn request_timeout(&self) -> Duration {
        limits::REQUEST_TIMEOUT_BASE + 2 * self.election_timeout
    }

    /// Returns how many bytes of the memory limit the in-memory key index may use.
    pub fn index_bytes_max(&self) -> u64 {
        self.memory_limit - limits::MEMORY_WITHOUT_INDEX.min(self.memory_limit / 2)
    }

    /// Returns the number of simple tokens above which some are evicted. They then take at most about an
    /// eighth of the memory limit, and a sixteenth of the quota.
    pub fn tokens_max(&self) -> usize {
        let quota = u64::try_from(self.quota()).unwrap_or(u64::MAX);
        let by_disk = quota / 16 / limits::TOKEN_DISK_BYTES;
        let by_memory = self.memory_limit / 8 / limits::TOKEN_MEMORY_BYTES;
        by_disk.min(by_memory).clamp(limits::TOKENS_MIN, limits::TOKENS_MAX) as usize
    }

    /// Returns the shortest TTL of a lease in seconds: one and a half election timeouts, rounded
    /// up. Source: etcd `server/etcdserver/server.go`, `minTTL`.
    pub fn lease_ttl_min_seconds(&self) -> i64 {
        let heartbeat = self.heartbeat_interval.as_millis().max(1);
        let election_ticks = self.election_timeout.as_millis() / heartbeat;
        let millis = 3 * election_ticks / 2 * heartbeat;
        i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
    }

    /// Returns the size limit for a client's gRPC message: the request limit plus the same overhead as in
    /// etcd.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + limits::REQUEST_OVERHEAD_BYTES
    }

    pub fn wal_path(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.member_dir().join("wal"))
    }

    /// Returns the directory that contains all of the member's files, except a log placed elsewhere by
    /// `--wal-dir`.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }
}
