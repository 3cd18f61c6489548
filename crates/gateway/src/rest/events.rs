//! Numbers the events of a watch, and writes them as server-sent events.
//!
//! An ID is a position in the history, and is the same on all members. `7` is the end of revision 7, and
//! `8.2` is just after the second event of revision 8. The ID is sent after the data, so a client that has
//! the ID has the whole event. A `progress` event tells the client that it has all events up to its ID.

use std::fmt;

use bytes::Bytes;
use http::HeaderValue;
use kvd_api::call::SPLIT_RESPONSE_MARKER;
use kvd_api::pb::etcdserverpb::RangeStreamResponse;
use kvd_api::pb::mvccpb::event::EventType;
use kvd_api::pb::mvccpb::{Event, KeyValue};
use prost::Message;

use super::problem::Result;
use super::text::{ChunkedText, Output};
use super::watcher;

/// The value of `Position::events` that means the end of the revision.
const WHOLE_REVISION: u64 = u64::MAX;

/// The position after the first `events` events of a revision.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) revision: i64,
    events: u64,
}

impl Position {
    pub(super) fn end_of(revision: i64) -> Position {
        Position { revision, events: WHOLE_REVISION }
    }

    pub(super) fn parse(id: &HeaderValue) -> Option<Position> {
        let id = id.to_str().ok()?;
        let position = match id.split_once('.') {
            Some((revision, events)) => {
                Position { revision: revision.parse().ok()?, events: events.parse().ok()? }
            }
            None => Position::end_of(id.parse().ok()?),
        };
        (position >= Position::end_of(0)).then_some(position)
    }

    /// Returns the first revision with events after this position.
    pub(super) fn next_revision(self) -> i64 {
        self.revision.saturating_add((self.events == WHOLE_REVISION).into())
    }

    /// Formats a `progress` event that tells the client this position. It includes data because some
    /// libraries ignore an event that has only an ID. It is named so that it does not reach the client's
    /// `onmessage` handler.
    pub(super) fn progress_event(self) -> String {
        let revision = self.revision - i64::from(self.events != WHOLE_REVISION);
        format!("event: progress\ndata: {{\"revision\":{revision}}}\nid: {self}\n\n")
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.events {
            WHOLE_REVISION => write!(f, "{}", self.revision),
            events => write!(f, "{}.{events}", self.revision),
        }
    }
}

/// Numbers the events, and writes those that the client does not have.
#[derive(Clone, Copy, Default)]
pub(super) struct EventWriter {
    /// The position up to which the client has all events.
    pub(super) sent_position: Position,
    /// The position after the last event received from the watch.
    received_position: Position,
    /// True while a large watch response is arriving as several messages. One revision's events may span
    /// several of those messages.
    is_in_split_response: bool,
    is_keys_only: bool,
}

impl EventWriter {
    pub(super) fn new(start: Position, is_keys_only: bool) -> EventWriter {
        EventWriter { sent_position: start, is_keys_only, ..EventWriter::default() }
    }

    /// Converts a RangeStream reply to `put` events. The events have no IDs, because a client cannot resume
    /// in the middle of the initial keys.
    pub(super) fn write_keys(self, reply: Bytes) -> Result<ChunkedText> {
        let chunk = RangeStreamResponse::decode(reply.clone())?;
        let mut kvs = chunk.range_response.unwrap_or_default().kvs.into_iter();
        ChunkedText::new(reply, move |output| {
            let Some(kv) = kvs.next() else {
                return Ok(false);
            };
            self.begin_event(output, "put", KeyValue::decode(kv)?);
            write!(output, "\n\n");
            Ok(true)
        })
    }

    /// Converts a reply of the Watch RPC to server-sent events.
    pub(super) fn write_changes(&mut self, reply: Bytes) -> Result<ChunkedText> {
        if reply == SPLIT_RESPONSE_MARKER {
            self.is_in_split_response = !self.is_in_split_response;
            return self.write_progress(self.received_position.revision);
        }
        let response = watcher::decode(reply.clone())?;
        if response.events.is_empty() {
            return self.write_progress(response.header.unwrap_or_default().revision);
        }
        let ids = self.assign_ids(&response.events)?;
        let already_sent_count = response.events.len() - ids.len();
        let mut events = response.events.into_iter().skip(already_sent_count).zip(ids);
        let writer = *self;
        ChunkedText::new(reply, move |output| {
            let Some((encoded, id)) = events.next() else {
                return Ok(false);
            };
            let event = Event::decode(encoded)?;
            let kind = match event.r#type() {
                EventType::Put => "put",
                EventType::Delete => "delete",
            };
            writer.begin_event(output, kind, event.kv.unwrap_or_default());
            write!(output, "\nid: {id}\n\n");
            Ok(true)
        })
    }

    fn begin_event(self, output: &mut Output, kind: &str, kv: KeyValue) {
        write!(output, "event: {kind}\ndata: ");
        output.key_value(kv, Some(kind), self.is_keys_only);
    }

    /// Numbers `events`, and returns the IDs of those that the client has not received yet. These are always
    /// at the end of `events`.
    fn assign_ids(&mut self, events: &[Bytes]) -> Result<Vec<Position>> {
        let mut ids: Vec<Position> = Vec::new();
        for encoded in events {
            let kv = Event::decode(encoded.clone())?.kv.unwrap_or_default();
            if kv.mod_revision != self.received_position.revision {
                self.received_position = Position { revision: kv.mod_revision, events: 0 };
                if let Some(last) = ids.last_mut() {
                    last.events = WHOLE_REVISION;
                }
            }
            self.received_position.events += 1;
            if self.received_position > self.sent_position {
                ids.push(self.received_position);
            }
        }
        if let Some(last) = ids.last_mut() {
            if !self.is_in_split_response {
                last.events = WHOLE_REVISION;
            }
            self.sent_position = *last;
        }
        Ok(ids)
    }

    /// Writes a `progress` event for the end of `revision`. Writes nothing if more events of the revision may
    /// follow, or the client is already that far.
    fn write_progress(&mut self, revision: i64) -> Result<ChunkedText> {
        let mut text = String::new();
        if !self.is_in_split_response && Position::end_of(revision) > self.sent_position {
            self.sent_position = Position::end_of(revision);
            text = self.sent_position.progress_event();
        }
        ChunkedText::new(Bytes::new(), move |output| {
            write!(output, "{text}");
            Ok(false)
        })
    }
}
