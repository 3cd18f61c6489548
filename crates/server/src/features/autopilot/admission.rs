//! Handles the requests of members with an empty disk: describes this cluster to them, and adds them to it.

use kvd_autopilot::bootstrap::{JoinReply, JoinRequest, KnownMember, PeerIdentity, Started};
use kvd_autopilot::plan::{self, Admission, Applicant, Kind};
use kvd_member::cluster::members;
use kvd_raft::Change;
use kvd_state::apply;
use kvd_state::datadir::identity;
use parking_lot::Mutex;

use super::Autopilot;
use super::view::view;
use crate::error::Result;

/// Describes this member and its cluster to a peer that is deciding whether to found or join a cluster.
pub fn identity(autopilot: &Autopilot) -> PeerIdentity {
    let member = &autopilot.member;
    let settings = autopilot.settings();
    let config = &member.config;
    let mut peer_urls = config.peer_urls.clone();
    peer_urls.sort();
    let members = apply::members(&member.store).unwrap_or_else(|error| {
        tracing::error!(%error, "the member list cannot be read from the store");
        Vec::new()
    });
    let leader = match member.raft.leader() {
        None => String::new(),
        Some(id) => format!("{id:x}"),
    };
    PeerIdentity {
        token: settings.token.clone(),
        name: config.name.clone(),
        peer_urls,
        nonce: settings.nonce.clone(),
        promise: settings.promise.clone(),
        started: Some(Started {
            cluster_id: format!("{:x}", member.cluster_id),
            member_id: format!("{:x}", member.member_id),
            leader,
            auth_enabled: member.auth.is_enabled(),
            members: members
                .into_iter()
                .map(|member| KnownMember {
                    id: format!("{:x}", member.id),
                    name: member.name,
                    peer_urls: member.peer_ur_ls,
                })
                .collect(),
        }),
    }
}

/// Adds the requesting member as a learner, if this member is the leader and autopilot's rules admit it.
pub async fn join(autopilot: &Autopilot, request: &JoinRequest) -> JoinReply {
    let member = &autopilot.member;
    if let Some(reply) = refused(autopilot, request) {
        return reply;
    }
    let who = Applicant {
        id: identity::member_id(
            &request.peer_urls,
            &format!("{}#{}", request.token, request.nonce),
        ),
        name: request.name.clone(),
        peer_urls: request.peer_urls.clone(),
    };
    if apply::is_removed(&member.store, who.id) {
        return JoinReply::Renew;
    }
    // A replacement takes two changes: the first removes the old member, and the second adds the new one.
    for _ in 0..2 {
        match step(autopilot, &who).await {
            Ok(Some(reply)) => return reply,
            Ok(None) => {}
            Err(error) => {
                return JoinReply::Wait {
                    reason: format!("the leader cannot change the membership now: {error}"),
                };
            }
        }
    }
    JoinReply::Wait {
        reason: "the cluster's membership has just changed, so the join must be retried".to_owned(),
    }
}

fn refused(autopilot: &Autopilot, request: &JoinRequest) -> Option<JoinReply> {
    let member = &autopilot.member;
    let settings = autopilot.settings();
    if !settings.enabled {
        return refuse(
            "the leader does not run with --initial-cluster-state auto: add this member with \
             `kvctl member add`, or start all members in auto mode"
                .to_owned(),
        );
    }
    let cluster_id = format!("{:x}", member.cluster_id);
    if request.token != settings.token || request.cluster_id != cluster_id {
        return refuse(format!(
            "the request is for cluster {} with token {:?}, but this is cluster {cluster_id} with {:?}",
            request.cluster_id, request.token, settings.token
        ));
    }
    if request.name.is_empty() || request.nonce.is_empty() || request.peer_urls.is_empty() {
        return refuse(
            "the join request lacks a member name, a disk ID (nonce) or a peer URL".to_owned(),
        );
    }
    let level = apply::protocol_level(&member.store);
    if request.protocol_level < level {
        return refuse(format!(
            "the cluster uses protocol level {level}, but this version of kvd supports level {}: update it",
            request.protocol_level
        ));
    }
    if !member.raft.is_leader() {
        return Some(JoinReply::Wait { reason: "this member is no longer the leader".to_owned() });
    }
    None
}

fn refuse(reason: String) -> Option<JoinReply> {
    Some(JoinReply::Refused { reason })
}

/// Decides whether the member `who` may join, and makes at most one membership change. Returns `None` if it
/// removed the member that `who` replaces, so that the caller must call again to add `who`.
async fn step(autopilot: &Autopilot, who: &Applicant) -> Result<Option<JoinReply>> {
    let member = &autopilot.member;
    let decided = Mutex::new(None);
    let pick = || {
        let view = view(autopilot, &member.status()).ok()?;
        let policy = &autopilot.settings().policy;
        let admission = plan::admit(&view, policy, who, member.config.learners_max);
        let change = match &admission {
            Admission::Add => Some(Change::Add(kvd_raft::Member {
                id: who.id,
                name: String::new(),
                peer_urls: who.peer_urls.clone(),
                voter: false,
            })),
            Admission::Replace(action) => Some(Change::Remove(action.id)),
            Admission::Known | Admission::Wait(_) | Admission::Refuse(_) => None,
        };
        let named = view.members.into_iter().find(|member| member.id == who.id);
        *decided.lock() = Some((admission, named.is_some_and(|member| !member.name.is_empty())));
        change
    };
    let done = members::as_leader_if(member, &pick).await;
    let decided = decided.into_inner();
    let admitted = || JoinReply::Member {
        cluster_id: format!("{:x}", member.cluster_id),
        member_id: format!("{:x}", who.id),
    };
    let error = done.as_ref().err().map_or_else(String::new, ToString::to_string);
    match decided {
        None => done.map(|_| {
            Some(JoinReply::Wait {
                reason: "the member list cannot be read from the store".to_owned(),
            })
        }),
        // A member with this ID has started before, so the joining member has lost its data and needs a new
        // ID.
        Some((Admission::Known, true)) => Ok(Some(JoinReply::Renew)),
        Some((Admission::Known, false)) => Ok(Some(admitted())),
        Some((Admission::Wait(reason), _)) => Ok(Some(JoinReply::Wait { reason })),
        Some((Admission::Refuse(reason), _)) => Ok(Some(JoinReply::Refused { reason })),
        Some((Admission::Add, _)) => {
            let why = "it has an empty disk and asked to join";
            autopilot.record_action(&member.metrics, Kind::Join, &who.name, why, &error);
            done.map(|_| Some(admitted()))
        }
        Some((Admission::Replace(action), _)) => {
            autopilot.record_action(&member.metrics, Kind::Replace, &who.name, &action.why, &error);
            done.map(|_| None)
        }
    }
}
