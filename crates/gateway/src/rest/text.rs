//! Writes the JSON of lists and events piece by piece.
//!
//! JSON needs up to six bytes for each byte of a value, which is more than the member reserves for a reply.
//! A [`Text`] therefore refers to the keys and values in the reply, and escapes them only when the client has
//! room for the next piece.

use std::collections::VecDeque;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::header;
use kvd_api::error::undecodable;
use kvd_api::pb::mvccpb::KeyValue;
use prost::DecodeError;
use serde_json::Value;
use tonic::Status;

use super::problem::Result;
use crate::call::{self, Messages};
use crate::v3::transcoder::{LONG_BYTES, Transcoder, run_long};

/// Number of bytes that are escaped at once. A multiple of 3, so that Base64 is padded only at the end.
const SLICE_BYTES: usize = 6 * 1024;
/// Size of the text that may be in memory, relative to its reply.
const ROOM_FACTOR: usize = 2;
/// Size at which a piece ends even if the reply is larger.
const PIECE_BYTES_MAX: usize = 1 << 20;
/// Characters that JSON allows in a string, but at which Python's `splitlines` would break an event.
const LINE_BREAKS: [(char, &str); 3] = [
    ('\u{85}', "\\u0085"),
    ('\u{2028}', "\\u2028"),
    ('\u{2029}', "\\u2029"),
];

/// A part of a text.
pub(super) enum Part {
    Literal(String),
    /// UTF-8 inside a JSON string.
    Escaped(Bytes),
    Base64(Bytes),
}

/// The parts of one list item or event.
pub(super) type Record = std::result::Result<Vec<Part>, DecodeError>;

/// Returns a record that is written as it is.
pub(super) fn literal(text: impl Into<String>) -> Record {
    Ok(vec![Part::Literal(text.into())])
}

/// Returns a pair as JSON between two texts. A deleted pair has only its key and its mod revision.
pub(super) fn pair_parts(
    pair: KeyValue,
    event_type: Option<&str>,
    is_keys_only: bool,
    [before, after]: [&str; 2],
) -> Vec<Part> {
    let exists = pair.version != 0;
    let mut head = format!("{before}{{");
    if exists {
        head += &format!("\"create_revision\":{},", pair.create_revision);
    }
    let mut parts = Vec::from(open_string(&head, "key", pair.key));
    let mut tail = String::from("\"");
    if exists && pair.lease != 0 {
        tail += &format!(",\"lease\":\"{:x}\"", pair.lease);
    }
    tail += &format!(",\"mod_revision\":{}", pair.mod_revision);
    if let Some(event_type) = event_type {
        tail += &format!(",\"type\":\"{event_type}\"");
    }
    if exists && !is_keys_only {
        parts.extend(open_string(&(tail + ","), "value", pair.value));
        tail = String::from("\"");
    }
    if exists {
        tail += &format!(",\"version\":{}", pair.version);
    }
    parts.push(Part::Literal(tail + "}" + after));
    parts
}

/// Returns `before`, and a field without its closing quote. Bytes that are not UTF-8 go into `NAME_base64`.
pub(super) fn open_string(before: &str, name: &str, bytes: Bytes) -> [Part; 2] {
    let (suffix, content) = match str::from_utf8(&bytes) {
        Ok(_) => ("", Part::Escaped(bytes)),
        Err(_) => ("_base64", Part::Base64(bytes)),
    };
    [
        Part::Literal(format!("{before}\"{name}{suffix}\":\"")),
        content,
    ]
}

impl Part {
    /// Moves the next slice to `piece`. Returns true if it was the last slice.
    fn write_slice(&mut self, piece: &mut String) -> bool {
        match self {
            Part::Literal(text) => {
                piece.push_str(text);
                true
            }
            Part::Base64(bytes) => {
                STANDARD.encode_string(bytes.split_to(bytes.len().min(SLICE_BYTES)), piece);
                bytes.is_empty()
            }
            Part::Escaped(bytes) => {
                // A character that the slice cuts in two is left for the next slice.
                let mut end = bytes.len().min(SLICE_BYTES);
                while bytes.get(end).is_some_and(|byte| byte & 0xc0 == 0x80) {
                    end -= 1;
                }
                let slice = str::from_utf8(&bytes[..end]).expect("UTF-8 is cut between characters");
                let mut quoted = Value::from(slice).to_string();
                if !slice.is_ascii() {
                    for (character, escape) in LINE_BREAKS {
                        quoted = quoted.replace(character, escape);
                    }
                }
                piece.push_str(&quoted[1..quoted.len() - 1]);
                *bytes = bytes.slice(slice.len()..);
                bytes.is_empty()
            }
        }
    }
}

/// The text for one reply of the member.
pub(super) struct Text {
    /// Holds the memory that the member has reserved for the reply and its text.
    reply: Bytes,
    /// The next piece to send, which is empty at the end.
    piece: String,
    /// The rest of the record at which that piece ends.
    parts: VecDeque<Part>,
    records: Box<dyn Iterator<Item = Record> + Send>,
    /// True if no other piece follows.
    is_written: bool,
}

impl Text {
    /// Writes the first piece, so call it in [`Transcoder::convert`].
    pub(super) fn new(
        reply: Bytes,
        records: impl Iterator<Item = Record> + Send + 'static,
    ) -> Result<Text> {
        let mut text = Text {
            reply,
            piece: String::new(),
            parts: VecDeque::new(),
            records: Box::new(records),
            is_written: false,
        };
        text.write_piece()?;
        Ok(text)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.piece.is_empty()
    }

    /// Returns the length of the text, and the text itself if the reply's memory can hold all of it.
    pub(super) fn measure(mut self) -> Result<(usize, Option<Text>)> {
        let room = self.reply.len() * ROOM_FACTOR;
        if !self.is_written {
            // Growing step by step would need the memory twice.
            self.piece.reserve_exact(room + LONG_BYTES);
            self.write_up_to(room)?;
        }
        let mut length = self.piece.len();
        if self.is_written {
            return Ok((length, Some(self)));
        }
        while !self.is_written {
            self.write_piece()?;
            length += self.piece.len();
        }
        Ok((length, None))
    }

    fn piece_bytes(&self) -> usize {
        (self.reply.len() * ROOM_FACTOR).clamp(LONG_BYTES, PIECE_BYTES_MAX)
    }

    fn write_piece(&mut self) -> std::result::Result<(), Status> {
        self.piece.clear();
        self.write_up_to(self.piece_bytes())
    }

    fn write_up_to(&mut self, bytes: usize) -> std::result::Result<(), Status> {
        while !self.is_written && self.piece.len() < bytes {
            if let Some(part) = self.parts.front_mut() {
                if part.write_slice(&mut self.piece) {
                    self.parts.pop_front();
                }
            } else if let Some(record) = self.records.next() {
                self.parts = record.map_err(|error| undecodable(&error))?.into();
            } else {
                self.is_written = true;
            }
        }
        Ok(())
    }

    /// Returns the pieces. A client that pauses in a long text while memory is short loses its connection, so
    /// it cannot mistake half a text for the whole.
    pub(super) fn send(self, transcoder: &Transcoder) -> Messages {
        if self.is_empty() {
            return stream::empty().boxed();
        }
        if self.piece.len() < LONG_BYTES {
            return call::one(self.piece.into());
        }
        let memory = self.reply.len() + self.piece.len();
        let start = (self, transcoder.clone(), false);
        let pieces = stream::try_unfold(start, |(mut text, transcoder, has_more)| async move {
            if has_more {
                let bytes = text.piece_bytes() as u64;
                let write = move || text.write_piece().map(|()| text);
                text = run_long(&*transcoder.rpcs, &transcoder.peer, bytes, write).await??;
            }
            let has_more = !text.is_written;
            let piece = Bytes::from(std::mem::take(&mut text.piece));
            Ok((!piece.is_empty()).then_some((piece, (text, transcoder, has_more))))
        });
        (transcoder.rpcs).lend_pieces(&transcoder.peer, memory, pieces.boxed())
    }

    /// Returns the text as a body. Its `length` lets a proxy that uses HTTP/1.0 notice a broken connection.
    pub(super) fn respond(self, transcoder: &Transcoder, length: usize) -> Response {
        let body = Body::from_stream(self.send(transcoder));
        ([(header::CONTENT_LENGTH, length)], body).into_response()
    }
}
