//! Autopilot's status: the JSON of `GET /v1/autopilot`.
//!
//! IDs are texts in hexadecimal, because JavaScript's numbers cannot hold 64 bits. Durations are in
//! milliseconds of a monotonic clock. Fields are only added, never removed or changed.

use serde::{Deserialize, Serialize};

/// The progress of a process on its way to membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// It has no data, and looks for a cluster or for enough others to begin one.
    #[default]
    Waiting,
    /// It has no data, and asks to be added to the existing cluster.
    Joining,
    /// It cannot continue by itself. `reason` has the cause.
    Refused,
    /// It is a member of a cluster.
    Member,
}

/// The whole status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// True if this member is in auto mode (`--initial-cluster-state auto`). The health below is
    /// reported in any case.
    pub enabled: bool,
    /// True if auth is enabled in the cluster. Callers without a login then get only `healthy`.
    pub auth_enabled: bool,
    /// The name of the reporting member.
    pub name: String,
    /// Its progress.
    pub phase: Phase,
    /// The reason why it waits or refuses. Empty if all is well.
    pub reason: String,
    /// The processes that answered at the discovered addresses, until it is a member.
    pub seen: Vec<Seen>,
    /// The cluster's ID. Empty before there is a cluster.
    pub cluster_id: String,
    /// This member's ID.
    pub member_id: String,
    /// The leader's ID. Empty if there is no leader.
    pub leader: String,
    /// True if health, lag and plans are the leader's view. If no leader answers, this member
    /// reports only its own view.
    pub from_leader: bool,
    /// True if there is a quorum and every member is healthy.
    pub healthy: bool,
    /// Number of voters that may fail before writes stop.
    pub failure_tolerance: u64,
    /// Number of voters.
    pub voters: u64,
    /// The wanted number of members, if known.
    pub desired_replicas: Option<u32>,
    /// The source of that number: `statefulset kvd/etcd`, `file /etc/kvd/replicas`, or empty.
    pub desired_source: String,
    /// The reason why the source cannot be read. `desired_replicas` is then the last known number.
    pub desired_error: String,
    /// The leader's next action, if any.
    pub next: Option<Next>,
    /// Changes that the leader does not make, with the reason.
    pub held: Vec<Held>,
    /// The members.
    pub members: Vec<MemberStatus>,
    /// The latest actions, newest first.
    pub actions: Vec<Done>,
}

/// An action that is about to happen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Next {
    /// `promote`, `leave`, `cleanup`, `abandoned`, `replace` or `join`.
    pub action: String,
    /// The member's name, or its peer URL before it has a name.
    pub member: String,
    /// The reason.
    pub reason: String,
}

/// A change that must wait.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Held {
    /// The member's name or peer URL.
    pub member: String,
    /// The reason.
    pub reason: String,
}

/// A past action.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Done {
    /// The same names as in [`Next::action`].
    pub action: String,
    /// The member's name or peer URL.
    pub member: String,
    /// The reason.
    pub reason: String,
    /// The error, or empty if it succeeded.
    pub error: String,
    /// Time since the action.
    pub age_ms: u64,
}

/// One member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    /// Its ID.
    pub id: String,
    /// Its name. Empty until it has been started.
    pub name: String,
    /// Its URLs for peers.
    pub peer_urls: Vec<String>,
    /// Its URLs for clients.
    pub client_urls: Vec<String>,
    /// `leader`, `voter`, `learner`, or `joining` for a voter that has not caught up.
    pub role: String,
    /// True if it was started, answers, and lacks few entries.
    pub healthy: bool,
    /// Time since the leader last heard from it, or `None` if it never has.
    pub last_contact_ms: Option<u64>,
    /// Entries of the leader's log that it lacks, or `None` if that is unknown.
    pub lag: Option<u64>,
    /// Time for which it has been healthy.
    pub stable_ms: u64,
    /// True if it is one of the wanted members. `None` if the wanted number is unknown.
    pub desired: Option<bool>,
}

/// A process that was found at a discovered address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Seen {
    /// The address, or the name of a file that cannot be read.
    pub address: String,
    /// The name in its response. Empty if it did not answer.
    pub name: String,
    /// The result: `empty`, `promised`, `started`, `stranger`, or the reason why there is no
    /// answer.
    pub state: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_reads_back_and_missing_fields_have_defaults() {
        let status = Status {
            enabled: true,
            phase: Phase::Joining,
            members: vec![MemberStatus {
                role: "leader".to_owned(),
                lag: Some(7),
                ..MemberStatus::default()
            }],
            ..Status::default()
        };
        let text = serde_json::to_string(&status).expect("JSON");
        assert!(text.contains(r#""phase":"joining""#), "{text}");
        assert_eq!(serde_json::from_str::<Status>(&text).expect("a status"), status);
        let least: Status = serde_json::from_str(r#"{"later":1}"#).expect("a status");
        assert_eq!(least, Status::default());
    }
}
