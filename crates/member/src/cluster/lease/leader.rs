//! Forwards lease renewals and time-to-live requests to the leader.

use kvd_api::pb::kvdpeerpb::{LeaseOutcome, LeaseRenewRequest, LeaseTtlRequest};
use kvd_base::ids::MemberId;
use kvd_state::leases::TimeToLive;
use tonic::{Response, Status};

use crate::replica::context::MemberContext;
use crate::replica::lease_link::{self, Client};
use crate::replica::raft_view::RaftView;

/// The result of a lease request on the member that was believed to be the leader.
pub enum LeaderReply<T> {
    NotLeader,
    Unknown,
    Known(T),
}

/// Asks the leader to renew a lease, and returns its TTL. Returns `None` if the leader cannot be reached.
pub(super) async fn renew(member: &MemberContext, id: i64) -> Option<LeaderReply<i64>> {
    let (mut client, to) = leader(member)?;
    let request = LeaseRenewRequest { address: Some(member.address(to)), id };
    let reply = answer(&member.raft, to, client.renew(request)).await?;
    Some(match reply.outcome() {
        LeaseOutcome::LeaseNotLeader => LeaderReply::NotLeader,
        LeaseOutcome::LeaseUnknown => LeaderReply::Unknown,
        LeaseOutcome::LeaseFound => LeaderReply::Known(reply.ttl),
    })
}

/// Asks the leader how much time is left of a lease. Returns [`TimeToLive::NotPrimary`] if the
/// leader cannot be reached.
pub(super) async fn time_to_live(member: &MemberContext, id: i64, keys: bool) -> TimeToLive {
    let Some((mut client, to)) = leader(member) else {
        return TimeToLive::NotPrimary;
    };
    let request = LeaseTtlRequest { address: Some(member.address(to)), id, keys };
    let Some(reply) = answer(&member.raft, to, client.time_to_live(request)).await else {
        return TimeToLive::NotPrimary;
    };
    match reply.outcome() {
        LeaseOutcome::LeaseNotLeader => TimeToLive::NotPrimary,
        LeaseOutcome::LeaseUnknown => TimeToLive::Unknown,
        LeaseOutcome::LeaseFound => {
            TimeToLive::Known { ttl: reply.ttl, granted_ttl: reply.granted_ttl, keys: reply.keys }
        }
    }
}

/// Returns a client for the leader, and its ID. Returns `None` if no leader is known or this member leads.
fn leader(member: &MemberContext) -> Option<(Client, MemberId)> {
    let to = member.raft.leader()?;
    if to == member.member_id {
        return None;
    }
    Some((lease_link::client(&member.node, to)?, to))
}

/// Waits for `reply` from the leader `to`. Returns `None` if the call fails or another member becomes leader.
async fn answer<T>(
    raft: &RaftView,
    to: MemberId,
    reply: impl Future<Output = Result<Response<T>, Status>>,
) -> Option<T> {
    let mut status = raft.subscribe();
    let deposed = status.wait_for(|status| status.leader.is_some_and(|leader| leader != to));
    tokio::select! {
        reply = reply => match reply {
            Ok(reply) => Some(reply.into_inner()),
            Err(error) => {
                tracing::debug!(%error, "the leader did not respond to a lease request");
                None
            }
        },
        _ = deposed => None,
    }
}
