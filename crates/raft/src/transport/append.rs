//! Sends appends and heartbeats as numbered requests on a stream that stays open.
//!
//! ```text
//!   sender                                     receiver
//!     │ ── 7: entries 10..12 ──────────────────▶ │ handed to the log in order,
//!     │ ── 8: entries 13..13 ──────────────────▶ │ not waiting for one another
//!     │ ◀───────────────────────── 7: success ── │ 10..12 are on disk
//!     │ ◀───────────────────────── 8: success ── │
//! ```
//!
//! openraft sends in *sessions*. A session is a stream of requests with a stream of replies. It ends at the
//! first conflict, or when openraft drops it. A [`Session`] does not open a gRPC stream of its own but reuses
//! the [`Link`], so a heartbeat costs one message each way. Replies to the requests of a dropped session are
//! recognised by their sequence numbers and skipped.
//!
//! A request that carries only the commit position gets no reply; see [`notices`](super::notices).
//!
//! A session takes a request from openraft before it opens a link, because that is where openraft waits
//! during its backoff. A session is closed if it blocks a purge of the log; see [`backlog`].

pub(crate) mod backlog;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use kvd_api::pb::kvdpeerpb as pb;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::client::{Peer, unreachable};
use super::codec;
use super::notices::Notices;
use crate::adapter::type_config::{LeaderId, LogId, TypeConfig};
use crate::limits::Purpose;
use crate::planted::Bug;

/// Maximum number of unanswered requests on one append stream to a peer.
const REQUESTS_MAX: usize = 128;
/// Maximum bytes of unanswered requests on one append stream to a peer, unless a single request is larger.
const BYTES_MAX: usize = 16 << 20;

type Opening = Pin<Box<dyn Future<Output = Result<Streaming<pb::AppendReply>, Status>> + Send>>;

/// A long-lived gRPC stream that carries append requests to a peer. It may still be opening. openraft's
/// successive replication streams (`Session`) all reuse it.
pub(crate) struct Link {
    requests: mpsc::UnboundedSender<pb::AppendRequest>,
    replies: Replies,
    next_sequence: u64,
    /// The number of requests sent on this gRPC stream since the last reply arrived. It includes requests
    /// that openraft no longer waits for.
    unanswered: usize,
}

enum Replies {
    Opening(Opening),
    Open(Box<Streaming<pb::AppendReply>>),
}

impl Link {
    fn open(peer: &Arc<Peer>, purpose: Purpose) -> Link {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let mut client = peer.client(purpose);
        let request = peer.request(UnboundedReceiverStream::new(outgoing));
        let opening = Box::pin(async move { Ok(client.append(request).await?.into_inner()) });
        Link { requests, replies: Replies::Opening(opening), next_sequence: 0, unanswered: 0 }
    }
}

impl Replies {
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<pb::AppendReply, Status>> {
        loop {
            match self {
                Replies::Opening(opening) => {
                    let replies = ready!(opening.as_mut().poll(cx))?;
                    *self = Replies::Open(Box::new(replies));
                }
                Replies::Open(replies) => {
                    let reply = ready!(Pin::new(replies.as_mut()).poll_next(cx));
                    let ended = || kvd_api::error::peer_unavailable("the peer closed the stream");
                    return Poll::Ready(reply.unwrap_or_else(|| Err(ended())));
                }
            }
        }
    }
}

/// A request that has been sent and is awaiting its reply.
struct Pending {
    sequence: u64,
    /// This member, and the term in which it sent the request.
    leader: LeaderId,
    has_entries: bool,
    prev: Option<LogId>,
    last: Option<LogId>,
    bytes: usize,
}

/// One `stream_append` call from openraft, which sends append requests to a peer and yields the replies.
/// Successive calls share one long-lived gRPC stream, the [`Link`].
pub(crate) struct Session<'s, S> {
    peer: &'s Arc<Peer>,
    purpose: Purpose,
    link: &'s mut Option<Link>,
    /// The requests that openraft wants to send. `None` once it has no more, or this replication stream has
    /// finished.
    input: Option<S>,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
    /// The last log ID covered by the most recent request that expects a reply.
    last_sent: Option<LogId>,
    notices: Notices<AppendEntriesRequest<TypeConfig>>,
    /// The index up to which the leader wants to purge its log. Updates arrive on `purge_indexes`, unless
    /// this stream carries only heartbeats.
    purge_index: u64,
    purge_indexes: Option<BoxStream<'static, u64>>,
}

type Item = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl<'s, S> Session<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    pub(crate) fn new(
        peer: &'s Arc<Peer>,
        purpose: Purpose,
        link: &'s mut Option<Link>,
        input: S,
    ) -> Session<'s, S> {
        let pending = VecDeque::new();
        Session {
            peer,
            purpose,
            link,
            input: Some(input),
            pending,
            pending_bytes: 0,
            last_sent: None,
            notices: Notices::new(),
            purge_index: 0,
            purge_indexes: (purpose == Purpose::Append).then(|| peer.backlog.purge_indexes()),
        }
    }

    /// Sends the requests that openraft has ready, up to the limits on requests and bytes in flight.
    fn poll_input(&mut self, cx: &mut Context<'_>) {
        while self.pending.len() < REQUESTS_MAX && self.pending_bytes < BYTES_MAX {
            let Some(input) = &mut self.input else { return };
            match Pin::new(input).poll_next(cx) {
                Poll::Ready(Some(request)) if self.is_notice(&request) => self.notices.add(request),
                Poll::Ready(Some(request)) => {
                    self.notices.replace_by_entries();
                    self.send(request);
                }
                Poll::Ready(None) => self.input = None,
                Poll::Pending => return,
            }
        }
    }

    /// Returns true if `request` has no entries and only tells the follower the new commit index. Such a
    /// request needs no reply, because the reply would repeat the previous one.
    fn is_notice(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        request.entries.is_empty()
            && self.last_sent.is_some()
            && request.prev_log_id == self.last_sent
    }

    fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) {
        let notice = self.is_notice(&request);
        if self.pending.is_empty() {
            // Drop the gRPC stream, so that a new one is opened, if it broke while idle or if unanswered
            // heartbeats have piled up on it. They pile up while the peer's disk is hung.
            self.link.take_if(|link| link.requests.is_closed() || link.unanswered >= REQUESTS_MAX);
        }
        let link = self.link.get_or_insert_with(|| Link::open(self.peer, self.purpose));
        let sequence = link.next_sequence;
        link.next_sequence += 1;
        link.unanswered += usize::from(!notice);
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let leader = request.vote.leader_id;
        let has_entries = !request.entries.is_empty();
        let message = pb::AppendRequest {
            notice,
            heartbeat: self.purpose == Purpose::Control,
            ..codec::append_out(request, sequence)
        };
        let bytes = message.encoded_len();
        self.peer.events().peer_sent(self.peer.id, bytes as u64);
        // Ignore a send error: it means that the gRPC stream has just broken, and reading the replies reports
        // why.
        let _ = link.requests.send(message);
        if notice {
            return;
        }
        debug_assert!(self.pending.len() < REQUESTS_MAX, "too many requests are in flight");
        debug_assert!(
            self.pending.back().is_none_or(|previous| previous.sequence < sequence),
            "the link was replaced while requests were pending"
        );
        self.last_sent = last;
        self.pending.push_back(Pending { sequence, leader, has_entries, prev, last, bytes });
        self.pending_bytes += bytes;
    }

    /// Converts a reply into a result for openraft. Returns `None` for a late reply to a request from an
    /// earlier `Session` on the same gRPC stream.
    fn take_reply(&mut self, reply: pb::AppendReply) -> Option<Item> {
        use pb::append_reply::Result as Reply;
        let oldest = self.pending.front()?;
        if reply.sequence < oldest.sequence {
            return None; // The reply belongs to a dropped session, or to a notice.
        }
        if reply.sequence > oldest.sequence {
            return Some(Err(self.end(
                NetworkError::from_string("the peer skipped the reply to an append request").into(),
            )));
        }
        let Pending { leader, has_entries, prev, last, bytes, .. } = self.pending.pop_front()?;
        self.pending_bytes -= bytes;
        debug_assert!(!self.pending.is_empty() || self.pending_bytes == 0, "pending bytes leaked");
        self.peer.note_response();
        let partial = |session: &mut Self, up_to: Option<LogId>| {
            if up_to != last {
                session.finish();
            }
            Ok(Ok(up_to))
        };
        Some(match reply.result {
            Some(Reply::Success(_)) => {
                // A new member that has only answered heartbeats has nothing to lose, so it may retry its
                // join with an empty disk.
                if last.is_some() || (self.peer.has_started)(self.peer.id) {
                    let stored = if has_entries { last } else { None };
                    self.peer.evidence.acknowledged(leader.term, stored);
                }
                Ok(Ok(last))
            }
            Some(Reply::Partial(up_to)) => partial(self, Some(codec::log_id_in(up_to))),
            Some(Reply::Nothing(_)) => partial(self, None),
            Some(Reply::Conflict(_)) => match prev {
                // The peer has lost an entry that it acknowledged, and does not know it. It may have voted as
                // if it had never had that entry, so fail instead of letting openraft resend it.
                Some(prev) if !reply.in_doubt && self.peer.evidence.covers(leader.term, prev) => {
                    let what = format!("the peer has lost acknowledged entry {}", prev.index);
                    self.peer.has_lost(&what, None);
                    Err(self.end(Unreachable::from_string(what).into()))
                }
                Some(log_id) => {
                    self.finish();
                    let hint =
                        reply.conflict_hint.and_then(|it| codec::conflict_hint_in(it, log_id));
                    Ok(Err(AppendError::Conflict { log_id, hint }))
                }
                None => {
                    let what = "the peer reported a conflict before the first log entry";
                    Err(self.end(NetworkError::from_string(what).into()))
                }
            },
            Some(Reply::HigherVote(vote)) => match codec::vote_in(Some(vote)) {
                Ok(vote) => {
                    self.finish();
                    Ok(Err(AppendError::HigherVote(codec::vote_for_reply(vote, leader))))
                }
                Err(error) => Err(self.end(NetworkError::new(&error).into())),
            },
            Some(Reply::Failed(text)) => {
                let status = kvd_api::error::peer_unavailable(text);
                self.peer.failed(&status);
                Err(self.end(unreachable(&status)))
            }
            None => Err(self.end(NetworkError::from_string("the peer sent an empty reply").into())),
        })
    }

    /// Returns true if the peer has not yet acknowledged entries that the leader wants to purge.
    fn holds_back_purge(&mut self, cx: &mut Context<'_>) -> bool {
        while let Some(indexes) = &mut self.purge_indexes
            && let Poll::Ready(Some(index)) = indexes.poll_next_unpin(cx)
        {
            self.purge_index = index;
        }
        let oldest = self.pending.iter().find(|request| request.has_entries);
        oldest.is_some_and(|it| it.prev.map_or(0, |id| id.index) < self.purge_index)
            && !Bug::EndlessStream.is_planted()
    }

    /// Stops waiting for a follower that lacks entries which the leader wants to purge. The follower gets no
    /// more data until it has replied to the requests already sent.
    fn abandon_follower(&mut self) -> RPCError<TypeConfig> {
        tracing::warn!(
            peer = format!("{:x}", self.peer.id),
            "a member is too far behind, so the log is no longer kept for it. It will get a snapshot \
             when it responds: check its disk and its network"
        );
        if let Some(link) = self.link.take() {
            self.peer.backlog.drain(link);
        }
        self.end(
            Unreachable::from_string(
                "the member is too far behind: the log entries that it needs are being purged",
            )
            .into(),
        )
    }

    /// Stops sending requests and waiting for replies, but keeps the gRPC stream open for the next `Session`.
    fn finish(&mut self) {
        self.input = None;
        self.notices = Notices::new();
        self.pending.clear();
        self.pending_bytes = 0;
    }

    /// Stops sending requests and closes the gRPC stream, after an `error` that makes the stream unusable.
    fn end(&mut self, error: RPCError<TypeConfig>) -> RPCError<TypeConfig> {
        self.finish();
        *self.link = None;
        error
    }
}

impl<S> Stream for Session<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let this = self.get_mut();
        loop {
            this.poll_input(cx);
            if let Some(notice) = this.notices.take_due(&this.peer.notice_wanted, cx) {
                debug_assert!(this.is_notice(&notice), "a later request has overtaken the notice");
                this.send(notice);
            }
            if this.pending.is_empty() {
                return if this.input.is_none() { Poll::Ready(None) } else { Poll::Pending };
            }
            if this.holds_back_purge(cx) {
                return Poll::Ready(Some(Err(this.abandon_follower())));
            }
            let Some(link) = this.link.as_mut() else {
                return Poll::Ready(None);
            };
            match ready!(link.replies.poll_reply(cx)) {
                Ok(reply) => {
                    link.unanswered = 0;
                    if let Some(item) = this.take_reply(reply) {
                        return Poll::Ready(Some(item));
                    }
                }
                Err(status) => {
                    this.peer.failed(&status);
                    let error = this.end(unreachable(&status));
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }
}
