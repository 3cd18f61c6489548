//! Serves unary RPCs, which have one request and one response.
//!
//! A small response is encoded at once, together with its gRPC prefix. A
//! [long](crate::services::responses::long) one is sent in pieces. As in gRPC for Go, the response is
//! compressed if the request specifies a compression.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use http_body::Body as HttpBody;
use http_body_util::{Full, StreamBody};
use kvd_api::call::{GRPC_PREFIX_BYTES, PeerInfo, grpc_prefix, with_deadline};
use kvd_api::error::{internal, invalid_protobuf};
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::wire::RangeResponse;
use kvd_http2::{FastPathResponse, MessageBytes};
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{Purpose, Reservation};
use kvd_member::limits;
use kvd_telemetry::audit::{Auditable, RequestSummary, RequiredAccess};
use prost::Message;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Status};

use super::count::Count;
use super::head::{Head, Host, TXN, deadline_after};
use super::{incoming, operations, outgoing};
use crate::services::call::{Call, Requests};
use crate::services::leader_check::Replies;
use crate::services::responses::layout::field;
use crate::services::responses::long::{Payload, Pieces, begin_field};

/// A transaction of up to this many bytes is decoded without counting its operations first.
const SMALL_TXN_BYTES: usize = 512;
/// A get sends a pair of at least this many bytes by reference. Copying a smaller one is cheaper, and it may
/// share its buffer with others, which a waiting response would keep in memory.
const SHARED_PAIR_BYTES_MIN: usize = 8 * 1024;

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A response that is ready to be sent.
pub(super) enum Encoded {
    /// The complete message, including its gRPC prefix.
    Whole(MessageBytes),
    /// A message that is encoded while it is sent.
    Long(Pieces),
}

impl Encoded {
    /// Returns the size of the message in bytes, without the gRPC prefix.
    fn length(&self) -> u64 {
        match self {
            Encoded::Whole(framed) => (framed.remaining() - GRPC_PREFIX_BYTES) as u64,
            Encoded::Long(pieces) => pieces.length,
        }
    }
}

/// What a service function may return: a plain message, or a [`Payload`] that may be sent in pieces.
pub(super) trait Encode {
    /// Fails if the message is too long for gRPC.
    fn encode(self) -> Result<Encoded, Status>;
}

impl<M: Message> Encode for M {
    fn encode(self) -> Result<Encoded, Status> {
        Ok(Encoded::Whole(Bytes::from(framed(&self)?).into()))
    }
}

impl<M: Message> Encode for Payload<M> {
    fn encode(self) -> Result<Encoded, Status> {
        match self {
            Payload::Whole(message, None) => message.encode(),
            Payload::Whole(message, Some(reservation)) => {
                Ok(Encoded::Whole(reservation.attach(framed(&message)?).into()))
            }
            Payload::Long(pieces) => Ok(Encoded::Long(pieces)),
        }
    }
}

/// Encodes a message with its gRPC prefix. Before it encodes a large message, it moves other async tasks off
/// this thread so that they are not delayed.
fn framed(message: &impl Message) -> Result<Vec<u8>, Status> {
    let length = message.encoded_len();
    let mut framed = Vec::with_capacity(GRPC_PREFIX_BYTES + length);
    let mut encode = || outgoing::frame(message, length, &mut framed);
    if length <= limits::PIECE_BYTES { encode() } else { kvd_raft::run_blocking_in_place(encode) }?;
    Ok(framed)
}

/// Encodes the response of `Range`, without copying its pair if it has only one, and that is large.
fn encode_range(payload: Payload<RangeResponse>) -> Result<Encoded, Status> {
    if let Payload::Whole(response, None) = &payload
        && let [pair] = &response.kvs[..]
        && pair.len() >= SHARED_PAIR_BYTES_MIN
        && let Some(prefix) = grpc_prefix(response.encoded_len() as u64)
    {
        let mut before = prefix.to_vec();
        RangeResponse { header: response.header, ..RangeResponse::default() }
            .encode_raw(&mut before);
        begin_field(field::KVS, pair.len(), &mut before);
        let after = RangeResponse { header: None, kvs: Vec::new(), ..*response }.encode_to_vec();
        let parts = Bytes::from(before).chain(pair.clone()).chain(Bytes::from(after));
        return Ok(Encoded::Whole(MessageBytes::Parts(Box::new(parts))));
    }
    payload.encode()
}

/// A running service function, which resolves to its encoded response.
type Responding = BoxFuture<'static, Result<Encoded, Status>>;

/// Decodes a message and passes it to the service.
type Start = Box<dyn Fn(Call, Bytes, &mut Count) -> Result<Responding, Status> + Send + Sync>;

/// A unary RPC's service function, with its request and response types erased.
pub(super) struct Handler {
    start: Start,
    /// Summarizes a refused request for the audit log.
    describe: fn(Bytes) -> RequestSummary,
    /// Lists the permissions that a refused request needs, for the log.
    needs: fn(Bytes) -> Vec<RequiredAccess>,
}

pub(super) fn handler<T, A, E, F>(service: fn(Call, T) -> F) -> Handler
where
    T: Message + Default + Auditable + 'static,
    A: Encode + 'static,
    E: Into<Status> + 'static,
    F: Future<Output = Result<A, E>> + Send + 'static,
{
    handler_with_encoder(service, A::encode)
}

pub(super) fn range_handler<F>(service: fn(Call, RangeRequest) -> F) -> Handler
where
    F: Future<Output = crate::error::Result<Payload<RangeResponse>>> + Send + 'static,
{
    handler_with_encoder(service, encode_range)
}

fn handler_with_encoder<T, A, E, F>(
    service: fn(Call, T) -> F,
    encode: impl Fn(A) -> Result<Encoded, Status> + Copy + Send + Sync + 'static,
) -> Handler
where
    T: Message + Default + Auditable + 'static,
    A: 'static,
    E: Into<Status> + 'static,
    F: Future<Output = Result<A, E>> + Send + 'static,
{
    let start: Start = Box::new(move |call, message, count| {
        let request = T::decode(message).map_err(|error| invalid_protobuf(&error))?;
        count.note(&call, &request);
        Ok(Box::pin(
            service(call, request).map(move |answer| answer.map_err(Into::into).and_then(encode)),
        ))
    });
    Handler {
        start,
        describe: |message| T::decode(message).map(|it| it.summary()).unwrap_or_default(),
        needs: |message| T::decode(message).map(|it| it.required_access()).unwrap_or_default(),
    }
}

/// A unary RPC together with parsed headers. Calls that differ only in their timeout can share one.
pub(super) struct Route {
    pub(super) host: Arc<Host>,
    pub(super) head: Head,
    pub(super) handler: Arc<Handler>,
}

/// The request message of a unary call, which may not have arrived yet.
pub(super) enum Incoming {
    /// The message is complete and uncompressed.
    Whole(Bytes),
    /// The message has yet to arrive, or to be checked or decompressed.
    Reading(BoxFuture<'static, Result<Bytes, Status>>),
}

impl Route {
    /// Extracts the message from a complete body, without copying it unless it is compressed or malformed.
    pub(super) fn arrived(&self, peer: &PeerInfo, body: Bytes) -> Incoming {
        match plain(&body, self.limit()) {
            Some(message) => Incoming::Whole(message),
            None => self.arriving(peer, Full::new(body)),
        }
    }

    /// Starts reading the message from a body that may still be arriving.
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

    /// Runs a call from start to end: reads the message, admits and throttles the caller, runs the service,
    /// and reports the outcome.
    pub(super) async fn answer(
        &self,
        peer: PeerInfo,
        timeout: Option<Duration>,
        message: Incoming,
    ) -> Result<Encoded, Status> {
        let Route { host, head, handler } = self;
        let mut count = Count::begin(host, head, &peer);
        let deadline = deadline_after(timeout);
        let answer = {
            let responding = pin!(async {
                head.check_encoding()?;
                let message = match message {
                    Incoming::Whole(message) => message,
                    Incoming::Reading(reading) => reading.await?,
                };
                head.rpc.counters.count_received(message.len());
                let describe = || {
                    self.operations(&message)
                        .map(|_| (handler.describe)(message.clone()))
                        .unwrap_or_default()
                };
                let mut call = head
                    .admit(host, peer, &mut count, &|| self.needs_if_short(&message))
                    .await
                    .inspect_err(|_| count.note_refused(describe))?;
                if host.member.rate_limiter.is_on() {
                    Box::pin(head.throttle(&call, &message, deadline, &mut count))
                        .await
                        .inspect_err(|_| count.note_throttled(&call, describe))?;
                    call.meter.clone_from(&count.meter);
                }
                let _reservation = match self.operations(&message)? as u64 * limits::TXN_OP_BYTES {
                    bytes if bytes <= limits::SHORT_RESPONSE_BYTES as u64 => None,
                    bytes => Some(Box::pin(reserve_decoded(&call, bytes)).await?),
                };
                if call.caller.is_some() {
                    return Box::pin(self.answer_user(call, message, &mut count)).await;
                }
                let responding = (handler.start)(call, message, &mut count)?;
                count.trace(responding).await
            });
            with_deadline(deadline, responding).await
        };
        let code = match &answer {
            Ok(answer) => {
                let length = answer.length();
                head.rpc.counters.count_sent(length);
                count.visited(|| length);
                Code::Ok
            }
            Err(status) => status.code(),
        };
        count.ended(code);
        answer
    }

    /// Counts the operations in an encoded transaction, and fails if there are too many. Returns 0 for small
    /// transactions and for other RPCs.
    fn operations(&self, message: &[u8]) -> Result<usize, Status> {
        if message.len() <= SMALL_TXN_BYTES || self.head.rpc.path != TXN {
            return Ok(0);
        }
        Ok(operations::count(message, self.host.member.config.txn_ops_max)?)
    }

    /// Lists the permissions that a request needs, unless it is large. A caller who was not admitted must not
    /// be able to make the member decode a large message.
    fn needs_if_short(&self, message: &Bytes) -> Vec<RequiredAccess> {
        if message.len() > limits::SHORT_REQUEST_BYTES {
            return Vec::new();
        }
        (self.handler.needs)(message.clone())
    }

    /// Runs an authenticated call, and retries it if users or roles changed after the caller was identified.
    async fn answer_user(
        &self,
        mut call: Call,
        message: Bytes,
        count: &mut Count,
    ) -> Result<Encoded, Status> {
        loop {
            let responding = (self.handler.start)(call.clone(), message.clone(), count)?;
            match count.trace(responding).await {
                Err(refusal) => call.recover(refusal).await.inspect_err(|refusal| {
                    let needs = || (self.handler.needs)(message.clone());
                    call.log_refusal(call.caller.as_ref(), refusal, &needs);
                })?,
                answer => return answer,
            }
        }
    }

    /// Handles a gRPC call. A small, uncompressed reply is returned as bytes rather than as a full HTTP
    /// response, because that is cheaper to send.
    pub(super) async fn reply(
        &self,
        peer: PeerInfo,
        timeout: Option<Duration>,
        message: Incoming,
    ) -> FastPathResponse<Body> {
        match self.answer(peer.clone(), timeout, message).await {
            Ok(Encoded::Whole(framed))
                if self.head.encoding.is_none()
                    && framed.remaining() <= limits::SHORT_RESPONSE_BYTES =>
            {
                FastPathResponse::Message(framed)
            }
            Ok(answer) => FastPathResponse::Response(self.long_response(answer, &peer)),
            Err(status) => FastPathResponse::Response(status.into_http()),
        }
    }

    /// Builds the HTTP response for a message that is large or must be compressed.
    fn long_response(&self, answer: Encoded, peer: &PeerInfo) -> Response<Body> {
        let resources = self.host.member.budget.reclaimer.for_client(peer);
        let length = answer.length();
        let mut pieces = match answer {
            Encoded::Whole(framed) if self.head.encoding.is_some() => {
                stream::once(outgoing::compress(ClientId::new(None, peer), framed.into_bytes()))
                    .boxed()
            }
            Encoded::Whole(framed) => stream::iter([Ok(framed.into_bytes())]).boxed(),
            Encoded::Long(pieces) => return whole(self.head.encoding, pieces.framed(&resources)),
        };
        if length > limits::SHORT_RESPONSE_BYTES as u64 {
            pieces = resources.bytes(length, pieces);
        }
        whole(self.head.encoding, pieces)
    }

    /// Handles an in-process call from the gateway. The reply holds its memory reservation until it is
    /// dropped.
    pub(super) async fn pass(
        &self,
        peer: PeerInfo,
        timeout: Option<Duration>,
        messages: Requests<Bytes>,
    ) -> Result<Replies<Bytes>, Status> {
        let message = Incoming::Reading(Box::pin(only(messages)));
        let message = match self.answer(peer, timeout, message).await? {
            Encoded::Whole(framed) => framed.into_bytes().slice(GRPC_PREFIX_BYTES..),
            Encoded::Long(pieces) => pieces.whole().await?,
        };
        Ok(stream::iter([Ok(message)]).boxed())
    }
}

/// Reserves memory for the decoded request. It is accounted separately from the encoded request, because
/// otherwise the call could wait for memory that it holds itself.
async fn reserve_decoded(call: &Call, bytes: u64) -> Result<Reservation, Status> {
    Ok(call.member.budget.reserve(call.client(), Purpose::Decoded, bytes).await?)
}

/// Builds a gRPC response from its data frames. An error among them becomes the status in the trailers.
pub(super) fn whole(
    encoding: Option<CompressionEncoding>,
    frames: impl Stream<Item = Result<Bytes, Status>> + Unpin + Send + 'static,
) -> Response<Body> {
    response(encoding, StreamBody::new(outgoing::with_trailers(frames)))
}

/// Adds the gRPC content type and the compression header to `body`.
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
    let [is_compressed, length @ ..] = body.first_chunk::<GRPC_PREFIX_BYTES>()?;
    let length = u32::from_be_bytes(*length) as usize;
    let is_plain =
        *is_compressed == 0 && length == body.len() - GRPC_PREFIX_BYTES && length <= limit;
    is_plain.then(|| body.slice(GRPC_PREFIX_BYTES..))
}

/// Returns the single message of a request. Fails if reading fails, or if there is not exactly one.
pub(super) async fn only<T>(
    mut messages: impl Stream<Item = Result<T, Status>> + Unpin,
) -> Result<T, Status> {
    let message = messages.try_next().await?.ok_or_else(|| internal("Missing request message."))?;
    match messages.try_next().await? {
        None => Ok(message),
        Some(_) => Err(internal("More than one request message.")),
    }
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn a_single_large_pair_is_shared_and_the_bytes_stay_the_same() {
        let large = Bytes::from(vec![7; SHARED_PAIR_BYTES_MIN]);
        for (kvs, is_shared) in [
            (vec![large.clone()], true),
            (vec![large.slice(1..)], false),
            (vec![large.clone(), large], false),
        ] {
            let header = Some(ResponseHeader { revision: 300, ..ResponseHeader::default() });
            let response = RangeResponse { header, kvs, more: true, count: 200 };
            let expected = framed(&response).unwrap();
            let Ok(Encoded::Whole(message)) = encode_range(Payload::Whole(response, None)) else {
                panic!("the response was not encoded at once");
            };
            assert_eq!(matches!(message, MessageBytes::Parts(_)), is_shared);
            assert_eq!(message.into_bytes(), expected);
        }
    }
}
