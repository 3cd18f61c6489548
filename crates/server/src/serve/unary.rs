//! RPCs with one message each way.
//!
//! A short answer is encoded at once, together with its prefix. A [long](crate::services::answers::long) one
//! is sent in pieces. An answer is compressed if the request names a compression, as in gRPC for Go.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use http_body::Body as HttpBody;
use http_body_util::{Full, StreamBody};
use kvd_api::call::{PREFIX_BYTES, PeerInfo, before};
use kvd_api::error::{internal, undecodable};
use kvd_http2::Quick;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{Share, Use};
use kvd_member::limits;
use kvd_telemetry::audit::{About, Describe};
use prost::Message;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Status};

use super::count::Count;
use super::head::{Head, Host};
use super::{incoming, operations, outgoing};
use crate::services::answers::long::{Answer, Pieces};
use crate::services::call::{Call, Requests};
use crate::services::leader_check::Replies;

/// The RPC whose message may be much larger in memory than on the wire.
const TXN: &str = "/etcdserverpb.KV/Txn";
/// Size up to which that does not matter, in bytes.
const SMALL_TXN_BYTES: usize = 512;

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An encoded answer.
pub(super) enum Encoded {
    /// A message with its prefix.
    Whole(Bytes),
    /// A message that is encoded while it is sent.
    Long(Pieces),
}

impl Encoded {
    /// Returns the size of the message.
    fn length(&self) -> u64 {
        match self {
            Encoded::Whole(framed) => (framed.len() - PREFIX_BYTES) as u64,
            Encoded::Long(pieces) => pieces.length,
        }
    }
}

/// The result of a handler.
pub(super) trait Encode {
    /// Encodes the answer.
    ///
    /// Errors: those of [`outgoing::frame`].
    fn encode(self) -> Result<Encoded, Status>;
}

impl<M: Message> Encode for M {
    fn encode(self) -> Result<Encoded, Status> {
        Ok(Encoded::Whole(framed(&self)?.into()))
    }
}

impl<M: Message> Encode for Answer<M> {
    fn encode(self) -> Result<Encoded, Status> {
        match self {
            Answer::Whole(message, None) => message.encode(),
            Answer::Whole(message, Some(share)) => {
                Ok(Encoded::Whole(share.attach(framed(&message)?)))
            }
            Answer::Long(pieces) => Ok(Encoded::Long(pieces)),
        }
    }
}

/// Encodes a message with its prefix.
fn framed(message: &impl Message) -> Result<Vec<u8>, Status> {
    let length = message.encoded_len();
    let mut framed = Vec::with_capacity(PREFIX_BYTES + length);
    let mut encode = || outgoing::frame(message, length, &mut framed);
    if length <= limits::PIECE_BYTES { encode() } else { kvd_raft::let_others_run(encode) }?;
    Ok(framed)
}

/// The work of a handler.
type Answering = BoxFuture<'static, Result<Encoded, Status>>;

/// Decodes a message and passes it to the service.
type Start = Box<dyn Fn(Call, Bytes, &mut Count) -> Result<Answering, Status> + Send + Sync>;

/// Takes the messages of an RPC.
pub(super) struct Handler {
    start: Start,
    /// Returns the content of a message, for the audit log.
    describe: fn(Bytes) -> About,
}

/// Makes the handler for a function of a service.
pub(super) fn handler<T, A, E, F>(service: fn(Call, T) -> F) -> Handler
where
    T: Message + Default + Describe + 'static,
    A: Encode + 'static,
    E: Into<Status> + 'static,
    F: Future<Output = Result<A, E>> + Send + 'static,
{
    let start: Start = Box::new(move |call, message, count| {
        let request = T::decode(message).map_err(|error| undecodable(&error))?;
        count.note(&call, &request);
        Ok(Box::pin(
            service(call, request)
                .map(|answer| answer.map_err(Into::into).and_then(Encode::encode)),
        ))
    });
    Handler {
        start,
        describe: |message| T::decode(message).map(|it| it.about()).unwrap_or_default(),
    }
}

/// The calls to an RPC that have the same headers.
pub(super) struct Route {
    pub(super) host: Arc<Host>,
    pub(super) head: Head,
    pub(super) handler: Arc<Handler>,
}

/// The message of a call.
pub(super) enum Incoming {
    /// It is whole and uncompressed.
    Whole(Bytes),
    /// It must still arrive, or be checked or decompressed.
    Reading(BoxFuture<'static, Result<Bytes, Status>>),
}

impl Route {
    /// Returns the message in a body that has arrived.
    pub(super) fn arrived(&self, peer: &PeerInfo, body: Bytes) -> Incoming {
        match plain(&body, self.limit()) {
            Some(message) => Incoming::Whole(message),
            None => self.arriving(peer, Full::new(body)),
        }
    }

    /// Reads the message in any body.
    pub(super) fn arriving<B>(&self, peer: &PeerInfo, body: B) -> Incoming
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let messages = incoming::messages(&self.host.member, &self.head, peer, Body::new(body));
        Incoming::Reading(Box::pin(only(messages)))
    }

    fn limit(&self) -> usize {
        self.host.member.config.message_bytes_max()
    }

    /// Answers a call.
    pub(super) async fn answer(
        &self,
        peer: PeerInfo,
        message: Incoming,
    ) -> Result<Encoded, Status> {
        let Route { host, head, handler } = self;
        let mut count = Count::begin(host, head, &peer);
        let answer = {
            let answering = pin!(async {
                head.check_encoding()?;
                let message = match message {
                    Incoming::Whole(message) => message,
                    Incoming::Reading(reading) => reading.await?,
                };
                head.rpc.counters.received(message.len());
                let describe = || {
                    let about =
                        self.operations(&message).map(|_| (handler.describe)(message.clone()));
                    about.unwrap_or_default()
                };
                let mut call = head
                    .admit(host, peer, &mut count)
                    .await
                    .inspect_err(|_| count.note_refused(describe))?;
                if host.member.rate_limiter.is_on() {
                    Box::pin(head.throttle(&call, &message, &mut count))
                        .await
                        .inspect_err(|_| count.note_throttled(&call, describe))?;
                    call.bill.clone_from(&count.bill);
                }
                let _memory_share = match self.operations(&message)? as u64 * limits::TXN_OP_BYTES {
                    bytes if bytes <= limits::SHORT_ANSWER_BYTES as u64 => None,
                    bytes => Some(Box::pin(reserve_decoded(&call, bytes)).await?),
                };
                if call.caller.is_some() {
                    return Box::pin(self.answer_user(call, message, &mut count)).await;
                }
                let answering = (handler.start)(call, message, &mut count)?;
                count.trace(answering).await
            });
            before(head.deadline(), answering).await
        };
        let code = match &answer {
            Ok(answer) => {
                let length = answer.length();
                head.rpc.counters.sent(length);
                count.visited(|| length);
                Code::Ok
            }
            Err(status) => status.code(),
        };
        count.ended(code);
        answer
    }

    /// Returns the number of operations in the message of a transaction, or 0 if they cannot be many.
    ///
    /// Errors: those of [`operations::count`].
    fn operations(&self, message: &[u8]) -> Result<usize, Status> {
        if message.len() <= SMALL_TXN_BYTES || self.head.rpc.path != TXN {
            return Ok(0);
        }
        Ok(operations::count(message, self.host.member.config.txn_ops_max)?)
    }

    /// Answers the call of a user, who may become outdated on the way.
    async fn answer_user(
        &self,
        mut call: Call,
        message: Bytes,
        count: &mut Count,
    ) -> Result<Encoded, Status> {
        loop {
            let answering = (self.handler.start)(call.clone(), message.clone(), count)?;
            match count.trace(answering).await {
                Err(refusal) => call.recover(refusal).await?,
                answer => return answer,
            }
        }
    }

    /// Answers a call over HTTP/2.
    pub(super) async fn reply(&self, peer: PeerInfo, message: Incoming) -> Quick<Body> {
        match self.answer(peer.clone(), message).await {
            Ok(Encoded::Whole(framed))
                if self.head.encoding.is_none() && framed.len() <= limits::SHORT_ANSWER_BYTES =>
            {
                Quick::Message(framed)
            }
            Ok(answer) => Quick::Response(self.long_response(answer, &peer)),
            Err(status) => Quick::Response(status.into_http()),
        }
    }

    /// Makes the response for an answer that is long, or that is compressed for a client.
    fn long_response(&self, answer: Encoded, peer: &PeerInfo) -> Response<Body> {
        let lender = self.host.member.budget.loans.to(peer);
        let length = answer.length();
        let mut pieces = match answer {
            Encoded::Whole(framed) if self.head.encoding.is_some() => {
                stream::once(outgoing::compress(ClientId::new(None, peer), framed)).boxed()
            }
            Encoded::Whole(framed) => stream::iter([Ok(framed)]).boxed(),
            Encoded::Long(pieces) => return whole(self.head.encoding, pieces.framed(&lender)),
        };
        if length > limits::SHORT_ANSWER_BYTES as u64 {
            pieces = lender.bytes(length, pieces);
        }
        whole(self.head.encoding, pieces)
    }

    /// Answers a call in process. The reply holds the memory that it takes.
    pub(super) async fn pass(
        &self,
        peer: PeerInfo,
        messages: Requests<Bytes>,
    ) -> Result<Replies<Bytes>, Status> {
        let message = Incoming::Reading(Box::pin(only(messages)));
        let message = match self.answer(peer, message).await? {
            Encoded::Whole(framed) => framed.slice(PREFIX_BYTES..),
            Encoded::Long(pieces) => pieces.whole().await?,
        };
        Ok(stream::iter([Ok(message)]).boxed())
    }
}

/// Waits for the memory that the decoded message of `call` takes. Its encoded form may have a share already,
/// so this is in another account.
async fn reserve_decoded(call: &Call, bytes: u64) -> Result<Share, Status> {
    let budget = &call.member.budget;
    Ok(budget.share(call.client(), Use::Decoded, bytes).await?)
}

/// Makes a response from the frames of its body. An error among them becomes its status.
pub(super) fn whole(
    encoding: Option<CompressionEncoding>,
    frames: impl Stream<Item = Result<Bytes, Status>> + Unpin + Send + 'static,
) -> Response<Body> {
    response(encoding, StreamBody::new(outgoing::with_trailers(frames)))
}

/// Makes a response whose messages have this compression.
fn response<B>(encoding: Option<CompressionEncoding>, body: B) -> Response<Body>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let mut response = Response::new(Body::new(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if encoding.is_some() {
        headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
    }
    response
}

/// Returns the only message in a body. Returns `None` if it is compressed, too long or not the only one.
fn plain(body: &Bytes, limit: usize) -> Option<Bytes> {
    let [is_compressed, length @ ..] = body.first_chunk::<PREFIX_BYTES>()?;
    let length = u32::from_be_bytes(*length) as usize;
    let is_plain = *is_compressed == 0 && length == body.len() - PREFIX_BYTES && length <= limit;
    is_plain.then(|| body.slice(PREFIX_BYTES..))
}

/// Returns the only message of a client.
///
/// Errors: those of reading, and an internal one for any other number of messages.
pub(super) async fn only<T>(
    mut messages: impl Stream<Item = Result<T, Status>> + Unpin,
) -> Result<T, Status> {
    let message = messages.try_next().await?.ok_or_else(|| internal("Missing request message."))?;
    match messages.try_next().await? {
        None => Ok(message),
        Some(_) => Err(internal("More than one request message.")),
    }
}
