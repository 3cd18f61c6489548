//! RPCs with streams. tonic frames their messages.

use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{Stream, StreamExt, TryStreamExt};
use http::Response;
use kvd_api::call::{PeerInfo, before};
use kvd_api::error::{deadline_exceeded, in_words_of_go, undecodable};
use prost::Message;
use tokio::time::sleep_until;
use tonic::body::Body;
use tonic::codec::{DecodeBuf, Decoder, EncodeBody, EncodeBuf, Encoder, Streaming};
use tonic::{Code, Status};

use super::count::Count;
use super::head::{Head, Host};
use super::unary::{only, response};
use crate::services::call::{Call, Requests};
use crate::services::leader_check::{self, Replies};
use crate::state::auth::Rule;
use crate::telemetry::audit::{About, Describe};
use crate::telemetry::metrics::Method;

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
    M: Message + 'static,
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
    M: Message + 'static,
    E: Into<Status> + 'static,
    F: Future<Output = Result<Replies<M>, E>> + Send + 'static,
{
    handler(move |opening, requests: Requests<T>| {
        let requests = std::future::ready(Ok(requests));
        let describe = |_: &Requests<T>| About::default();
        opening.open(requests, describe, move |call, requests, _| {
            service(call, requests)
        })
    })
}

/// Makes the handler for a function that opens the stream of replies.
fn handler<T, M, F>(
    open: impl Fn(Opening, Requests<T>) -> F + Copy + Send + Sync + 'static,
) -> Handler
where
    T: Message + Default + 'static,
    M: Message + 'static,
    F: Future<Output = Result<Counted<M>, Status>> + Send + 'static,
{
    let respond = move |opening: Opening, body| -> BoxFuture<'static, Response<Body>> {
        let encoding = opening.head.encoding;
        let messages = Messages::<M>::new(&opening.head.rpc.counters);
        let requests = opening.requests(body);
        let opened = open(opening, requests);
        Box::pin(async move {
            match opened.await {
                Ok(replies) => {
                    let (most, unchanged) = (Some(usize::MAX), Default::default());
                    let body = EncodeBody::new_server(messages, replies, encoding, unchanged, most);
                    response(encoding, body)
                }
                Err(status) => status.into_http(),
            }
        })
    };
    let pass = move |opening: Opening, messages: Requests<Bytes>| -> Passing {
        let counters = Arc::clone(&opening.head.rpc.counters);
        let received = Arc::clone(&counters);
        let requests = messages.map(move |message| {
            let message = message?;
            received.received(message.len());
            T::decode(message).map_err(|error| undecodable(&error))
        });
        let opened = open(opening, requests.boxed());
        Box::pin(async move {
            let replies = opened.await?.map_ok(move |reply| {
                let message = Bytes::from(reply.encode_to_vec());
                counters.sent(message.len() as u64);
                message
            });
            Ok(replies.boxed())
        })
    };
    Handler {
        respond: Box::new(respond),
        pass: Box::new(pass),
    }
}

impl Opening {
    /// Returns the messages in the body of a request.
    fn requests<T: Message + Default + 'static>(&self, body: Body) -> Requests<T> {
        let limit = self.host.member.config.message_bytes_max();
        let messages = Messages::new(&self.head.rpc.counters);
        let requests = Streaming::new_request(messages, body, self.head.encoding, Some(limit))
            .map_err(move |status| in_words_of_go(status, limit));
        requests.boxed()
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
            let admitted = head.admit(&host, peer, &mut count).await;
            let call = admitted.inspect_err(|_| count.note_refused(|| describe(&request)))?;
            if host.member.rate_limits.is_any() {
                Box::pin(head.throttle(&call, &[], &mut count)).await?;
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
                Ok(Counted { replies, count })
            }
            Err(status) => {
                count.ended(status.code());
                Err(status)
            }
        }
    }
}

/// The replies of a call that is counted when they end.
struct Counted<M> {
    replies: Replies<M>,
    count: Count,
}

impl<M: Message> Stream for Counted<M> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let reply = ready!(self.replies.as_mut().poll_next(context));
        match &reply {
            Some(Ok(message)) => self.count.visited(|| message.encoded_len() as u64),
            Some(Err(status)) => self.count.ended(status.code()),
            None => self.count.ended(Code::Ok),
        }
        Poll::Ready(reply)
    }
}

/// Encodes or decodes messages, and counts them.
struct Messages<M> {
    counters: Arc<Method>,
    kind: PhantomData<fn() -> M>,
}

impl<M> Messages<M> {
    fn new(counters: &Arc<Method>) -> Messages<M> {
        Messages {
            counters: Arc::clone(counters),
            kind: PhantomData,
        }
    }
}

impl<M: Message + Default> Decoder for Messages<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        self.counters.received(source.remaining());
        let decoded = M::decode(source);
        decoded.map(Some).map_err(|error| undecodable(&error))
    }
}

impl<M: Message> Encoder for Messages<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let length = message.encoded_len();
        into.reserve(length);
        message.encode_raw(into);
        self.counters.sent(length as u64);
        Ok(())
    }
}
