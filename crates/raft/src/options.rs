//! The settings of a node. `openraft.md` beside this crate's sources lists openraft's settings,
//! with reasons.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use kvd_base::disk_calls::DiskWatch;
use kvd_base::ids::MemberId;

use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::events::Events;
use crate::incarnation::CurrentIncarnation;
use crate::membership::Member;
use crate::transport::Dialer;
use crate::wal::StallLimits;

#[derive(Clone)]
pub struct Options {
    /// IDs are never reused, even after a member is removed.
    pub member_id: MemberId,
    /// Requests that carry a different cluster ID are refused.
    pub cluster_id: u64,
    /// A hash of the data that this member was restored from. Peers with a different hash are refused,
    /// because they began with different data.
    pub origin: Option<u64>,
    /// Peers whose data has [another incarnation](crate::incarnation) are refused.
    pub incarnation: CurrentIncarnation,
    pub wal_dir: PathBuf,
    /// Path of a file that holds a second copy of the Raft vote, which survives the loss of `wal_dir`. It
    /// must be outside `wal_dir`, in an existing directory.
    pub vote_copy: PathBuf,
    /// True if an earlier start created the log. An empty `wal_dir` then means that the log was lost.
    pub has_begun: bool,
    /// The peers to ask for the membership if this member has lost its own record of it. The list may be
    /// outdated.
    pub known_peers: Vec<Member>,
    /// A directory on the state machine's disk, where free space is measured. Partial snapshots that older
    /// versions left there are deleted at startup.
    pub snapshot_dir: PathBuf,
    /// Returns the free bytes on the disk that holds a directory, or `None` if they cannot be measured.
    pub free_bytes: fn(&Path) -> Option<u64>,
    pub heartbeat: Duration,
    /// Election timeout. A follower that hears nothing from the leader for this long, or up to
    /// twice as long, starts an election.
    pub election: Duration,
    /// Makes a member check that it could win before it starts an election, so that it does not depose the
    /// leader when it returns from a partition.
    pub pre_vote: bool,
    /// Number of applied entries between two snapshots, and thus between two purges of the log.
    pub snapshot_count: u64,
    /// Number of applied entries that the log keeps for lagging followers.
    pub catchup_entries: u64,
    /// Size of one log file, in bytes.
    pub segment_bytes: u64,
    /// If the log has more files than this, the older half is purged, however few entries they contain.
    pub segments_max: usize,
    /// Maximum number of commands in one entry.
    pub batch_commands_max: usize,
    /// Maximum size of an entry in bytes, unless a single command is larger.
    pub batch_bytes_max: usize,
    /// Maximum number of this member's entries that are proposed but not applied.
    pub inflight_max: usize,
    /// Maximum number of proposals that wait to be put into an entry.
    pub queue_max: usize,
    /// Called with the request IDs of proposals that failed.
    pub on_failed: OnFailed,
    /// Asked just before a proposal is appended or sent to the leader, also when that is repeated.
    pub is_abandoned: IsAbandoned,
    /// The last index that the application has made durable. The log is never purged beyond it. Set by the
    /// application.
    pub purgeable_index: Arc<AtomicU64>,
    /// True while the disk is nearly full. The log then purges applied entries as early as possible. Set by
    /// the application.
    pub space_is_tight: Arc<AtomicBool>,
    /// True while further growth of the log would soon stop writes. No entries are then kept for members that
    /// are far behind. Set by the application.
    pub space_is_short: Arc<AtomicBool>,
    /// Tracks the pending writes and syncs of the log and the state machine, to detect a hung disk.
    pub disk_watch: DiskWatch,
    /// If set, discards the old membership and makes this member the only one. The URLs given here are used
    /// only if the old membership does not contain the member.
    pub force_new_cluster: Option<Member>,
    /// True if this member was restored from a backup, or has ever forced a new cluster. Members of its old
    /// cluster may then know of data that it has dropped on purpose.
    pub was_recovered: bool,
    /// Returns true for members that were removed from the cluster. Their requests are refused, and
    /// the refusal tells them that they were removed.
    pub is_removed: MemberPredicate,
    /// Returns true if the state machine lists both this member and the given one, and records that the given
    /// one has started. If that member's log is empty, it has lost its disk and is told to stop. A member
    /// must therefore call [`Node::sync_log`](crate::Node::sync_log) before it records its start.
    pub has_started: MemberPredicate,
    /// Returns the cluster's protocol level: the version of kvd's internal protocol that all members must
    /// support. Members that do not support it are refused, and get no data.
    pub protocol_level: ProtocolLevel,
    /// Thresholds above which the log's disk is considered stalled. This member then hands over leadership,
    /// and lets the other members campaign first.
    pub stall: StallLimits,
    /// Receives events for metrics.
    pub events: Arc<dyn Events>,
    /// The file system that holds the log. Tests substitute a simulated one.
    pub disk: Arc<dyn Disk>,
    pub dialer: Arc<dyn Dialer>,
}

/// Receives the request IDs of proposals that failed, and the reason. Must not block. An ID may be
/// reported although its command was applied before, or will be.
pub type OnFailed = Arc<dyn Fn(&[u64], ProposeFailure) + Send + Sync>;

/// Returns true if nobody wants the proposal with this request ID at this time. It then fails with
/// [`ProposeFailure::Dropped`]. Must not block.
pub type IsAbandoned = Arc<dyn Fn(u64, tokio::time::Instant) -> bool + Send + Sync>;

/// Asks the state machine a question about a member. Must not block.
pub type MemberPredicate = Arc<dyn Fn(MemberId) -> bool + Send + Sync>;

/// Returns the version of kvd's internal protocol that all members must support. Must not block.
pub type ProtocolLevel = Arc<dyn Fn() -> u32 + Send + Sync>;

/// Why a proposal will not get its result through the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposeFailure {
    /// There was no leader, so the proposal was not appended. The node itself never reports this: a
    /// proposal without a leader waits until its deadline.
    NoLeader,
    /// The leader was deposed, and this member cannot tell what became of the proposal. It may or may not be
    /// applied.
    LeaderChanged,
    /// The connection to the leader broke before the response arrived. The proposal may or may not be
    /// applied.
    ConnectionLost,
    /// The node has stopped. The proposal may or may not be applied.
    Stopped,
    /// The proposal was not appended and will not be applied.
    Dropped,
}

impl Options {
    /// Fails with [`Error::Unusable`] if an option has a value that cannot work.
    pub(crate) fn validate(&self) -> Result<()> {
        if self.member_id == MemberId::NONE {
            return refuse("member_id", "must not be 0");
        }
        if self.heartbeat.as_millis() == 0 {
            return refuse("heartbeat", "must be at least 1 ms");
        }
        if self.election <= self.heartbeat {
            return refuse("election", "must be longer than the heartbeat");
        }
        for (name, value) in [
            ("batch_commands_max", self.batch_commands_max),
            ("batch_bytes_max", self.batch_bytes_max),
            ("inflight_max", self.inflight_max),
            ("queue_max", self.queue_max),
        ] {
            if value == 0 {
                return refuse(name, "must not be 0");
            }
        }
        if self.snapshot_count == 0 {
            return refuse("snapshot_count", "must not be 0");
        }
        Ok(())
    }
}

fn refuse(name: &str, why: &str) -> Result<()> {
    Err(Error::Unusable(format!("option {name}: {why}")))
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("member_id", &self.member_id)
            .field("cluster_id", &self.cluster_id)
            .field("wal_dir", &self.wal_dir)
            .finish_non_exhaustive()
    }
}
