//! A member's view of itself and its cluster.

use kvd_base::ids::{LogIndex, MemberId, Term};

/// A member's view, published on every change of leadership and after every apply.
///
/// On the watch channel, `last_index`, `commit_index`, `snapshot_index` and `purged_index` may lag
/// a little. [`Node::current_status`](crate::Node::current_status) returns them up to date.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// The highest term seen.
    pub term: Term,
    /// The leader of this term, if known.
    pub leader: Option<MemberId>,
    /// This member's role.
    pub role: Role,
    /// The last entry in the log, durable or not.
    pub last_index: LogIndex,
    /// The last entry known to be on a quorum.
    pub commit_index: LogIndex,
    /// The last entry given to the state machine.
    pub applied_index: LogIndex,
    /// The position of the last snapshot: entries up to it may be purged.
    pub snapshot_index: LogIndex,
    /// The last entry that is no longer in the log.
    pub purged_index: LogIndex,
    /// The members that vote, ascending.
    pub voters: Vec<MemberId>,
    /// The members without a vote, ascending.
    pub learners: Vec<MemberId>,
    /// True if this member was removed from the cluster. It never becomes a member again.
    pub removed: bool,
    /// Data that this member once had on disk and has lost, if a peer has noticed. Its votes and
    /// acknowledgements must not count any more.
    pub outdated: Option<String>,
    /// The entries that the log may have lost, and the members that this one waits for. While this is set,
    /// the member does not lead, and votes only for logs that have all that it may have had.
    pub doubt: Option<String>,
    /// The damage that the start has found in the log and the vote files, with a torn tail. The files are
    /// repaired.
    pub log_findings: Vec<String>,
    /// The damaged part, if damage is the reason for `fault`.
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

    /// Marks the node as stopped by a fault. The first fault stays.
    pub(crate) fn fail(&mut self, fault: String) {
        self.fault.get_or_insert(fault);
        self.running = false;
    }
}

/// A damaged part of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// A file of the log. The next start repairs it.
    Log,
    /// The state machine has applied an entry that the leader does not have. It must be replaced.
    Store,
}

/// A member's role in the current term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    /// Takes writes.
    Leader,
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    /// Tries to be elected.
    Candidate,
    /// Follows without a vote.
    Learner,
}
