//! Forwards membership changes to the leader over the peer port, using `Members` in `proto/peer.proto`.

use kvd_api::error::WireError;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::member_change_request::Change as Message;
use kvd_api::pb::kvdpeerpb::members_client::MembersClient;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::Change;
use kvd_raft::Node;
use kvd_state::error::{Error, Result};

use super::leader::CommittedChange;

/// Asks `leader` to make a change.
///
/// Fails with the leader's error, with [`WireError::NotLeader`] if nothing was changed and a retry may
/// succeed, or with [`WireError::TimeoutDueToConnectionLost`] if the response was lost.
pub(super) async fn ask(node: &Node, leader: MemberId, change: &Change) -> Result<CommittedChange> {
    let Some(peer) = node.peer(leader) else {
        return Err(WireError::NotLeader.into());
    };
    let mut client = MembersClient::new(peer);
    let request = pb::MemberChangeRequest { change: Some(to_message(change)) };
    match client.change(request).await {
        Ok(reply) => {
            let reply = reply.into_inner();
            Ok(CommittedChange { index: LogIndex(reply.index), members: reply.members })
        }
        Err(status) if kvd_raft::was_not_sent(&status) => Err(WireError::NotLeader.into()),
        Err(status) => Err(match WireError::of(&status) {
            Some(error) => error.into(),
            None if std::error::Error::source(&status).is_some() => {
                tracing::warn!(error = %status, "lost the leader's response to a membership change");
                WireError::TimeoutDueToConnectionLost.into()
            }
            None => Error::Peer(Box::new(status)),
        }),
    }
}

fn to_message(change: &Change) -> Message {
    match change.clone() {
        Change::Add(member) => Message::Add(pb::MemberAdd {
            id: member.id.0,
            peer_urls: member.peer_urls,
            learner: !member.voter,
        }),
        Change::Promote(id) => Message::Promote(id.0),
        Change::Remove(id) => Message::Remove(id.0),
        Change::Update { id, peer_urls } => {
            Message::Update(pb::MemberUpdate { id: id.0, peer_urls })
        }
    }
}

pub fn from_message(message: Message) -> Change {
    match message {
        Message::Add(add) => Change::Add(kvd_raft::Member {
            id: MemberId(add.id),
            name: String::new(),
            peer_urls: add.peer_urls,
            voter: !add.learner,
        }),
        Message::Promote(id) => Change::Promote(MemberId(id)),
        Message::Remove(id) => Change::Remove(MemberId(id)),
        Message::Update(pb::MemberUpdate { id, peer_urls }) => {
            Change::Update { id: MemberId(id), peer_urls }
        }
    }
}
