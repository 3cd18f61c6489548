//! A member's view of itself and its cluster.

use kvd_base::ids::{LogIndex, MemberId, Term};

/// A member's view of itself and its cluster, published when leadership changes and as entries are applied.
///
/// On the watch channel, `last_index`, `commit_index`, `snapshot_index` and `purged_index` may lag
/// a little. [`Node::current_status`](crate::Node::current_status) returns them up to date.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// The highest term seen.
    pub term: Term,
    /// The leader of this term, if known.
    pub leader: Option<MemberId>,
    pub role: Role,
    /// The last entry in the log, durable or not.
    pub last_index: LogIndex,
    /// The last entry known to be stored on a quorum.
    pub commit_index: LogIndex,
    /// The last entry given to the state machine.
    pub applied_index: LogIndex,
    /// The position of the last snapshot: entries up to it may be purged.
    pub snapshot_index: LogIndex,
    /// The last entry that is no longer in the log.
    pub purged_index: LogIndex,
    /// The voting members, in ascending order.
    pub voters: Vec<MemberId>,
    /// The non-voting members, in ascending order.
    pub learners: Vec<MemberId>,
    /// True if this member was removed from the cluster. It never becomes a member again.
    pub removed: bool,
    /// Set if a peer has proved that this member lost a vote or log entries that it once had on disk, for
    /// example because the disk was replaced by an older copy. The text says what is missing. The member's
    /// votes and acknowledgements must no longer count.
    pub outdated: Option<String>,
    /// Set while the log may have lost acknowledged entries. The text says which entries, and what the member
    /// is waiting for. Meanwhile the member does not campaign, and votes only for candidates that are sure to
    /// have those entries.
    pub doubt: Option<String>,
    /// Descriptions of the damage that was found and repaired at startup in the log and the vote files. This
    /// includes an incomplete last write after a crash.
    pub log_findings: Vec<String>,
    /// Says whether the Raft log or the store is damaged, if corrupt data is what stopped the node.
    pub damage: Option<Damage>,
    /// True until the node stops.
    pub running: bool,
    /// The fault that stopped the node, if any.
    pub fault: Option<String>,
}

impl Status {
    /// Returns true unless the log may lack entries that this member has acknowledged.
    pub(crate) fn has_whole_log(&self) -> bool {
        self.doubt.is_none() && self.outdated.is_none()
    }

    /// Marks the node as stopped by `fault`. An earlier fault is not overwritten.
    pub(crate) fn fail(&mut self, fault: String) {
        self.fault.get_or_insert(fault);
        self.running = false;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// A file of the log. The next start repairs it.
    Log,
    /// The state machine has applied an entry that conflicts with the leader's log. The cluster has lost
    /// committed writes, and this store may be their only copy.
    Store,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    Leader,
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    Candidate,
    /// Follows without a vote.
    Learner,
}
