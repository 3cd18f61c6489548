//! The settings of one member. The program resolves and checks them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvd_base::ids::MemberId;
use kvd_raft::Dialer;
use kvd_raft::disk::Disk;
use kvd_raft::wal::StallLimits;

use crate::limits;

/// Automatic compaction. etcd: `--auto-compaction-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Never.
    Off,
    /// Keep revisions that are younger than this.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

/// The answer of a running cluster to a member that joins it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// The cluster's ID.
    pub cluster_id: u64,
    /// The ID of the joining member.
    pub member_id: MemberId,
    /// The peer URLs of the other members.
    pub peers: Vec<String>,
}

/// The settings of a member.
#[derive(Clone, Debug)]
pub struct Config {
    /// The member's name, unique in its cluster.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory of the write-ahead log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The URLs at which peers reach this member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach this member.
    pub client_urls: Vec<String>,
    /// The peer URLs of the first members, by name.
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    /// A text that distinguishes clusters with the same URLs.
    pub initial_cluster_token: String,
    /// True if the user has set the token.
    pub token_is_explicit: bool,
    /// Refuses changes of the membership that would endanger the quorum.
    pub strict_reconfig_check: bool,
    /// Most learners in the cluster.
    pub learners_max: usize,
    /// The running cluster that a member without data joins. `None` if it founds a new one.
    pub join: Option<Join>,
    /// True if the member sets outdated data aside at its next start, and joins the cluster again by itself.
    pub rejoins_by_itself: bool,
    /// Makes a new cluster of this member alone from its data.
    pub force_new_cluster: bool,
    /// The number by which that cluster raises its revision.
    pub force_bump_revision: u64,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: Duration,
    /// Time without a heartbeat after which a follower starts an election.
    pub election_timeout: Duration,
    /// Lets a candidate ask the voters if it could win before it starts an election.
    pub pre_vote: bool,
    /// Applied entries between two snapshots.
    pub snapshot_count: u64,
    /// Entries that stay in the log for slow followers.
    pub catchup_entries: u64,
    /// The quota in bytes. 0 means the default of 2 GiB, and a negative number means no quota.
    pub quota_backend_bytes: i64,
    /// Clears the alarm NOSPACE that this member has raised when it has room again.
    pub disarms_no_space: bool,
    /// Largest encoded request in bytes.
    pub request_bytes_max: usize,
    /// Most operations of a transaction.
    pub txn_ops_max: usize,
    /// Bytes of memory above which long requests and answers wait.
    pub memory_limit: u64,
    /// The memory of the container or the machine, in bytes.
    pub memory_available: u64,
    /// Time after its start at which the member agrees to finalize an upgrade. `None` waits for an operator.
    pub auto_finalize_after: Option<Duration>,
    /// Automatic compaction.
    pub auto_compaction: AutoCompaction,
    /// Time between two progress notifications of a watcher.
    pub watch_progress_interval: Duration,
    /// Most watchers of one stream.
    pub watchers_per_stream_max: usize,
    /// Most leases that a user without the role root may hold through this member.
    pub leases_per_user_max: Option<usize>,
    /// Compares this member's data with that of its peers before it serves clients.
    pub initial_corrupt_check: bool,
    /// Time between two comparisons of the members' data. `None` disables them.
    pub corrupt_check_interval: Option<Duration>,
    /// Time between two comparisons of compactions. `None` disables them.
    pub compact_hash_check_interval: Option<Duration>,
    /// Time between two scrubs. `None` disables them, and the comparison of digests.
    pub scrub_interval: Option<Duration>,
    /// Free bytes in the store above which it is defragmented at the start. 0 disables that.
    pub bootstrap_defrag_bytes: u64,
    /// Settings of auth.
    pub auth: crate::auth::Settings,
    /// Settings of the audit log.
    pub audit: kvd_telemetry::audit::Settings,
    /// Limits above which the disk under the write-ahead log counts as stalled.
    pub wal_stall: StallLimits,
    /// The disk under the write-ahead log. Tests use one that fails.
    pub wal_disk: Arc<dyn Disk>,
    /// Size of a file of the write-ahead log in bytes.
    pub wal_segment_bytes: u64,
    /// Shows the keys of the v2 tree in ranges and watches of the v3 API.
    pub v2_keys_visible: bool,
    /// Opens connections to other members.
    pub dialer: Arc<dyn Dialer>,
    /// Settings of the store.
    pub store: kvd_mvcc::Options,
    /// The version of kvd, for logs and metrics.
    pub version: &'static str,
}

impl Config {
    /// Returns the quota in bytes. A negative number means no quota.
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

    /// Returns the bytes of memory that the index may take.
    pub fn index_bytes_max(&self) -> u64 {
        self.memory_limit - limits::MEMORY_WITHOUT_INDEX.min(self.memory_limit / 2)
    }

    /// Returns the shortest TTL of a lease in seconds: one and a half election timeouts, rounded
    /// up. Source: etcd `server/etcdserver/server.go`, `minTTL`.
    pub fn lease_ttl_min_seconds(&self) -> i64 {
        let heartbeat = self.heartbeat_interval.as_millis().max(1);
        let election_ticks = self.election_timeout.as_millis() / heartbeat;
        let millis = 3 * election_ticks / 2 * heartbeat;
        i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
    }

    /// Returns the largest message of a client. etcd leaves the same room around a request.
    pub fn message_bytes_max(&self) -> usize {
        self.request_bytes_max + limits::REQUEST_OVERHEAD_BYTES
    }

    /// Returns the directory of the write-ahead log.
    pub fn wal_path(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.member_dir().join("wal"))
    }

    /// Returns the directory of everything except a separate write-ahead log.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }
}
