//! RPCs with streams.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use http::Response;
use kvd_api::call::{PIECES_MARK, PeerInfo, before};
use kvd_api::error::{deadline_exceeded, undecodable};
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::PAGE_MAX;
use kvd_member::limits;
use kvd_member::replica::off_thread::transcode;
use kvd_state::auth::Rule;
use kvd_telemetry::audit::{About, Describe};
use kvd_telemetry::metrics::Method;
use prost::Message;
use tokio::time::sleep_until;
use tonic::body::Body;
use tonic::{Code, Status};

use super::count::Count;
use super::head::{Head, Host};
use super::incoming;
use super::outgoing::Framed;
use super::unary::{only, whole};
use crate::services::answers::long::Answer;
use crate::services::call::{Call, Requests};
use crate::services::leader_check::{self, Replies};

/// The RPC whose replies keep a share of the memory between them.
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
/// The RPC that is a watch, so a rate of bytes must not end it.
const OBSERVE: &str = "/v3electionpb.Election/Observe";

/// An item of a service's stream.
pub(super) trait Reply: Send + 'static {
    /// The type of its message.
    type Message: Message + 'static;

    /// Returns the item as an answer.
    fn into_answer(self) -> Answer<Self::Message>;
}

impl<M: Message + 'static> Reply for M {
    type Message = M;

    fn into_answer(self) -> Answer<M> {
        Answer::Whole(self, None)
    }
}

impl<M: Message + 'static> Reply for Answer<M> {
    type Message = M;

    fn into_answer(self) -> Answer<M> {
        self
    }
}

/// A call that begins.
pub(super) struct Opening {
    pub(super) host: Arc<Host>,
    pub(super) head: Head,
    pub(super) peer: PeerInfo,
}

/// Answers the calls of an RPC.
pub(super) struct Handler {
    /// By HTTP/2.
    pub(super) respond:
        Box<dyn Fn(Opening, Body) -> BoxFuture<'static, Response<Body>> + Send + Sync>,
    /// In process, with encoded messages.
    pub(super) pass: Box<dyn Fn(Opening, Requests<Bytes>) -> Passing + Send + Sync>,
}

/// The start of a call in process.
pub(super) type Passing = BoxFuture<'static, Result<Replies<Bytes>, Status>>;

/// Makes the handler for a function that takes one message.
pub(super) fn of_one<T, M, E, F>(service: fn(Call, T) -> F) -> Handler
where
    T: Message + Default + Clone + Describe + 'static,
    M: Reply,
    E: Into<Status> + 'static,
    F: Future<Output = Result<Replies<M>, E>> + Send + 'static,
{
    handler(move |opening, requests: Requests<T>| {
        opening.open(only(requests), T::about, move |call, request, count| {
            count.note(&call, &request);
            call.retrying(move |call| service(call, request.clone()))
        })
    })
}

/// Makes the handler for a function that takes a stream of messages.
pub(super) fn of_many<T, M, E, F>(service: fn(Call, Requests<T>) -> F) -> Handler
where
    T: Message + Default + 'static,
    M: Reply,
    E: Into<Status> + 'static,
    F: Future<Output = Result<Replies<M>, E>> + Send + 'static,
{
    handler(move |opening, requests: Requests<T>| {
        let requests = std::future::ready(Ok(requests));
        let describe = |_: &Requests<T>| About::default();
        opening.open(requests, describe, move |call, requests, _| service(call, requests))
    })
}

/// Makes the handler for a function that opens the stream of replies.
fn handler<T, M, F>(
    open: impl Fn(Opening, Requests<T>) -> F + Copy + Send + Sync + 'static,
) -> Handler
where
    T: Message + Default + 'static,
    M: Reply,
    F: Future<Output = Result<Counted<M>, Status>> + Send + 'static,
{
    let respond = move |opening: Opening, body| -> BoxFuture<'static, Response<Body>> {
        let member = &opening.host.member;
        let head = &opening.head;
        let encoding = head.encoding;
        let client = head.client(&member.auth, &member.raft, &opening.peer);
        let lender = member.budget.loans.to(&opening.peer);
        let keeps_share = head.rpc.path == RANGE_STREAM;
        let requests = opening.decode(incoming::messages(member, head, &opening.peer, body));
        let pending_replies = open(opening, requests);
        Box::pin(async move {
            let framed = match pending_replies.await {
                Ok(replies) => Framed::new(replies, encoding.map(|_| client), lender.clone()),
                Err(status) => return status.into_http(),
            };
            if !keeps_share {
                return whole(encoding, framed);
            }
            whole(encoding, lender.bytes(PAGE_MAX, framed.boxed()))
        })
    };
    Handler {
        respond: Box::new(respond),
        pass: Box::new(move |opening, messages| -> Passing {
            let lender = opening.host.member.budget.loans.to(&opening.peer);
            let keeps_share = opening.head.rpc.path == RANGE_STREAM;
            let requests = opening.decode(messages);
            let pending_replies = open(opening, requests);
            Box::pin(async move {
                let replies = pending_replies.await?.map_ok(|(reply, _)| for_gateway(reply));
                let replies = replies.try_flatten().boxed();
                if !keeps_share {
                    return Ok(replies);
                }
                Ok(lender.items(PAGE_MAX, replies, Bytes::len))
            })
        }),
    }
}

/// Returns the message of a reply, or the pieces of a long one between two [marks](PIECES_MARK).
fn for_gateway<M: Message>(reply: Answer<M>) -> Replies<Bytes> {
    let one = |message| stream::iter([Ok(message)]);
    match reply {
        Answer::Whole(message, None) => one(message.encode_to_vec().into()).boxed(),
        Answer::Whole(message, Some(share)) => one(share.attach(message.encode_to_vec())).boxed(),
        Answer::Long(pieces) => {
            let mark = || one(Bytes::from_static(PIECES_MARK));
            let pieces = pieces.unframed().map_err(Status::from);
            mark().chain(pieces).chain(mark()).boxed()
        }
    }
}

impl Opening {
    /// Decodes and counts the messages of a client. The results are copies, so that a watcher's key does not
    /// keep the message that it came in.
    fn decode<T: Message + Default + 'static>(&self, messages: Requests<Bytes>) -> Requests<T> {
        let counters: Arc<Method> = Arc::clone(&self.head.rpc.counters);
        let client = ClientId::new(None, &self.peer);
        messages
            .and_then(move |message| {
                let length = message.len();
                counters.received(length);
                let decode = move || T::decode(&message[..]).map_err(|error| undecodable(&error));
                async move {
                    if length <= limits::SHORT_REQUEST_BYTES {
                        decode()
                    } else {
                        Box::pin(transcode(client, length as u64, move || Ok(decode()))).await?
                    }
                }
            })
            .boxed()
    }

    /// Admits the call and opens the stream of replies.
    async fn open<R, M, E, F>(
        self,
        request: impl Future<Output = Result<R, Status>>,
        describe: fn(&R) -> About,
        serve: impl FnOnce(Call, R, &mut Count) -> F,
    ) -> Result<Counted<M>, Status>
    where
        E: Into<Status>,
        F: Future<Output = Result<Replies<M>, E>>,
        M: 'static,
    {
        let Opening { host, head, peer } = self;
        let mut count = Count::begin(&host, &head, &peer);
        let deadline = head.deadline();
        let opening = async {
            head.check_encoding()?;
            let request = request.await?;
            let mut call = head
                .admit(&host, peer, &mut count)
                .await
                .inspect_err(|_| count.note_refused(|| describe(&request)))?;
            if host.member.rate_limiter.is_on() {
                Box::pin(head.throttle(&call, &[], &mut count))
                    .await
                    .inspect_err(|_| count.note_throttled(&call, || describe(&request)))?;
                call.bill = count.bill.clone().filter(|_| head.rpc.path != OBSERVE);
            }
            let opening = Box::pin(serve(call, request, &mut count));
            let replies: Result<Replies<M>, Status> =
                count.trace(opening).await.map_err(Into::into);
            replies
        };
        match before(deadline, opening).await {
            Ok(replies) => {
                // Nothing is permitted yet on a stream whose messages are checked, and each has a line.
                if head.rpc.rule != Rule::Messages {
                    count.opened();
                }
                let end = deadline.map(|at| sleep_until(at).map(|()| deadline_exceeded()).boxed());
                let replies = leader_check::until(end, replies);
                let counters = Arc::clone(&head.rpc.counters);
                Ok(Counted { replies, count, counters })
            }
            Err(status) => {
                count.ended(status.code());
                Err(status)
            }
        }
    }
}

/// The replies of a call with their lengths. It counts them, and the call when they end.
struct Counted<M> {
    replies: Replies<M>,
    count: Count,
    counters: Arc<Method>,
}

impl<M: Reply> Stream for Counted<M> {
    type Item = Result<(Answer<M::Message>, usize), Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let answer = match ready!(self.replies.as_mut().poll_next(context)) {
            Some(Ok(reply)) => reply.into_answer(),
            Some(Err(status)) => {
                self.count.ended(status.code());
                return Poll::Ready(Some(Err(status)));
            }
            None => {
                self.count.ended(Code::Ok);
                return Poll::Ready(None);
            }
        };
        let length = match &answer {
            Answer::Whole(message, _) => message.encoded_len(),
            Answer::Long(pieces) => pieces.length as usize,
        };
        self.counters.sent(length as u64);
        self.count.visited(|| length as u64);
        Poll::Ready(Some(Ok((answer, length))))
    }
}
