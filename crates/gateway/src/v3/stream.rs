//! RPCs with streams, through the JSON gateway.
//!
//! Requests are JSON objects, one after the other in the POST body. They are sent on as they
//! arrive. Each reply is a line: `{"result":{...}}`. If the call fails, the last line is
//! `{"error":{...}}`. If it fails before the first reply, the HTTP status shows the error, too. For
//! that reason the gateway sends nothing, not even headers, before the first reply.
//!
//! When a client leaves, its body is dropped, which ends the call.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use http::{HeaderName, HeaderValue, header};
use http_body_util::BodyExt;
use kvd_api::error::unknown;
use kvd_api::unread::{REQUEST_UPLOAD_STEPS, attach_guard};
use prost_reflect::MessageDescriptor;
use tokio::time::timeout;
use tonic::Status;

use crate::call::{MemoryReservation, Messages, Replies};
use crate::error::{Error, JSON, Result};
use crate::json::ObjectScanner;
use crate::v3::lines::{Transport, lines};
use crate::v3::transcoder::{INLINE_BYTES_MAX, Transcoder};

/// Name that grpc-gateway gives to the header with the RPC's content type.
const GRPC_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// How long to keep draining a body that was rejected as too large.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads JSON objects from a request body, one at a time.
pub(crate) struct JsonRequestReader {
    body: Body,
    buffer: BytesMut,
    scanner: ObjectScanner,
    transcoder: Transcoder,
    max_bytes: usize,
    /// The body's `Content-Length`, if the client sent one.
    length: Option<usize>,
    /// The memory reservation for a large JSON object that is being read.
    reservation: Option<MemoryReservation>,
    /// Detects a slow upload of a large body. Holds the buffer length that counts as the next step of
    /// progress, and a future that completes if the member wants the memory back before that length is
    /// reached.
    upload_step: Option<(usize, BoxFuture<'static, Status>)>,
}

impl JsonRequestReader {
    /// Creates a reader for the JSON objects in `body`. Each object may be up to `max_bytes` long.
    pub(crate) fn new(
        body: Body,
        transcoder: Transcoder,
        max_bytes: usize,
        length: Option<usize>,
    ) -> JsonRequestReader {
        JsonRequestReader {
            body,
            buffer: BytesMut::new(),
            scanner: ObjectScanner::default(),
            transcoder,
            max_bytes,
            length,
            reservation: None,
            upload_step: None,
        }
    }

    /// Returns the whole body.
    ///
    /// Fails like [`JsonRequestReader::read`].
    pub(crate) async fn read_all(mut self) -> Result<Bytes> {
        while self.read().await? {}
        Ok(self.take(self.buffer.len()))
    }

    /// Like [`JsonRequestReader::read_all`], but if the body is too large, reads and discards the rest before
    /// failing. Over HTTP/2, curl 7 ignores a response that arrives while it is still sending.
    pub(crate) async fn read_all_or_discard(mut self) -> Result<Bytes> {
        let refusal = loop {
            match self.read().await {
                Ok(true) => {}
                Ok(false) => return Ok(self.take(self.buffer.len())),
                Err(refusal @ Error::BodyTooLarge { .. }) => break refusal,
                Err(error) => return Err(error),
            }
        };
        let mut body = std::mem::take(&mut self.body);
        drop(self);
        let drain_body = async { while let Some(Ok(_)) = body.frame().await {} };
        let _drain_result = timeout(DRAIN_TIMEOUT, drain_body).await;
        Err(refusal)
    }

    /// Returns the next object as an encoded message of type `input`, or `None` at the end of the body.
    ///
    /// Fails with [`Error::BadJson`] if it is incomplete or not an object, and like
    /// [`JsonRequestReader::read`] and [`Transcoder::decode`].
    pub(crate) async fn message(&mut self, input: &MessageDescriptor) -> Result<Option<Bytes>> {
        loop {
            if let Some(end) = self.scanner.next_end(&self.buffer)? {
                let object = self.take(end);
                return self.transcoder.decode(input, object).await.map(Some);
            }
            if !self.read().await? {
                return if self.buffer.iter().all(u8::is_ascii_whitespace) {
                    Ok(None)
                } else {
                    Err(Error::BadJson("unexpected EOF".into()))
                };
            }
        }
    }

    /// Removes `length` bytes from the buffer, and attaches the memory reservation to them.
    fn take(&mut self, length: usize) -> Bytes {
        let object_bytes = self.buffer.split_to(length).freeze();
        let Some(reservation) = self.reservation.take() else {
            return object_bytes;
        };
        self.upload_step = None;
        // Copy the remainder, so that it does not keep the large allocation alive.
        self.buffer = BytesMut::from(&self.buffer[..]);
        attach_guard(object_bytes, reservation)
    }

    /// Adds the next piece of the body to the buffer. Returns false at its end.
    ///
    /// Fails with [`Error::BodyTooLarge`] or [`Error::Body`], or like [`Transcoder::reserve`].
    async fn read(&mut self) -> Result<bool> {
        let max = self.max_bytes;
        if self.buffer.len() > max {
            return Err(Error::BodyTooLarge { max });
        }
        let expected_bytes = self.length.map_or(max, |length| length.min(max));
        let buffered_bytes = self.buffer.len();
        if buffered_bytes > INLINE_BYTES_MAX && self.reservation.is_none() {
            self.reservation = Some(self.transcoder.reserve(expected_bytes).await?);
        }
        // The member takes memory back from uploads that have stalled. Restart that wait each time another
        // part of the body arrives, so that a steady upload is not aborted.
        if self.reservation.is_some()
            && self.upload_step.as_ref().is_none_or(|(end, _)| buffered_bytes >= *end)
        {
            let Transcoder { rpcs, peer, .. } = &self.transcoder;
            self.upload_step = Some((
                buffered_bytes + expected_bytes / REQUEST_UPLOAD_STEPS,
                rpcs.reclaimed(peer, expected_bytes),
            ));
        }
        let frame = match &mut self.upload_step {
            Some((_, reclaimed)) => tokio::select! {
                biased;
                frame = self.body.frame() => frame,
                error = reclaimed => return Err(error.into()),
            },
            None => self.body.frame().await,
        };
        match frame {
            Some(Ok(frame)) => {
                self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default())
            }
            Some(Err(error)) => return Err(Error::Body(error.to_string())),
            None => return Ok(false),
        }
        Ok(true)
    }
}

/// Returns the messages of a call: `first`, then the objects of `requests`, each as a message of type
/// `input`.
///
/// As in etcd, an invalid request after the first ends the request stream but not the call, so earlier
/// requests are still answered. A read error on the body does fail the call. It may be the only sign that the
/// client has disconnected, and an idle watch would otherwise stay open forever.
pub(crate) fn messages(
    input: MessageDescriptor,
    first: Option<Bytes>,
    requests: JsonRequestReader,
) -> Messages {
    let state = (input, first, requests);
    let messages = stream::unfold(state, |(input, first, mut requests)| async move {
        let message = match first {
            Some(first) => Ok(first),
            None => match requests.message(&input).await {
                Ok(next) => Ok(next?),
                Err(Error::Body(cause)) => Err(unknown(cause)),
                Err(error) => {
                    tracing::debug!(%error, "closed a request stream after an invalid request");
                    return None;
                }
            },
        };
        Some((message, (input, None, requests)))
    });
    messages.boxed()
}

/// Answers with the replies of a call, each as a line with a message of type `output`.
pub(crate) async fn respond(
    transcoder: Transcoder,
    transport: Transport,
    output: MessageDescriptor,
    replies: Result<Replies>,
) -> Response {
    let mut replies = match replies {
        Ok(replies) => replies,
        Err(error) => return error.into_stream_response(),
    };
    let first = match replies.next().await {
        Ok(first) => first,
        Err(error) => return error.into_stream_response(),
    };
    let Some(first) = first else {
        return Response::new(Body::empty());
    };
    let lines = lines(transcoder, transport, output, first, replies);
    let mut response = Response::new(Body::from_stream(lines));
    set_headers(&mut response);
    // By default, nginx holds back the events of a watch until they fill its buffer.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Sets the headers of a response that came from an RPC.
pub(crate) fn set_headers(response: &mut Response) {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, JSON);
    headers.insert(GRPC_CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
}
