//! Writes the gRPC messages of a stream of replies.
//!
//! Short messages that are ready together become one frame. A [long](crate::services::answers::long) one is
//! sent in pieces, and its stream ends if the client pauses in it while others need the memory. Large ones
//! are compressed on another thread.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream::{self, Stream, StreamExt};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use kvd_api::call::{PREFIX_BYTES, prefix};
use kvd_api::error::{WireError, internal};
use kvd_api::unread;
use kvd_member::admission::ClientId;
use kvd_member::admission::loans::Lender;
use kvd_member::limits::SHORT_REQUEST_BYTES;
use kvd_member::replica::off_thread::transcode;
use prost::Message;
use tonic::Status;

use crate::services::answers::long::Answer;

/// Size from which a frame takes no more messages.
const FRAME_BYTES: usize = 32 * 1024;

/// Appends a message of so many bytes with its prefix.
///
/// Errors: [`WireError::AnswerTooLong`].
pub(super) fn frame(
    message: &impl Message,
    length: usize,
    out: &mut Vec<u8>,
) -> Result<(), Status> {
    let prefix = prefix(length as u64).ok_or(WireError::AnswerTooLong)?;
    out.reserve(PREFIX_BYTES + length);
    out.extend(prefix);
    message.encode_raw(out);
    Ok(())
}

/// Compresses a message with its prefix, in a turn of `client` if it is large.
pub(super) async fn compress(client: ClientId, framed: Bytes) -> Result<Bytes, Status> {
    let length = framed.len();
    if length > SHORT_REQUEST_BYTES {
        let compressing = transcode(client, length as u64, move || Ok(gzip(framed)));
        return compressing.await?;
    }
    gzip(framed)
}

fn gzip(framed: Bytes) -> Result<Bytes, Status> {
    let mut encoder = GzEncoder::new(vec![0; PREFIX_BYTES], Compression::default());
    let written = encoder.write_all(&framed[PREFIX_BYTES..]);
    let finished = written.and_then(|()| encoder.finish());
    let mut bytes = finished.map_err(|error| internal(format!("Error compressing: {error}")))?;
    let prefix = prefix((bytes.len() - PREFIX_BYTES) as u64).ok_or(WireError::AnswerTooLong)?;
    bytes[..PREFIX_BYTES].copy_from_slice(&prefix);
    bytes[0] = 1;
    // The plain message holds the share of the memory.
    Ok(unread::keeping(bytes, framed))
}

/// The bytes of a stream's replies. An error is the last item.
pub(super) struct Framed<S> {
    /// The replies with their lengths. `None` after their end.
    replies: Option<S>,
    /// The client, if it wants compression.
    compresses_for: Option<ClientId>,
    /// Bytes that come before the next reply.
    pending: Option<unread::Items<Bytes>>,
    lender: Lender,
}

impl<S> Framed<S> {
    pub(super) fn new(replies: S, compresses_for: Option<ClientId>, lender: Lender) -> Framed<S> {
        Framed { replies: Some(replies), compresses_for, pending: None, lender }
    }

    /// Adds a reply to `out`, or makes it pending.
    fn add<M: Message>(
        &mut self,
        reply: Answer<M>,
        length: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), Status> {
        let (message, share) = match reply {
            Answer::Whole(message, None) if self.compresses_for.is_none() => {
                return frame(&message, length, out);
            }
            Answer::Whole(message, share) => (message, share),
            Answer::Long(pieces) => {
                self.pending = Some(pieces.framed(&self.lender));
                return Ok(());
            }
        };
        let mut framed = Vec::new();
        frame(&message, length, &mut framed)?;
        let framed = unread::keeping(framed, share);
        let client = self.compresses_for;
        let sending = async move {
            let Some(client) = client else {
                return Ok(framed);
            };
            // Much input may make little output, so a full socket would not end the turn.
            tokio::task::yield_now().await;
            compress(client, framed).await
        };
        self.pending = Some(stream::once(sending).boxed());
        Ok(())
    }
}

impl<M: Message, S> Stream for Framed<S>
where
    S: Stream<Item = Result<(Answer<M>, usize), Status>> + Unpin,
{
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut out = Vec::new();
        while out.is_empty() || (self.pending.is_none() && out.len() < FRAME_BYTES) {
            if let Some(pending) = &mut self.pending {
                match std::task::ready!(pending.poll_next_unpin(context)) {
                    Some(Ok(piece)) => return Poll::Ready(Some(Ok(piece))),
                    Some(Err(status)) => {
                        (self.replies, self.pending) = (None, None);
                        return Poll::Ready(Some(Err(status)));
                    }
                    None => self.pending = None,
                }
            }
            let reply = match &mut self.replies {
                Some(replies) => replies.poll_next_unpin(context),
                None => Poll::Ready(None),
            };
            let added = match reply {
                Poll::Ready(Some(reply)) => {
                    reply.and_then(|(reply, length)| self.add(reply, length, &mut out))
                }
                Poll::Ready(None) if out.is_empty() => return Poll::Ready(None),
                Poll::Pending if out.is_empty() => return Poll::Pending,
                Poll::Ready(None) => {
                    self.replies = None;
                    break;
                }
                Poll::Pending => break,
            };
            if let Err(status) = added {
                self.pending = Some(stream::iter([Err(status)]).boxed());
            }
        }
        Poll::Ready(Some(Ok(out.into())))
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
        let failure = match std::task::ready!(rest.poll_next_unpin(context)) {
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
