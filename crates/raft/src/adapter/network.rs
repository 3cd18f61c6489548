//! openraft's network, built on a [`Peer`] for each member. `openraft.md` lists its duties.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use kvd_base::ids::MemberId;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::adapter::type_config::{LeaderId, PeerNode, TypeConfig, Vote};
use crate::election::doubt::introduction;
use crate::limits::Purpose;
use crate::log_store::LogStore;
use crate::options::ProtocolLevel;
use crate::snapshot::{self, Snapshot, SnapshotData};
use crate::transport::append::{Link, Session};
use crate::transport::client::{Peer, Peers};
use crate::transport::codec;

/// Delay before telling openraft that a peer's version of kvd is too old for the cluster's protocol level.
/// Without the delay, openraft would retry in a tight loop.
const LEVEL_PAUSE: Duration = Duration::from_millis(80);

pub(crate) struct NetworkFactory {
    peers: Arc<Peers>,
    log: LogStore,
    level: ProtocolLevel,
}

impl NetworkFactory {
    pub(crate) fn new(peers: Arc<Peers>, log: LogStore, level: ProtocolLevel) -> NetworkFactory {
        NetworkFactory { peers, log, level }
    }

    fn network(&self, target: MemberId, node: &PeerNode, purpose: Purpose) -> Network {
        Network {
            peers: Arc::clone(&self.peers),
            peer: self.peers.get(target, node),
            purpose,
            log: self.log.clone(),
            level: self.level.clone(),
            link: Mutex::new(None),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: MemberId, node: &PeerNode) -> Network {
        self.network(target, node, Purpose::Append)
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, node: &PeerNode) -> Network {
        self.network(target, node, Purpose::Control)
    }

    async fn new_snapshot_client(&mut self, target: MemberId, node: &PeerNode) -> Network {
        self.network(target, node, Purpose::Snapshot)
    }
}

/// openraft's client for one other member and one kind of traffic, such as log entries or heartbeats.
pub(crate) struct Network {
    peers: Arc<Peers>,
    peer: Arc<Peer>,
    purpose: Purpose,
    log: LogStore,
    level: ProtocolLevel,
    /// The open append stream, if any. The mutex is never locked: it only makes the type `Sync`, as openraft
    /// requires, although a single task uses it.
    link: Mutex<Option<Link>>,
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let mut replies = self.stream_append(stream::iter([request]), option).await?;
        replies.next().await.ok_or_else(|| {
            NetworkError::from_string("the replication stream ended without a reply from the peer")
        })?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: stream::Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        // Reloading the TLS certificate replaces the `Peer` in the peer table. Switch to the current `Peer`,
        // because connections are opened in advance only for that one.
        if self.link.get_mut().is_none()
            && let Some(peer) = self.peers.current(self.peer.id)
        {
            self.peer = peer;
        }
        let is_ready = match self.purpose {
            Purpose::Control => check_append_connection(&self.peer),
            _ => check_backlog(&self.peer),
        };
        if let Err(error) = is_ready {
            return Box::pin(std::future::ready(Err(error.into())));
        }
        let link = self.link.get_mut();
        let session = Session::new(&self.peer, self.purpose, link, input);
        let session: BoxStream<'s, _> = if self.purpose == Purpose::Control {
            // The response may be stuck behind the follower's disk. Give up after the length of a leader
            // lease, so that the next heartbeat arrives before the follower's election timer expires.
            Box::pin(session.take_until(sleep(self.peer.limits.lease())))
        } else {
            Box::pin(session)
        };
        let level_check = check_level(&self.peer, (self.level)());
        Box::pin(async move { level_check.await.map(|()| session) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(&request, codec::VoteKind::Vote).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(&request, codec::VoteKind::PreVote).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        check_backlog(&self.peer)?;
        check_level(&self.peer, (self.level)()).await?;
        let started = Instant::now();
        self.peer.events().snapshot_sending(self.peer.id);

        let result = tokio::select! {
            result = snapshot::send(&self.peer, &vote, snapshot) => result.map_err(StreamingError::from),
            closed = cancel => Err(closed.into()),
        };
        self.peer.events().snapshot_sent(self.peer.id, started.elapsed(), result.is_ok());
        result
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.peer.client(Purpose::Control);
        let message = self.peer.request(codec::transfer_out(&request));
        let reply = self.peer.call(client.transfer_leader(message)).await?;
        if reply.accepted {
            Ok(Ok(()))
        } else {
            Err(NetworkError::from_string(reply.reason).into())
        }
    }

    /// Returns the delays between retries. They are short, so that a member is reached soon after it comes
    /// back. They are longer for snapshots, because every attempt is expensive for both sides.
    fn backoff(&self) -> Option<Backoff> {
        let pauses = match self.purpose {
            Purpose::Snapshot => [100, 200, 400, 800, 1_600],
            _ => [10, 20, 40, 80, 80],
        };
        let steps = pauses.into_iter().chain(std::iter::repeat(pauses[4]));
        Some(Backoff::new(steps.map(Duration::from_millis)))
    }
}

/// Fails unless `peer` has reported that it supports protocol level `level`. A peer whose kvd is too old
/// therefore receives no data. It never catches up, so it is never given a vote that would raise the quorum.
async fn check_level(peer: &Peer, level: u32) -> Result<(), RPCError<TypeConfig>> {
    if level > 0 && peer.report().is_none() {
        // Probe the peer, so that it reports which protocol level it supports. A failure is ignored here,
        // because the periodic probes report it.
        drop(timeout(peer.limits.response_timeout(), peer.probe(0)).await);
    }
    if peer.supports(level) {
        return Ok(());
    }
    sleep(LEVEL_PAUSE).await;
    Err(Unreachable::from_string(
        "the member has not confirmed that its version of kvd supports \
         the cluster's protocol level",
    )
    .into())
}

/// Fails if the connection that carries log entries to `peer` cannot be opened. Such a peer gets no
/// heartbeats or vote requests either, so that it is free to follow another member.
fn check_append_connection(peer: &Peer) -> Result<(), Unreachable<TypeConfig>> {
    if peer.failures.is_blocked(Purpose::Append) {
        return Err(Unreachable::from_string("cannot open the connection for log replication"));
    }
    Ok(())
}

/// Fails while `peer` still owes replies to append requests that the leader has stopped waiting for (its
/// [backlog](crate::transport::append::backlog)). More data would only pile up behind its slow disk.
fn check_backlog(peer: &Peer) -> Result<(), Unreachable<TypeConfig>> {
    if peer.backlog.is_outstanding() {
        return Err(Unreachable::from_string(
            "replication is paused until the member answers earlier requests",
        ));
    }
    Ok(())
}

impl Network {
    /// Fails if this member may be a voter that the others do not know, and cannot
    /// [introduce itself](introduction) to a majority.
    async fn introduce_new_voter(&self) -> Result<(), Unreachable<TypeConfig>> {
        let known = self.log.memberships.get().memberships;
        let me = self.peers.identity.member_id;
        if let Some(membership) = known.uncommitted_addition(me, |id| self.log.contains(id))
            && !introduction::introduce(&self.peers, membership.clone()).await
        {
            return Err(Unreachable::from_string("this new voter cannot reach a majority"));
        }
        Ok(())
    }

    async fn ask_for_vote(
        &self,
        request: &VoteRequest<TypeConfig>,
        kind: codec::VoteKind,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        check_append_connection(&self.peer)?;
        let started = Instant::now();
        if kind == codec::VoteKind::Vote {
            self.introduce_new_voter().await?;
        }
        let mut client = self.peer.client(Purpose::Control);
        let message = self.peer.request(codec::vote_request_out(request, kind));
        let call = client.request_vote(message);
        let limits = self.peer.limits;
        let limit = if kind == codec::VoteKind::PreVote {
            limits.response_timeout()
        } else {
            limits.vote()
        };
        let reply = self.peer.call_within(limit, call).await?;
        if reply.granted && kind == codec::VoteKind::Vote {
            self.log.vote_pause.extend(started.elapsed());
            self.peer.evidence.voted(request.vote.leader_id.term);
        }
        let mut reply = codec::vote_reply_in(reply).map_err(|error| NetworkError::new(&error))?;
        if !reply.vote_granted {
            let me = LeaderId { term: self.log.voted_term(), ..request.vote.leader_id };
            reply.vote = codec::vote_for_reply(reply.vote, me);
        }
        Ok(reply)
    }
}
