//! Handles the proposals and read index requests that followers forward to this leader.

use std::sync::Arc;

use kvd_api::error::{malformed_peer_message, peer_removed, peer_unavailable};
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::ProposeOutcome::{ProposeCommitted, ProposeLost, ProposeRefused};
use kvd_api::pb::kvdpeerpb::forward_reply::Reply;
use kvd_api::pb::kvdpeerpb::forward_request::Request;
use kvd_base::ids::MemberId;
use openraft::errors::ClientWriteError;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

use crate::adapter::type_config::Callback;
use crate::context::NodeContext;
use crate::proposal::commands::Commands;
use crate::read::leadership::Witness;
use crate::read::read_index::confirm_for_peer;
use crate::transport::codec::Malformed;

/// Handles one request on the forwarding stream from the member `from`. An error closes the stream.
pub(crate) async fn handle(
    context: Arc<NodeContext>,
    from: MemberId,
    pb::ForwardRequest { sequence, request }: pb::ForwardRequest,
) -> Result<pb::ForwardReply, Status> {
    if (context.options.is_removed)(from) {
        return Err(peer_removed());
    }
    let reply = match request {
        Some(Request::Propose(request)) => Reply::Propose(propose(&context, from, request).await?),
        Some(Request::ReadIndex(request)) => {
            Reply::ReadIndex(read_index(&context, from, request).await)
        }
        None => return Err(malformed_peer_message(Malformed("request").to_string())),
    };
    Ok(pb::ForwardReply { sequence, reply: Some(reply) })
}

/// Appends a batch from the member `from` as one entry, and responds once a quorum has stored it.
pub(crate) async fn propose(
    context: &NodeContext,
    from: MemberId,
    request: pb::ProposeRequest,
) -> Result<pb::ProposeReply, Status> {
    let (framed, term) = match request.term {
        0 => (request.commands, None),
        term => (request.commands_in_term, Some(term)),
    };
    let commands = Commands::decode(framed)
        .ok_or_else(|| malformed_peer_message(Malformed("commands").to_string()))?;
    let outcome = if context.log.has_room() {
        commit(context, from, commands, term).await?
    } else {
        ProposeRefused
    };
    Ok(pb::ProposeReply { outcome: outcome.into(), leader: leader(context) })
}

async fn commit(
    context: &NodeContext,
    from: MemberId,
    commands: Commands,
    term: Option<u64>,
) -> Result<pb::ProposeOutcome, Status> {
    let follower = context.peer(from);
    let (sender, outcome) = oneshot::channel();
    let on_complete = Arc::new(Mutex::new(Some(sender)));
    let on_commit = Arc::clone(&on_complete);
    let callback = Callback::on_complete(move |result| {
        let outcome = match result {
            Ok(_) => ProposeCommitted,
            Err(ClientWriteError::ForwardToLeader(_)) => ProposeRefused,
            Err(_) => ProposeLost,
        };
        send_once(&on_complete, outcome);
    })
    .with_on_commit(move || {
        if let Some(follower) = &follower {
            follower.notice_wanted.set();
        }
        send_once(&on_commit, ProposeCommitted);
    });
    let mut write = context.raft().write(commands).responder(callback);
    if let Some(term) = term {
        write = write.with_leader(term);
    }
    write.await.map_err(|error| peer_unavailable(error.to_string()))?;
    // If openraft stops while the entry is in flight, it drops the callback without calling it.
    Ok(outcome.await.unwrap_or(ProposeLost))
}

fn send_once<T>(sender: &Mutex<Option<oneshot::Sender<T>>>, outcome: T) {
    if let Some(sender) = sender.lock().take() {
        // The caller may have stopped waiting.
        let _ = sender.send(outcome);
    }
}

/// Returns a read index for the member `from`, if this member can confirm that it is the leader.
pub(crate) async fn read_index(
    context: &Arc<NodeContext>,
    from: MemberId,
    request: pb::ReadIndexRequest,
) -> pb::ReadIndexReply {
    let witness = Witness { id: from, voted_term: request.voted_term };
    let index = confirm_for_peer(context, witness).await;
    if let Some(follower) = context.peer(from) {
        follower.notice_wanted.set();
    }
    pb::ReadIndexReply {
        ok: index.is_some(),
        index: index.unwrap_or_default(),
        leader: leader(context),
    }
}

fn leader(context: &NodeContext) -> u64 {
    context.status.borrow().leader.unwrap_or(MemberId::NONE).0
}
