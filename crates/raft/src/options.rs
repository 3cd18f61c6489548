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
use crate::membership::Member;
use crate::transport::Dialer;
use crate::wal::StallLimits;

/// Settings for [`Node::start`](crate::Node::start).
#[derive(Clone)]
pub struct Options {
    /// This member's ID, never reused.
    pub member_id: MemberId,
    /// The cluster's ID. Traffic of other clusters is refused.
    pub cluster_id: u64,
    /// The hash of the state that this member was restored from. Peers with another one are refused.
    pub origin: Option<u64>,
    /// Folder of the write-ahead log.
    pub wal_dir: PathBuf,
    /// The second copy of the vote: a file outside of `wal_dir`, in a folder that exists.
    pub vote_copy: PathBuf,
    /// True if an earlier start has created the log. An empty folder then means that it is lost.
    pub has_begun: bool,
    /// Members to ask for the membership if this one has lost it. The list may be outdated.
    pub known_peers: Vec<Member>,
    /// A folder on the disk of the state machine. The start removes the snapshots of older versions from it.
    pub snapshot_dir: PathBuf,
    /// Returns the free bytes on the disk of a folder, or `None` if it cannot be measured.
    pub free_bytes: fn(&Path) -> Option<u64>,
    /// Interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Election timeout. A follower that hears nothing from the leader for this long, or up to
    /// twice as long, starts an election.
    pub election: Duration,
    /// Makes a member ask if it could win before it starts an election. A member that returns from
    /// a partition then does not depose the leader.
    pub pre_vote: bool,
    /// Entries between two snapshots. The log is purged as often.
    pub snapshot_count: u64,
    /// Applied entries kept in the log for followers that lag.
    pub catchup_entries: u64,
    /// Size of one log file.
    pub segment_bytes: u64,
    /// Number of log files above which the older half is purged, however few entries they have.
    pub segments_max: usize,
    /// Maximum number of commands in one entry.
    pub batch_commands_max: usize,
    /// Maximum size of an entry, unless a single command is larger.
    pub batch_bytes_max: usize,
    /// Maximum number of this member's entries that are proposed but not applied.
    pub inflight_max: usize,
    /// Maximum number of proposals that wait to be put into an entry.
    pub queue_max: usize,
    /// Receives the proposals that failed.
    pub on_failed: OnFailed,
    /// Last index that the application has made durable. The log is never purged above it. The
    /// application writes it.
    pub purgeable_index: Arc<AtomicU64>,
    /// True while the disk is getting full. The log then keeps only entries that it needs. The
    /// application writes it.
    pub space_is_tight: Arc<AtomicBool>,
    /// True while a longer log would soon stop writes. No entries are then kept for members that are far
    /// behind. The application writes it.
    pub space_is_short: Arc<AtomicBool>,
    /// The pending writes and syncs of the log and the state machine.
    pub disk_watch: DiskWatch,
    /// Makes a cluster of this member alone out of an old cluster's data. Its URLs are used if the
    /// data does not contain the member.
    pub force_new_cluster: Option<Member>,
    /// Returns true for members that were removed from the cluster. Their requests are refused, and
    /// the refusal tells them that they were removed.
    pub is_removed: IsRemoved,
    /// Returns the cluster's protocol level. Members below it are refused, and get no data.
    pub protocol_level: ProtocolLevel,
    /// Limits after which the disk under the log counts as stalled. This member then hands over
    /// leadership and does not start elections.
    pub stall: StallLimits,
    /// Receives events for metrics.
    pub events: Arc<dyn Events>,
    /// The disk under the log.
    pub disk: Arc<dyn Disk>,
    /// Opens connections to peers.
    pub dialer: Arc<dyn Dialer>,
}

/// Receives the request IDs of proposals that failed, and the reason. Must not block. An ID may be
/// reported although its command was applied before, or will be.
pub type OnFailed = Arc<dyn Fn(&[u64], ProposeFailure) + Send + Sync>;

/// See [`Options::is_removed`]. Must not block.
pub type IsRemoved = Arc<dyn Fn(MemberId) -> bool + Send + Sync>;

/// See [`Options::protocol_level`]. Must not block.
pub type ProtocolLevel = Arc<dyn Fn() -> u32 + Send + Sync>;

/// The reason why this member will not soon answer a proposal by applying it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposeFailure {
    /// There was no leader, so the proposal was not appended. The node itself never reports this: a
    /// proposal without a leader waits until its deadline.
    NoLeader,
    /// Its leader was deposed, and this member cannot tell what became of it. It may or may not be applied.
    LeaderChanged,
    /// The connection to the leader broke before the answer. The proposal may or may not be
    /// applied.
    ConnectionLost,
    /// The node has stopped. The proposal may or may not be applied.
    Stopped,
    /// It was not appended and will not be applied.
    Dropped,
}

impl Options {
    /// Refuses values that cannot work.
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
