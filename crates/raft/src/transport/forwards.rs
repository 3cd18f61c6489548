//! Forwards proposals and requests for a read index to the leader.
//!
//! A message on an open stream costs far less than a separate call. So after several calls in a short time, a
//! follower opens a stream. It keeps using separate calls until the leader has accepted the stream, so a
//! request to a leader that is unreachable, or too old to support streams, behaves like any other call.
//!
//! A stream accepts requests only for a short time, and then closes after its last reply. This lets the
//! leader close the connection without losing a reply, and makes it check the sender again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvd_api::error::peer_unavailable;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::forward_reply::Reply;
use kvd_api::pb::kvdpeerpb::forward_request::Request;
use kvd_base::ids::Term;
use kvd_base::tasks;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::channel::{Route, innermost};

/// How long one gRPC stream accepts requests for forwarding to the leader before it is replaced.
const PERIOD: Duration = Duration::from_secs(1);

/// Number of requests forwarded to the leader within a [`PERIOD`] after which a follower opens a stream,
/// instead of making a separate call for each.
const CALLS: u64 = 4;

/// Maximum size of a proposal that is sent on the stream. Larger ones use a separate call, so that reads do
/// not wait behind them.
const STREAMED_BYTES_MAX: usize = 32 << 10;

/// Returns the error for a request whose stream closed before the reply. The leader may have executed the
/// request.
fn lost() -> Status {
    peer_unavailable("the stream to the leader ended before the reply")
}

/// Forwards proposals and read index requests to one peer, as separate calls or, under load, on a stream.
pub(crate) struct Forwards {
    route: Route,
    period: Mutex<Option<Period>>,
}

/// Counts the requests forwarded to the leader during one [`PERIOD`]. If there are many, it also holds the
/// gRPC stream that is opened for them.
struct Period {
    start: Instant,
    count: u64,
    outgoing: Arc<Mutex<Outgoing>>,
}

/// The sending end of a stream on which a follower forwards requests to the leader.
#[derive(Default)]
struct Outgoing {
    /// Sends requests to the leader. `None` until the leader has accepted the stream, and again once the
    /// stream has reached its age limit.
    requests: Option<mpsc::UnboundedSender<pb::ForwardRequest>>,
    /// The callers that are waiting for a reply, by sequence number.
    callers: BTreeMap<u64, oneshot::Sender<Reply>>,
}

impl Forwards {
    pub(crate) fn new(route: Route) -> Forwards {
        let period = Mutex::new(None);
        Forwards { route, period }
    }

    /// Forwards a batch of encoded commands to the peer, which should be the leader. If `term` is given, the
    /// peer appends them only in that term.
    pub(crate) async fn propose(
        &self,
        commands: Bytes,
        term: Option<Term>,
    ) -> Result<pb::ProposeReply, Status> {
        let is_small = commands.len() <= STREAMED_BYTES_MAX;
        let mut request = pb::ProposeRequest::default();
        match term {
            Some(term) => (request.term, request.commands_in_term) = (term.0, commands),
            None => request.commands = commands,
        }
        if is_small && let Some(reply) = self.send(Request::Propose(request.clone())) {
            let Ok(Reply::Propose(reply)) = reply.await else {
                return Err(lost());
            };
            return Ok(reply);
        }
        let (mut client, request) = self.route.prepare(request);
        Ok(Box::pin(client.propose(request)).await?.into_inner())
    }

    /// Asks the peer for a read index. `voted_term` is the term of this member's last vote, which lets the
    /// leader count this member towards its quorum.
    pub(crate) async fn read_index(&self, voted_term: u64) -> Result<pb::ReadIndexReply, Status> {
        let request = pb::ReadIndexRequest { voted_term };
        if let Some(reply) = self.send(Request::ReadIndex(request)) {
            let Ok(Reply::ReadIndex(reply)) = reply.await else {
                return Err(lost());
            };
            return Ok(reply);
        }
        let (mut client, request) = self.route.prepare(request);
        Ok(Box::pin(client.read_index(request)).await?.into_inner())
    }

    /// Sends `request` on the stream. Returns `None` if no stream is open, and then nothing was sent.
    fn send(&self, request: Request) -> Option<oneshot::Receiver<Reply>> {
        let mut period = self.period.lock();
        period.take_if(|period| period.start.elapsed() >= PERIOD);
        let period = period.get_or_insert_with(|| Period {
            start: Instant::now(),
            count: 0,
            outgoing: Arc::default(),
        });
        period.count += 1;
        if period.count == CALLS {
            open(&self.route, Arc::clone(&period.outgoing));
        }
        let message = pb::ForwardRequest { sequence: period.count, request: Some(request) };
        let mut outgoing = period.outgoing.lock();
        outgoing.requests.as_ref()?.send(message).ok()?;
        let (caller, reply) = oneshot::channel();
        let replaced = outgoing.callers.insert(period.count, caller);
        debug_assert!(replaced.is_none(), "a sequence number was reused");
        Some(reply)
    }
}

/// Spawns a task that opens a stream, serves it for one [`PERIOD`], and then waits for the remaining replies.
fn open(route: &Route, outgoing: Arc<Mutex<Outgoing>>) {
    let (requests, messages) = mpsc::unbounded_channel();
    let (mut client, request) = route.prepare(UnboundedReceiverStream::new(messages));
    tasks::spawn_on(&route.runtime, async move {
        let serving = async {
            let mut replies = client.forward(request).await?.into_inner();
            outgoing.lock().requests = Some(requests);
            if let Ok(end) = timeout(PERIOD, pass_replies(&mut replies, &outgoing)).await {
                return end;
            }
            outgoing.lock().requests = None;
            tokio::select! {
                end = pass_replies(&mut replies, &outgoing) => end,
                () = wait_until_abandoned(&outgoing) => Ok(()),
            }
        };
        if let Err(status) = serving.await {
            tracing::debug!(
                error = innermost(&status),
                "the stream for forwarding requests to the leader failed"
            );
        }
        *outgoing.lock() = Outgoing::default();
    });
}

/// Passes the replies to their callers until the stream ends.
async fn pass_replies(
    replies: &mut Streaming<pb::ForwardReply>,
    outgoing: &Mutex<Outgoing>,
) -> Result<(), Status> {
    while let Some(pb::ForwardReply { sequence, reply }) = replies.message().await? {
        let caller = outgoing.lock().callers.remove(&sequence);
        if let Some((caller, reply)) = caller.zip(reply) {
            // The caller may have stopped waiting.
            let _ = caller.send(reply);
        }
    }
    Ok(())
}

/// Returns once no caller is waiting any more. Without this the stream could stay open forever, because a
/// leader without a quorum never responds to a proposal.
async fn wait_until_abandoned(outgoing: &Mutex<Outgoing>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        if outgoing.lock().callers.values().all(oneshot::Sender::is_closed) {
            return;
        }
    }
}
