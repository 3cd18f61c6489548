//! Makes a new voter known to a majority before it requests votes.
//!
//! The entry that adds a voter may have reached only that voter. If it then campaigned, a member could vote
//! for it and lose that vote with its log, and no other voter could tell the member whom to ask. So while its
//! addition may be uncommitted, a candidate first has a majority save that membership in their
//! [copies](super::copy). It then requests votes as usual.
//!
//! Forbidding the campaign instead would stop a cluster in which the new voter has the newest log. Older
//! versions of kvd respond without saving the membership, and count as if they had.

use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::MemberId;

use crate::adapter::type_config::StoredMembership;
use crate::election::ballot::{Ballot, VoterResponse};
use crate::limits::Purpose;
use crate::transport::client::{Peer, Peers};
use crate::transport::codec;

/// Sends `membership`, which makes this member a voter, to its other voters. Returns true as soon as a
/// majority has saved it, and false if too many do not respond.
pub(crate) async fn introduce(peers: &Peers, membership: StoredMembership) -> bool {
    let me = peers.identity.member_id;
    let membership = Arc::new(membership);
    let request = &pb::VoteRequest {
        introduction: Some(codec::position_out(None, &membership)),
        ..super::question(me)
    };
    let (ballot, outcome) = Ballot::new(Arc::clone(&membership));
    ballot.note(me, VoterResponse::Agrees);
    let is_other_voter = |id: MemberId| id != me && membership.voter_ids().any(|voter| voter == id);
    let responses: FuturesUnordered<_> = membership
        .nodes()
        .filter(|(id, _)| is_other_voter(**id))
        .map(|(id, node)| async move { (*id, send(&peers.get(*id, node), request).await) })
        .collect();
    ballot.tally(responses, outcome).await
}

async fn send(peer: &Peer, request: &pb::VoteRequest) -> VoterResponse {
    let mut client = peer.client(Purpose::Control);
    let call = client.request_vote(peer.request(request.clone()));
    // As for a vote, the receiver syncs its disk first.
    match peer.call_within(peer.limits.vote(), call).await {
        // A member that has lost its copy saves none until its doubt has ended.
        Ok(reply) if !reply.has_lost_memberships => VoterResponse::Agrees,
        _ => VoterResponse::Abstains,
    }
}
