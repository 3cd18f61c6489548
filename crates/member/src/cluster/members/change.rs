//! Forwards a client's membership change to the leader.

use std::sync::Arc;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::Member;
use kvd_base::clock::unix_seconds;
use kvd_base::ids::LogIndex;
use kvd_raft::Change;
use kvd_state::apply;
use kvd_state::datadir::identity;
use kvd_state::error::{Error, Result};
use tokio::time::{Instant, sleep, timeout_at};

use super::leader::{CommittedChange, as_leader, check_quorum};
use super::rules::PROPAGATION_TIMEOUT;
use super::service;
use crate::limits;
use crate::replica::context::MemberContext;
use crate::replica::raft_view::RaftView;

/// Returns the record of a member to add. As in etcd, its ID is a hash of the URLs and the time.
pub fn added(peer_urls: Vec<String>, voter: bool) -> kvd_raft::Member {
    let seconds = unix_seconds();
    kvd_raft::Member {
        id: identity::member_id(&peer_urls, &seconds.to_string()),
        name: String::new(),
        peer_urls,
        voter,
    }
}

/// Asks the leader to make a change. Returns the new member list once this member has applied the change.
///
/// Fails if the change breaks one of etcd's rules, or with [`WireError::Timeout`] if there is no leader or
/// quorum within the request timeout. After a timeout, a lost connection or a lost leader, the change may
/// still take effect.
pub async fn change(member: &Arc<MemberContext>, change: Change) -> Result<Vec<Member>> {
    let members = apply::members(&member.store)?;
    // Only the leader knows how much of the log a learner has, so only the leader checks a promotion.
    if !matches!(change, Change::Promote(_)) {
        check_quorum(member, &members, &change)?;
    }
    let deadline = Instant::now() + member.config.request_timeout();
    match timeout_at(deadline, through_leader(member, &change)).await {
        Ok(done) => Ok(done?.members),
        Err(_) => Err(WireError::Timeout.into()),
    }
}

async fn through_leader(member: &Arc<MemberContext>, change: &Change) -> Result<CommittedChange> {
    let mut status = member.raft.subscribe();
    loop {
        let leader = match status.wait_for(|status| status.leader.is_some()).await {
            Ok(status) => status.leader.expect("the wait ends only with a leader"),
            Err(_) => return Err(WireError::ServerStopped.into()),
        };
        let outcome = if leader == member.member_id {
            as_leader(member, change).await
        } else {
            service::ask(&member.node, leader, change).await
        };
        match outcome {
            // Nothing was done, and another member leads or soon will.
            Err(Error::Wire(WireError::NotLeader)) => sleep(limits::CHANGE_PAUSE).await,
            Ok(done) if leader != member.member_id => {
                wait_until_applied(&member.raft, done.index).await;
                return Ok(done);
            }
            other => return other,
        }
    }
}

/// Waits briefly until this member has applied the membership change at `index`, so that the client's next
/// request sees the change. Returns early if this member was removed, because it never applies its removal.
async fn wait_until_applied(raft: &RaftView, index: LogIndex) {
    let mut status = raft.subscribe();
    tokio::select! {
        // If the member stops, the caller still gets the leader's response.
        applied = raft.wait_applied(index) => drop(applied),
        removed = status.wait_for(|status| status.removed) => drop(removed),
        () = sleep(PROPAGATION_TIMEOUT) => {}
    }
}
