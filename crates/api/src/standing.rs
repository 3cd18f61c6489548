//! The members of a cluster, each with its answer about itself.

use std::collections::HashMap;

use crate::pb::etcdserverpb::{Member, StatusResponse};
use crate::pb::kvdcommandpb::BackupState;
use crate::pb::kvdpb::Condition;

/// One member, and its answer about itself.
#[derive(Clone, Debug)]
pub struct Standing {
    /// The member's record.
    pub member: Member,
    /// The member's answer, or the reason why there is none.
    pub answer: Result<MemberStatus, String>,
}

/// The answer of a member about itself.
#[derive(Clone, Debug, Default)]
pub struct MemberStatus {
    /// The answer of `Maintenance.Status`.
    pub status: StatusResponse,
    /// The version of kvd.
    pub kvd_version: String,
    /// The part of the store that it has received, in percent, while it receives one.
    pub received_percent: Option<u32>,
    /// The state of the continuous backup that it knows, if it takes part.
    pub backup: Option<BackupState>,
    /// True if it can take part in following another cluster.
    pub can_follow: bool,
    /// The number of writes that it has passed on to that cluster.
    pub passed_on: u64,
    /// The reason why it cannot copy that cluster, although it leads.
    pub follow_trouble: String,
    /// True while it passes writes on to that cluster, or waits for an answer to one.
    pub needs_old_cluster: bool,
    /// True if it could not upload what follows that state.
    pub backup_is_stuck: bool,
    /// The highest protocol level that it supports.
    pub protocol_level: u32,
    /// Its health conditions. Older versions report none.
    pub conditions: Vec<Condition>,
    /// The revisions of the writes that it has forwarded in the last seconds.
    pub forwarded_revisions: Vec<i64>,
    /// The age of the oldest forwarded write that has no answer, in milliseconds.
    pub unanswered_ms: u64,
    /// The age of its last forwarded renewal of each lease, in milliseconds, if it was asked for them.
    pub forwarded_renewals: HashMap<i64, u64>,
    /// The largest write at the source cluster, in words, if it would refuse that. Otherwise empty.
    pub oversized_write: String,
}
