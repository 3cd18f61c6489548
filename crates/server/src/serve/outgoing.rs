//! Writes the gRPC messages of a stream of replies.
//!
//! Messages never share a DATA frame, because some clients read only one message per frame. A
//! [long](crate::services::responses::long) message is sent in pieces, and its stream is closed if the client
//! stalls while others need the memory. Large messages are compressed on another thread.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream::{self, Stream, StreamExt};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use kvd_api::call::{GRPC_PREFIX_BYTES, grpc_prefix};
use kvd_api::error::{WireError, internal};
use kvd_api::unread;
use kvd_member::admission::ClientId;
use kvd_member::admission::reclaim::ClientResources;
use kvd_member::limits::SHORT_REQUEST_BYTES;
use kvd_member::replica::off_thread::transcode;
use prost::Message;
use tonic::Status;

use crate::services::responses::long::Payload;

/// Appends the gRPC prefix and `message`, whose encoded size is `length`. Fails if that is too long for gRPC.
pub(super) fn frame(
    message: &impl Message,
    length: usize,
    out: &mut Vec<u8>,
) -> Result<(), Status> {
    let prefix = grpc_prefix(length as u64).ok_or(WireError::AnswerTooLong)?;
    out.reserve(GRPC_PREFIX_BYTES + length);
    out.extend(prefix);
    message.encode_raw(out);
    Ok(())
}

/// Gzips a prefixed message. A large one is compressed on another thread, queued fairly as `client`.
pub(super) async fn compress(client: ClientId, framed: Bytes) -> Result<Bytes, Status> {
    let length = framed.len();
    if length > SHORT_REQUEST_BYTES {
        return transcode(client, length as u64, move || Ok(gzip(framed))).await?;
    }
    gzip(framed)
}

fn gzip(framed: Bytes) -> Result<Bytes, Status> {
    let mut encoder = GzEncoder::new(vec![0; GRPC_PREFIX_BYTES], Compression::default());
    let mut bytes = encoder
        .write_all(&framed[GRPC_PREFIX_BYTES..])
        .and_then(|()| encoder.finish())
        .map_err(|error| internal(format!("Error compressing: {error}")))?;
    let prefix =
        grpc_prefix((bytes.len() - GRPC_PREFIX_BYTES) as u64).ok_or(WireError::AnswerTooLong)?;
    bytes[..GRPC_PREFIX_BYTES].copy_from_slice(&prefix);
    bytes[0] = 1;
    // Keep the uncompressed message alive until this one is sent, because it holds the memory reservation.
    Ok(unread::attach_guard(bytes, framed))
}

/// Encodes a stream of replies as gRPC frames. The caller must stop at the first error.
pub(super) struct Framed<S> {
    /// The replies with their encoded lengths.
    replies: S,
    /// The client on whose behalf replies are compressed, for fair queuing. `None` if they are not
    /// compressed.
    compresses_for: Option<ClientId>,
    /// Bytes that must be sent before the next reply is polled.
    pending: Option<unread::ResponseStream<Bytes>>,
    resources: ClientResources,
}

impl<S> Framed<S> {
    pub(super) fn new(
        replies: S,
        compresses_for: Option<ClientId>,
        resources: ClientResources,
    ) -> Framed<S> {
        Framed { replies, compresses_for, pending: None, resources }
    }

    /// Returns the bytes of an uncompressed, whole reply. Any other reply goes into `pending`.
    fn encode<M: Message>(
        &mut self,
        reply: Payload<M>,
        length: usize,
    ) -> Result<Option<Bytes>, Status> {
        let (message, reservation) = match reply {
            Payload::Whole(message, reservation) => (message, reservation),
            Payload::Long(pieces) => {
                self.pending = Some(pieces.framed(&self.resources));
                return Ok(None);
            }
        };
        let mut framed = Vec::new();
        frame(&message, length, &mut framed)?;
        let framed = match reservation {
            Some(reservation) => reservation.attach(framed),
            None => framed.into(),
        };
        let Some(client) = self.compresses_for else {
            return Ok(Some(framed));
        };
        let compression = async move {
            // Yield explicitly: data that compresses well never fills the socket, and would hog the thread.
            tokio::task::yield_now().await;
            compress(client, framed).await
        };
        self.pending = Some(stream::once(compression).boxed());
        Ok(None)
    }
}

impl<M: Message, S> Stream for Framed<S>
where
    S: Stream<Item = Result<(Payload<M>, usize), Status>> + Unpin,
{
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pending) = &mut self.pending
                && let Some(piece) = ready!(pending.poll_next_unpin(context))
            {
                return Poll::Ready(Some(piece));
            }
            self.pending = None;
            let Some((reply, length)) = ready!(self.replies.poll_next_unpin(context)?) else {
                return Poll::Ready(None);
            };
            if let Some(framed) = self.encode(reply, length)? {
                return Poll::Ready(Some(Ok(framed)));
            }
        }
    }
}

/// Returns the frames of a body: the `bytes`, then the trailers with their status.
pub(super) fn with_trailers(
    bytes: impl Stream<Item = Result<Bytes, Status>> + Unpin,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    let mut bytes = Some(bytes);
    stream::poll_fn(move |context| {
        let Some(rest) = &mut bytes else {
            return Poll::Ready(None);
        };
        let failure = match ready!(rest.poll_next_unpin(context)) {
            Some(Ok(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
            end => end.and_then(Result::err),
        };
        let mut trailers = HeaderMap::new();
        let written = match failure {
            Some(status) => status.add_header(&mut trailers),
            None => {
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
                Ok(())
            }
        };
        bytes = None;
        Poll::Ready(Some(written.map(|()| Frame::trailers(trailers))))
    })
}
