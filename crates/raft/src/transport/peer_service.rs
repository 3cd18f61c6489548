//! Handles the requests of other members. The server mounts this service on its peer port.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use futures_util::stream::{BoxStream, FuturesOrdered};
use futures_util::{Stream, StreamExt, TryStreamExt};
use kvd_api::call::PeerInfo;
use kvd_api::error::{malformed_peer_message, peer_refused, peer_unavailable};
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::peer_server::{Peer, PeerServer};
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use crate::context::NodeContext;
use crate::election::failover;
use crate::log_store::{id_in, id_out};
use crate::proposal::forwarded;
use crate::snapshot::Receiver;
use crate::transport::prober;
use crate::transport::sender_check::Sender;
use crate::transport::{MESSAGE_BYTES_MAX, codec, fork};
use crate::watcher;

/// Maximum number of requests from one stream that are processed concurrently.
const UNANSWERED_MAX: usize = 256;

/// The gRPC service that other members call for replication, elections and forwarding.
pub struct PeerService {
    context: Arc<NodeContext>,
    snapshots: Arc<Receiver>,
}

impl PeerService {
    pub(crate) fn server(
        context: Arc<NodeContext>,
        snapshots: Arc<Receiver>,
    ) -> PeerServer<PeerService> {
        PeerServer::new(PeerService { context, snapshots })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

fn sender<T>(request: &Request<T>) -> Result<MemberId, Status> {
    let sender = request.extensions().get::<Sender>();
    sender.map(|it| it.0).ok_or_else(|| {
        peer_refused("internal error: the identity of the request's sender was not checked")
    })
}

/// Refuses entries and snapshots while this member has lost its stored vote. The lost vote may have been for
/// a leader in a later term than the sender's.
fn check_vote_is_known(context: &NodeContext) -> Result<(), Status> {
    if context.log.doubt().is_some_and(|doubt| doubt.has_lost_vote()) {
        Err(peer_unavailable(
            "this member has lost its stored vote, and is waiting for all voters to respond",
        ))
    } else {
        Ok(())
    }
}

/// Refuses votes, entries and snapshots once this member knows that it has lost data. It keeps running until
/// its clients have left, and must not count towards a quorum meanwhile.
fn check_is_not_outdated(context: &NodeContext) -> Result<(), Status> {
    if context.has_lost_data.load(Ordering::Relaxed) {
        Err(peer_unavailable("this member has lost data, and is stopping"))
    } else {
        Ok(())
    }
}

/// Reports an incoming snapshot to the metrics. Dropping it without calling [`Receiving::succeed`] counts as
/// a failure.
struct Receiving {
    context: Arc<NodeContext>,
    from: MemberId,
    started: Instant,
    ok: bool,
}

impl Receiving {
    fn begin(context: Arc<NodeContext>, from: MemberId) -> Receiving {
        context.options.events.snapshot_receiving(from);
        *context.received_percent.lock() = Some(0);
        Receiving { context, from, started: Instant::now(), ok: false }
    }

    fn succeed(mut self) {
        self.ok = true;
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        *self.context.received_percent.lock() = None;
        self.context.options.events.snapshot_received(self.from, self.started.elapsed(), self.ok);
    }
}

fn malformed(error: codec::Malformed) -> Status {
    malformed_peer_message(error.to_string())
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = Replies;
    type ForwardStream = BoxStream<'static, Result<pb::ForwardReply, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Replies>, Status> {
        let from = sender(&request)?;
        check_vote_is_known(&self.context)?;
        Ok(Response::new(Replies {
            context: self.context.clone(),
            from,
            requests: Some(request.into_inner()),
            in_flight: FuturesOrdered::new(),
            carries_entries: false,
            room: None,
        }))
    }

    async fn request_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteReply>, Status> {
        let from = sender(&request)?;
        check_is_not_outdated(&self.context)?;
        let mut request = request.into_inner();
        if let Some(position) = request.introduction.take() {
            let (_, membership) = codec::position_in(position).map_err(malformed)?;
            let save = self.context.log.save_introduction(&membership);
            save.await.map_err(|error| peer_unavailable(error.to_string()))?;
        }
        let pre_vote = request.pre_vote;
        let leader_is_gone = request.leader_is_gone;
        let is_transfer = request.leadership_transfer;
        let request = codec::vote_request_in(request).map_err(malformed)?;
        // A candidate stores its own vote before it requests others, so the request shows that it has voted
        // in this term.
        if let Some(peer) = self.context.peers.current(from)
            && !pre_vote
        {
            peer.evidence.voted(request.vote.leader_id.term);
        }
        let is_doubt_question = request.vote.leader_id.term == 0;
        let doubt = self.context.log.doubt();
        let last = request.last_log_id.map(id_out);
        let may_grant = doubt.is_none_or(|doubt| last >= Some(doubt.bound));
        if leader_is_gone {
            let granted = may_grant && failover::grants(&self.context, &request).await;
            return Ok(Response::new(pb::VoteReply { granted, ..pb::VoteReply::default() }));
        }
        let may_grant =
            may_grant && !(pre_vote && failover::keeps_leader(&self.context, from).await);
        // If the vote must not be granted, treat the request as a pre-vote, which changes no state and has
        // the same reply.
        let vote = if pre_vote || !may_grant {
            self.context.raft().pre_vote(request).await
        } else if is_transfer {
            // Ignoring the lease is safe even if this transfer request was delayed: its term is then too low
            // to depose a later leader.
            self.context.vote_despite_lease(request).await
        } else {
            self.context.raft().vote(request).await
        };
        let reply = vote.map_err(|error| peer_unavailable(error.to_string()))?;
        let synced = doubt.and_then(|doubt| doubt.synced).map(|id| codec::log_id_out(&id_in(id)));
        let known = is_doubt_question.then(|| self.context.log.memberships.get());
        Ok(Response::new(pb::VoteReply {
            granted: reply.vote_granted && may_grant,
            doubt: Some(pb::LogDoubt { synced }),
            has_lost_memberships: known.as_ref().is_some_and(|it| !it.is_complete),
            memberships: known.map(|it| it.memberships.to_message()),
            ..codec::vote_reply_out(&reply)
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferRequest>,
    ) -> Result<Response<pb::TransferReply>, Status> {
        check_is_not_outdated(&self.context)?;
        let request = codec::transfer_in(request.into_inner()).map_err(malformed)?;
        let obstacle = match self.context.log.doubt() {
            Some(_) => Some("this member's Raft log may have lost entries"),
            None => self.context.is_stuck().then_some("this member's disk is stalling"),
        };
        if let Some(reason) = obstacle
            && request.to_node_id() == &self.context.options.member_id
        {
            return Ok(Response::new(pb::TransferReply {
                accepted: false,
                reason: reason.to_owned(),
            }));
        }
        let reply = self
            .context
            .raft()
            .handle_transfer_leader(request)
            .await
            .map_err(|error| peer_unavailable(error.to_string()))?;
        let reason = reply.err().map(|error| error.to_string());
        let reply =
            pb::TransferReply { accepted: reason.is_none(), reason: reason.unwrap_or_default() };
        Ok(Response::new(reply))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let from = sender(&request)?;
        check_vote_is_known(&self.context)?;
        check_is_not_outdated(&self.context)?;
        // Refuse a snapshot at once while the disk is hung. Each attempt would leave a blocked thread on this
        // member, and delay compactions on the sender.
        if self.context.hung_call().is_some() {
            return Err(peer_unavailable("this member's disk is not responding"));
        }
        let receiving = Receiving::begin(self.context.clone(), from);
        let parts = request.into_inner();
        let vote = self.snapshots.receive(parts, from, &self.context).await?;
        receiving.succeed();
        Ok(Response::new(pb::SnapshotReply { vote: Some(codec::vote_out(&vote)) }))
    }

    async fn snapshot_offset(
        &self,
        request: Request<pb::SnapshotOffsetRequest>,
    ) -> Result<Response<pb::SnapshotOffsetReply>, Status> {
        let offset = self.snapshots.offset(request.get_ref().transfer_id);
        Ok(Response::new(pb::SnapshotOffsetReply { offset }))
    }

    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeReply>, Status> {
        let from = sender(&request)?;
        let reply = forwarded::propose(&self.context, from, request.into_inner()).await?;
        Ok(Response::new(reply))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexReply>, Status> {
        let from = sender(&request)?;
        let reply = forwarded::read_index(&self.context, from, request.into_inner()).await;
        Ok(Response::new(reply))
    }

    async fn forward(
        &self,
        request: Request<Streaming<pb::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let context = self.context.clone();
        let from = sender(&request)?;
        let replies = request
            .into_inner()
            .map_ok(move |request| forwarded::handle(context.clone(), from, request))
            .try_buffer_unordered(UNANSWERED_MAX);
        Ok(Response::new(replies.boxed()))
    }

    async fn probe(
        &self,
        request: Request<pb::ProbeRequest>,
    ) -> Result<Response<pb::ProbeReply>, Status> {
        let from = sender(&request)?;
        let sender = request.extensions().get::<PeerInfo>();
        let address = sender.and_then(|sender| sender.address);
        let request = request.into_inner();
        if let Some((peer, address)) = self.context.peer(from).zip(address) {
            peer.note_caller(address);
        }
        self.context.peers.note_process(from, request.process);
        if !request.lost.is_empty()
            && let Some(peer) = self.context.peer(from)
        {
            let context = self.context.clone();
            tasks::spawn(prober::report_loss(context, peer, request, address));
        }
        let unreachable = self.context.peers.unreachable();
        Ok(Response::new(pb::ProbeReply {
            process: self.context.process,
            evidence: self.context.peers.current(from).and_then(|peer| peer.evidence_message()),
            checks_terms: true,
            election_timeout_ms: Some(self.context.options.election.as_millis() as u64),
            protocol_level: Some(kvd_api::PROTOCOL_LEVEL),
            unreachable: unreachable.iter().map(|id| id.0).collect(),
            lag_ms: Some(self.context.lag.total().as_millis() as u64),
            disk_hangs: self.context.hung_call().is_some(),
            peer_addresses: self.context.peers.verified_addresses(address),
            is_unfit_to_lead: !self.context.may_lead(&self.context.status.borrow()),
        }))
    }
}

/// An append request that is being processed. Yields its reply, or `None` if the request only updates the
/// commit index and needs no reply.
type InFlight = Pin<Box<dyn Future<Output = Option<pb::AppendReply>> + Send>>;

/// The stream of replies to an append stream. Requests go to openraft in the order of arrival, and each gets
/// its reply once its entries are on disk.
pub struct Replies {
    context: Arc<NodeContext>,
    from: MemberId,
    /// `None` once the peer has closed the stream.
    requests: Option<Streaming<pb::AppendRequest>>,
    in_flight: FuturesOrdered<InFlight>,
    /// True once the stream has carried entries. Heartbeats have their own stream and never wait
    /// for the disk.
    carries_entries: bool,
    /// Set while the log's write queue is full. No request is read until there is room. Otherwise a slow disk
    /// would block openraft, which could then not respond to heartbeats.
    room: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Replies {
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        while self.in_flight.len() < UNANSWERED_MAX {
            if self.carries_entries && self.room.is_none() && !self.context.log.has_room() {
                let log = self.context.log.clone();
                self.room = Some(Box::pin(async move { log.wait_for_half_room().await }));
            }
            if let Some(room) = &mut self.room {
                if room.as_mut().poll(cx).is_pending() {
                    break;
                }
                self.room = None;
            }
            let Some(requests) = &mut self.requests else {
                break;
            };
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => {
                    let request = request?;
                    check_is_not_outdated(&self.context)?;
                    let leader = codec::vote_in(request.vote).map_err(malformed)?.leader_id;
                    fork::check_leader(&self.context, leader)?;
                    self.carries_entries |= !request.entries.is_empty();
                    let bytes = request.encoded_len() as u64;
                    self.context.options.events.peer_received(self.from, bytes);
                    let reply = if request.question {
                        confirm_leader(&self.context, leader.term, request.sequence)
                    } else {
                        append(self.context.clone(), request)?
                    };
                    self.in_flight.push_back(reply);
                }
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => break,
            }
        }
        Ok(())
    }
}

impl Drop for Replies {
    fn drop(&mut self) {
        failover::note_close(&self.context, self.from);
    }
}

/// Answers a leader's check of its leadership, by reporting whether this member has voted in a later term.
/// Reading the vote from the log is enough, because openraft saves every vote before granting it.
fn confirm_leader(context: &NodeContext, term: u64, sequence: u64) -> InFlight {
    use pb::append_reply::Result::{HigherVote, Success};
    let later = context.log.vote_after(term);
    let reply = pb::AppendReply {
        sequence,
        result: Some(later.map_or(Success(true), |vote| HigherVote(codec::vote_out(&vote)))),
        ..pb::AppendReply::default()
    };
    Box::pin(std::future::ready(Some(reply)))
}

/// Returns a future that hands the request to openraft when first polled. The caller must poll these futures
/// in the order in which the requests arrived.
fn append(context: Arc<NodeContext>, request: pb::AppendRequest) -> Result<InFlight, Status> {
    let sequence = request.sequence;
    let wants_reply = !request.notice;
    let is_heartbeat = request.heartbeat;
    let mut request = codec::append_in(request).map_err(malformed)?;
    let ids =
        request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
    fork::check_entries(&context, request.vote.leader_id, ids)?;
    // openraft keeps a commit index even if it lacks that entry, and passes it on when this member leads. A
    // leftover's would make the followers apply uncommitted entries. A real leader repeats its commit index
    // after this member has received the leader's addition.
    if fork::may_be_leftover(&context, request.vote.leader_id.voted_for) {
        request.leader_commit = None;
    }
    Ok(Box::pin(async move {
        // Check now, before appending, whether this member's log may have lost entries. The answer may change
        // while the reply waits for the disk.
        let in_doubt = context.log.doubt().is_some();
        // Record that the leader was heard from before waiting for the disk, so that a slow local disk is not
        // mistaken for a silent leader.
        let leader = request.vote.leader_id;
        let is_from_leader = leader.term >= context.log.voted_term();
        let is_first = is_from_leader && context.contact.note();
        let result = context.raft().append_entries(request).await;
        if is_first {
            watcher::refresh(&context);
        }
        // Withhold heartbeat replies while the disk is hung. They would renew the lease of a leader that may
        // be unable to commit anything.
        while is_heartbeat && context.log.busy_for() > context.read_timeout() {
            tokio::time::sleep(context.options.heartbeat).await;
        }
        wants_reply.then(|| pb::AppendReply {
            in_doubt,
            ..codec::append_reply_out(leader, sequence, result.map_err(|error| error.to_string()))
        })
    }))
}

impl Stream for Replies {
    type Item = Result<pb::AppendReply, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Err(status) = this.poll_requests(cx) {
                this.requests = None;
                return Poll::Ready(Some(Err(status)));
            }
            return match ready!(this.in_flight.poll_next_unpin(cx)) {
                Some(Some(reply)) => Poll::Ready(Some(Ok(reply))),
                Some(None) => continue,
                None if this.requests.is_some() => Poll::Pending,
                None => Poll::Ready(None),
            };
        }
    }
}
