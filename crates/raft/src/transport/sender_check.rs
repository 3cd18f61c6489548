//! The layer that checks the sender of every call on the peer port, by its
//! [metadata](crate::transport::identity).
//!
//! Older releases send no metadata on some calls. Those calls identify the cluster and the receiver in their
//! message instead, and their service checks that.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::Either;
use kvd_api::error::peer_removed;
use kvd_api::health::member_replace_command;
use kvd_api::refusal::PeerRefusal;
use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tower::Service;

use crate::context::NodeContext;
use crate::transport::identity::{
    Refusal, SENDER_HEADER, check_level, read_evidence, read_provenance,
};
use crate::transport::{fork, loss};

/// The member that has sent a request. [`SenderCheck`] puts it into the request's extensions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender(pub(crate) MemberId);

/// Wraps a gRPC service, and refuses requests meant for another member or cluster. It also refuses senders
/// that were removed, have [data from another history](crate::incarnation), or run a version of kvd that is
/// too old for the cluster.
#[derive(Clone)]
pub struct SenderCheck<S> {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) service: S,
}

impl<S: NamedService> NamedService for SenderCheck<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for SenderCheck<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match check(&self.context, &mut request) {
            Ok(()) => Either::Left(self.service.call(request)),
            Err(status) => Either::Right(ready(Ok(status.into_http()))),
        }
    }
}

fn check(context: &Arc<NodeContext>, request: &mut Request<Body>) -> Result<(), Status> {
    if !request.headers().contains_key(SENDER_HEADER)
        && may_be_anonymous(context, request.uri().path())
    {
        return Ok(());
    }
    let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
    let from = context.peers.identity.check(&metadata).map_err(|it| refuse(context, &it))?;
    check_history(context, from, &metadata)?;
    fork::check_sender(context, from)?;
    check_level(&metadata, from, (context.options.protocol_level)())
        .map_err(|it| refuse(context, &it))?;
    if let Some(evidence) = read_evidence(&metadata) {
        loss::check(context, from, evidence);
    }
    *request.headers_mut() = metadata.into_headers();
    request.extensions_mut().insert(Sender(from));
    Ok(())
}

/// Refuses a sender that was removed, or that a recovery separates from this member. [`crate::incarnation`]
/// explains the order.
fn check_history(
    context: &NodeContext,
    from: MemberId,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    let ours = context.peers.identity.provenance();
    let theirs = read_provenance(metadata);
    if ours.has_other_restore(&theirs) {
        return Err(refuse(context, &Refusal::OtherOrigin { from }));
    }
    if (context.options.is_removed)(from) {
        return Err(peer_removed());
    }
    // Needed for 0.11.0, which sends no incarnation.
    let is_stranger = ours.is_recovered() && theirs.incarnation.is_none() && !knows(context, from);
    if is_stranger || ours.differs_from(&theirs) {
        return Err(refuse(context, &Refusal::OtherOrigin { from }));
    }
    Ok(())
}

/// Returns true if the log lists the member `id`. The store still lists it during its removal, and
/// `known_peers` after the loss of both.
fn knows(context: &NodeContext, id: MemberId) -> bool {
    context.peer(id).is_some()
        || (context.options.has_started)(id)
        || context.options.known_peers.iter().any(|peer| peer.id == id)
}

fn may_be_anonymous(context: &NodeContext, path: &str) -> bool {
    match path.strip_prefix("/kvdpeerpb.").unwrap_or_default() {
        "Lessor/Renew" | "Lessor/TimeToLive" | "Lessor/Note" | "Lessor/Recall" => true,
        // Do not give an unidentified sender this member's data hash while any peer refuses this member. The
        // sender may have been restored from different data, and comparing hashes would wrongly mark it as
        // corrupt.
        "Integrity/HashKv" | "Integrity/Digest" => !context.peers.any_refuses(),
        // A member that has lost its store may not know the receiver's ID, so it cannot send the usual
        // headers. The handlers of these two calls check its identity in the request body instead.
        "Integrity/FetchStore" | "Records/Fetch" => true,
        _ => false,
    }
}

fn refuse(context: &NodeContext, refusal: &Refusal) -> Status {
    let text = refusal.to_string();
    if context.refusals.allows(&text) {
        let is_about_ids =
            matches!(refusal, Refusal::OtherCluster { .. } | Refusal::OtherMember { .. });
        let advice = is_about_ids.then_some("check --initial-cluster and --initial-cluster-token");
        tracing::warn!(refusal = text, advice, "refused a peer");
    }
    if let Refusal::OtherOrigin { from } = refusal {
        advise_on_refusal(context, *from, PeerRefusal::OtherOrigin);
    }
    refusal.to_status()
}

/// Logs what the operator should do if `refusal` shows that only one of this member and `peer` was restored,
/// or that they were recovered differently. A restore with a new token changes the cluster ID, and any other
/// recovery only the incarnation. Both sides see the same refusal, so the advice depends on whether this
/// member has a leader.
pub(crate) fn advise_on_refusal(context: &NodeContext, peer: MemberId, refusal: PeerRefusal) {
    let (cause, first_step) = match refusal {
        PeerRefusal::OtherOrigin => ("began with different data", ""),
        PeerRefusal::OtherCluster => (
            "have different cluster IDs",
            "check that the peer's URL does not lead to an unrelated cluster. Otherwise, ",
        ),
        PeerRefusal::OtherMember | PeerRefusal::BelowLevel | PeerRefusal::Removed => return,
    };
    let has_leader = context.status.borrow().leader.is_some();
    let is_stranger = refusal == PeerRefusal::OtherOrigin && context.peer(peer).is_none();
    if !context.refusals.allows(&format!("{cause}, leader: {has_leader}, stranger: {is_stranger}"))
    {
        return;
    }
    let advice = if is_stranger {
        "as far as this member knows, the peer is not a member of this member's cluster. If it was added \
         while this member was away, replace neither: upgrade the peer, or move the leadership away from \
         it. If it is left from before a restore or --force-new-cluster, stop it, and move its data \
         aside before you add it again. Keep that data, because it may hold writes that this cluster lacks"
            .to_owned()
    } else if has_leader {
        format!(
            "{first_step}this member's cluster is serving, so replace the peer with `kvctl member replace \
             {peer:x}`. Keep the peer's data directory, because it may hold writes that this cluster lacks"
        )
    } else {
        // After a restore with a new token, the others know this member only by its name.
        let own_id = context.options.member_id;
        let name = if refusal == PeerRefusal::OtherCluster { own_name(context) } else { None };
        format!(
            "{first_step}do nothing to this member if it becomes ready. If it does not, and \
             if the others are still serving, replace this member: point kvctl at one of them, and run \
             {}. Keep its data directory, because it may hold writes that they \
             lack. If no member is serving, start any stopped members. In that case, or if the others do \
             not list this member, see docs/runbooks.md#members-refuse-each-other",
            member_replace_command(&name.unwrap_or_default(), own_id.0)
        )
    };
    tracing::warn!(
        peer = format!("{peer:x}"),
        advice,
        "this member and a peer {cause}, so they refuse each other"
    );
}

fn own_name(context: &NodeContext) -> Option<String> {
    let receiver = context.raft().server_metrics();
    let metrics = receiver.borrow_watched();
    let node = metrics.membership_config.membership().get_node(&context.options.member_id)?;
    Some(node.name.clone())
}
