//! Writes the JSON of lists and events piece by piece.
//!
//! JSON needs up to six bytes for each byte of a value, which is more than the member reserves for a reply.
//! A [`ChunkedText`] therefore refers to the keys and values in the reply, and escapes them only when the
//! client has room for the next piece.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::header;
use kvd_api::error::invalid_protobuf;
use kvd_api::pb::mvccpb::KeyValue;
use prost::DecodeError;
use serde_json::Value;
use tonic::Status;

use super::problem::Result;
use crate::call::{self, Messages};
use crate::v3::transcoder::{RECLAIMABLE_BYTES_MIN, Transcoder, run_long};

/// Number of bytes that are escaped at once. A multiple of 3, so that Base64 is padded only at the end.
const ESCAPE_SLICE_BYTES: usize = 6 * 1024;
/// The buffered JSON may be this many times as large as the protobuf reply.
const BUFFER_FACTOR: usize = 2;
/// Caps the buffer space that a list gets on top of `BUFFER_FACTOR`. The extra space is for short entries,
/// which grow about fourfold as JSON. It reuses the memory that was reserved for the finished read.
const EXTRA_BUFFER_BYTES_MAX: usize = 4 << 20;
/// The size limit of one piece of the response, however large the reply is.
const PIECE_BYTES_MAX: usize = 1 << 20;
/// Characters that JSON allows in a string, but at which Python's `splitlines` would break an event.
const LINE_BREAKS: [(char, &str); 3] =
    [('\u{85}', "\\u0085"), ('\u{2028}', "\\u2028"), ('\u{2029}', "\\u2029")];

/// Output that is queued for a later piece, and has not been escaped yet.
enum PendingPart {
    Literal(String),
    /// UTF-8 inside a JSON string.
    Escaped(Bytes),
    Base64(Bytes),
}

/// Whether more records follow the list item or event that was just written.
type HasMore = std::result::Result<bool, DecodeError>;

/// The sink for list items and events. Short strings go straight into the current piece, and long ones are
/// queued.
#[derive(Default)]
pub(super) struct Output {
    /// The next piece of JSON to send. Empty once all JSON has been sent.
    piece: String,
    /// The remainder of the item that did not fit into `piece`.
    pending_parts: VecDeque<PendingPart>,
}

impl Output {
    /// Appends formatted text. This method lets the `write!` macro be used on an `Output`.
    pub(super) fn write_fmt(&mut self, text: fmt::Arguments<'_>) {
        if self.pending_parts.is_empty() {
            self.piece.write_fmt(text).expect("a String accepts any text");
        } else {
            self.pending_parts.push_back(PendingPart::Literal(text.to_string()));
        }
    }

    /// Writes a key-value pair as JSON. A deleted pair has only its key and its mod revision.
    pub(super) fn key_value(&mut self, kv: KeyValue, event_type: Option<&str>, is_keys_only: bool) {
        let exists = kv.version != 0;
        if exists {
            write!(self, "{{\"create_revision\":{}", kv.create_revision);
        }
        self.field(if exists { ',' } else { '{' }, "key", kv.key);
        if exists && kv.lease != 0 {
            write!(self, ",\"lease\":\"{:x}\"", kv.lease);
        }
        write!(self, ",\"mod_revision\":{}", kv.mod_revision);
        if let Some(event_type) = event_type {
            write!(self, ",\"type\":\"{event_type}\"");
        }
        if exists && !is_keys_only {
            self.field(',', "value", kv.value);
        }
        if exists {
            write!(self, ",\"version\":{}}}", kv.version);
        } else {
            write!(self, "}}");
        }
    }

    /// Writes the delimiter `before` and a string field. Bytes that are not UTF-8 go into `NAME_base64`.
    pub(super) fn field(&mut self, before: char, name: &str, bytes: Bytes) {
        let (suffix, mut part) = match str::from_utf8(&bytes) {
            Ok(text) if text.len() <= ESCAPE_SLICE_BYTES && text.is_ascii() => {
                write!(self, "{before}\"{name}\":{}", Value::from(text));
                return;
            }
            Ok(_) => ("", PendingPart::Escaped(bytes)),
            Err(_) => ("_base64", PendingPart::Base64(bytes)),
        };
        write!(self, "{before}\"{name}{suffix}\":\"");
        if !self.pending_parts.is_empty() || !part.write_slice(&mut self.piece) {
            self.pending_parts.push_back(part);
        }
        write!(self, "\"");
    }
}

impl PendingPart {
    /// Encodes the next slice of this part and appends it to `piece`. Returns true if nothing remains.
    fn write_slice(&mut self, piece: &mut String) -> bool {
        match self {
            PendingPart::Literal(text) => {
                piece.push_str(text);
                true
            }
            PendingPart::Base64(bytes) => {
                STANDARD.encode_string(bytes.split_to(bytes.len().min(ESCAPE_SLICE_BYTES)), piece);
                bytes.is_empty()
            }
            PendingPart::Escaped(bytes) => {
                // If the slice would end inside a UTF-8 character, leave that character for the next slice.
                let mut end = bytes.len().min(ESCAPE_SLICE_BYTES);
                while bytes.get(end).is_some_and(|byte| byte & 0xc0 == 0x80) {
                    end -= 1;
                }
                let slice = str::from_utf8(&bytes[..end]).expect("UTF-8 is cut between characters");
                let mut json_string = Value::from(slice).to_string();
                if !slice.is_ascii() {
                    for (character, escape) in LINE_BREAKS {
                        if json_string.contains(character) {
                            json_string = json_string.replace(character, escape);
                        }
                    }
                }
                piece.push_str(&json_string[1..json_string.len() - 1]);
                *bytes = bytes.slice(slice.len()..);
                bytes.is_empty()
            }
        }
    }
}

/// The JSON for one RPC reply, generated piece by piece.
pub(super) struct ChunkedText {
    /// Holds the memory that the member has reserved for the reply and its text.
    reply: Bytes,
    output: Output,
    write_record: Box<dyn FnMut(&mut Output) -> HasMore + Send>,
    has_more_records: bool,
    /// True if no other piece follows.
    is_finished: bool,
}

impl ChunkedText {
    /// Generates the first piece, which can be slow, so call this inside [`Transcoder::convert`].
    pub(super) fn new(
        reply: Bytes,
        write_record: impl FnMut(&mut Output) -> HasMore + Send + 'static,
    ) -> Result<ChunkedText> {
        let mut text = ChunkedText {
            reply,
            output: Output::default(),
            write_record: Box::new(write_record),
            has_more_records: true,
            is_finished: false,
        };
        text.write_piece()?;
        Ok(text)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.output.piece.is_empty()
    }

    /// Returns the total length, and the text itself if it fits into the reply's memory reservation.
    pub(super) fn measure(mut self) -> Result<(usize, Option<ChunkedText>)> {
        let buffer_bytes = self.reply.len() * BUFFER_FACTOR;
        let buffer_bytes = buffer_bytes + buffer_bytes.min(EXTRA_BUFFER_BYTES_MAX);
        if !self.is_finished {
            // Allocate once, because growing the string would briefly need twice the memory.
            self.output.piece.reserve_exact(buffer_bytes + RECLAIMABLE_BYTES_MIN);
            self.write_up_to(buffer_bytes)?;
        }
        let mut length = self.output.piece.len();
        if self.is_finished {
            return Ok((length, Some(self)));
        }
        while !self.is_finished {
            self.write_piece()?;
            length += self.output.piece.len();
        }
        Ok((length, None))
    }

    fn target_piece_bytes(&self) -> usize {
        (self.reply.len() * BUFFER_FACTOR).clamp(RECLAIMABLE_BYTES_MIN, PIECE_BYTES_MAX)
    }

    fn write_piece(&mut self) -> std::result::Result<(), Status> {
        self.output.piece.clear();
        self.write_up_to(self.target_piece_bytes())
    }

    fn write_up_to(&mut self, bytes: usize) -> std::result::Result<(), Status> {
        while !self.is_finished && self.output.piece.len() < bytes {
            if let Some(part) = self.output.pending_parts.front_mut() {
                if part.write_slice(&mut self.output.piece) {
                    self.output.pending_parts.pop_front();
                }
            } else if self.has_more_records {
                self.has_more_records = (self.write_record)(&mut self.output)
                    .map_err(|error| invalid_protobuf(&error))?;
            } else {
                self.is_finished = true;
            }
        }
        Ok(())
    }

    /// Returns the JSON as a stream of pieces. If the client stops reading a large response while memory is
    /// short, its connection is aborted, so that it cannot mistake the truncated response for a complete one.
    pub(super) fn send(self, transcoder: &Transcoder) -> Messages {
        if self.is_empty() {
            return stream::empty().boxed();
        }
        if self.output.piece.len() < RECLAIMABLE_BYTES_MIN {
            return call::single_message(self.output.piece.into());
        }
        let memory_bytes = self.reply.len() + self.output.piece.len();
        let initial_state = (self, transcoder.clone(), false);
        let pieces =
            stream::try_unfold(initial_state, |(mut text, transcoder, has_more)| async move {
                if has_more {
                    let bytes = text.target_piece_bytes() as u64;
                    let write = move || text.write_piece().map(|()| text);
                    text = run_long(&*transcoder.rpcs, &transcoder.peer, bytes, write).await??;
                }
                let has_more = !text.is_finished;
                let piece = Bytes::from(std::mem::take(&mut text.output.piece));
                Ok((!piece.is_empty()).then_some((piece, (text, transcoder, has_more))))
            });
        (transcoder.rpcs).reclaimable_pieces(&transcoder.peer, memory_bytes, pieces.boxed())
    }

    /// Returns the JSON as a response with the `Content-Length` `length`. Without that header, an HTTP/1.0
    /// proxy could not detect a truncated body.
    pub(super) fn respond(self, transcoder: &Transcoder, length: usize) -> Response {
        let body = Body::from_stream(self.send(transcoder));
        ([(header::CONTENT_LENGTH, length)], body).into_response()
    }
}
