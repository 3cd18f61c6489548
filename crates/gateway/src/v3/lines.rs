//! Writes the replies of a stream as lines of JSON.
//!
//! Each line is one HTTP chunk, because many clients parse chunk by chunk.
//!
//! Only a reply that is too large for that arrives as [several messages](SPLIT_RESPONSE_MARKER). Each is
//! converted when the client is ready to receive it, and the JSON fragments form one line. A watch therefore
//! holds only one such message in memory, however large the revision is.
//!
//! ```text
//!   mark        {"header":…}    {"events":[a,b]}   {"events":[c]}   mark
//!   {"result":  {"header":…     ,"events":[a,b     ,c               ]}}
//! ```

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::stream::{self, Stream, TryStreamExt};
use http::Version;
use http::request::Parts;
use kvd_api::call::SPLIT_RESPONSE_MARKER;
use kvd_api::error::WireError;
use prost_reflect::MessageDescriptor;
use tonic::Status;

use crate::call::{Messages, Replies, single_message};
use crate::error::{Error, Result};
use crate::v3::transcoder::{RECLAIMABLE_BYTES_MIN, Transcoder};

/// The prefix and suffix that wrap each reply's JSON to form one line of the stream.
const LINE_WRAPPER: [&str; 2] = ["{\"result\":", "}\n"];

/// The protocol that carries the lines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Http1,
    /// Splits a large line into frames in any case.
    Http2,
    /// Cannot split a line. The request has this value as an extension.
    WebSocket,
}

impl Transport {
    pub(crate) fn of(head: &Parts) -> Transport {
        match head.extensions.get() {
            Some(transport) => *transport,
            None if head.version == Version::HTTP_2 => Transport::Http2,
            None => Transport::Http1,
        }
    }
}

/// The kind of message that comes next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpectedMessage {
    Reply,
    Head,
    FirstItems,
    MoreItems,
}

struct LineEncoder {
    transcoder: Transcoder,
    transport: Transport,
    reply_type: MessageDescriptor,
    first_reply: Option<Bytes>,
    replies: Replies,
    expected: ExpectedMessage,
    /// The remaining chunks of the last converted message.
    unsent_chunks: Option<Messages>,
    /// True if a line has begun and not ended.
    is_mid_line: bool,
}

/// Converts the reply `first_reply` and the following `replies`, of type `reply_type`, to JSON lines. An
/// error becomes the last line.
pub(crate) fn lines(
    transcoder: Transcoder,
    transport: Transport,
    reply_type: MessageDescriptor,
    first_reply: Bytes,
    replies: Replies,
) -> impl Stream<Item = Result<Bytes, Infallible>> {
    let lines = LineEncoder {
        transcoder,
        transport,
        reply_type,
        first_reply: Some(first_reply),
        replies,
        expected: ExpectedMessage::Reply,
        unsent_chunks: None,
        is_mid_line: false,
    };
    stream::unfold(Some(lines), |lines| async move {
        let mut lines = lines?;
        match lines.next().await.transpose()? {
            Ok(text) => {
                lines.is_mid_line = !text.ends_with(b"\n");
                Some((Ok(text), Some(lines)))
            }
            Err(error) => {
                let line_break = if lines.is_mid_line { "\n" } else { "" };
                let error_line = format!("{line_break}{}", error.to_stream_line());
                Some((Ok(error_line.into()), None))
            }
        }
    })
}

impl LineEncoder {
    /// Returns the next part of the text, or `None` at its end.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(unsent_chunks) = &mut self.unsent_chunks
                && let Some(text) = unsent_chunks.try_next().await?
            {
                return Ok(Some(text));
            }
            self.unsent_chunks = None;
            let message = match self.first_reply.take() {
                Some(first_reply) => Some(first_reply),
                None => self.replies.next().await?,
            };
            let Some(message) = message else {
                return Ok(None);
            };
            let (separator, text) = self.convert(message).await?;
            // Without HTTP/2, only the socket can tell a slow client from a stalled one. To reclaim the
            // text, the member closes that socket.
            let is_whole = self.transport != Transport::Http2;
            if separator.is_empty() && (is_whole || text.len() <= RECLAIMABLE_BYTES_MIN) {
                return Ok(Some(text));
            }
            let Transcoder { rpcs, peer, .. } = &self.transcoder;
            self.unsent_chunks =
                Some(if is_whole { single_message(text) } else { rpcs.reclaimable(peer, text) });
            if !separator.is_empty() {
                return Ok(Some(separator.into()));
            }
        }
    }

    /// Converts a message. Returns the separator to send first, and the JSON.
    async fn convert(&mut self, message: Bytes) -> Result<(&'static str, Bytes)> {
        let expected = self.expected;
        if message == SPLIT_RESPONSE_MARKER {
            if self.transport == Transport::WebSocket {
                return Err(Status::from(WireError::NoMemory).into());
            }
            let (next, text) = match expected {
                ExpectedMessage::Reply => (ExpectedMessage::Head, LINE_WRAPPER[0]),
                _ => (ExpectedMessage::Reply, "]}}\n"),
            };
            self.expected = next;
            return Ok(("", text.into()));
        }
        let wrapper = match expected {
            ExpectedMessage::Reply => LINE_WRAPPER,
            _ => ["", ""],
        };
        let text = self.transcoder.encode(&self.reply_type, message, wrapper).await?;
        let (next, separator, part) = match expected {
            ExpectedMessage::Reply => return Ok(("", text)),
            ExpectedMessage::Head => (ExpectedMessage::FirstItems, "", text.strip_suffix(b"}")),
            ExpectedMessage::FirstItems => {
                (ExpectedMessage::MoreItems, ",", items_after(&text, b'{'))
            }
            ExpectedMessage::MoreItems => {
                (ExpectedMessage::MoreItems, ",", items_after(&text, b'['))
            }
        };
        self.expected = next;
        let part = part.ok_or_else(|| {
            Error::BadReply("a chunk of a large response is unexpectedly empty".into())
        })?;
        Ok((separator, text.slice_ref(part)))
    }
}

/// Returns the JSON in `text` after the first `bracket`, without the closing `]}`.
fn items_after(text: &[u8], bracket: u8) -> Option<&[u8]> {
    let start = text.iter().position(|byte| *byte == bracket)? + 1;
    text[start..].strip_suffix(b"]}")
}
