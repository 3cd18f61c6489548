//! Sends the events of a watch as server-sent events.
//!
//! An ID is a position in the history, and is the same on all members. `7` is the end of revision 7, and
//! `8.2` is behind the second event of revision 8. An ID follows its data, so a client that has it has the
//! event. The stream begins with an ID alone, so a client can also resume before its first event.

use std::fmt;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::{HeaderValue, StatusCode};
use kvd_api::call::PIECES_MARK;
use kvd_api::error::{WireError, passed_on};
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use kvd_api::pb::mvccpb::event::EventType;
use kvd_api::unread::keeping;
use kvd_api::wire::{RangeResponse, WatchResponse};
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::problem::{Problem, Result};
use super::query::{Query, bad_value};
use super::read::{RANGE, pair_json};
use super::session::Session;
use crate::call::Replies;
use crate::v3::transcoder::{LONG_BYTES, Transcoder};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// Longest silence. Proxies close connections that are idle for a minute.
const HEARTBEAT: Duration = Duration::from_secs(20);
/// The number of events that stands for all events of a revision.
const ALL: u64 = u64::MAX;

/// The position behind the first `events` events of a revision.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    revision: i64,
    events: u64,
}

impl Position {
    fn end_of(revision: i64) -> Position {
        Position {
            revision,
            events: ALL,
        }
    }

    fn parse(id: &HeaderValue) -> Option<Position> {
        let id = id.to_str().ok()?;
        let position = match id.split_once('.') {
            Some((revision, events)) => Position {
                revision: revision.parse().ok()?,
                events: events.parse().ok()?,
            },
            None => Position::end_of(id.parse().ok()?),
        };
        (position >= Position::end_of(0)).then_some(position)
    }

    /// Returns the first revision with events behind this position.
    fn next_revision(self) -> i64 {
        self.revision.saturating_add((self.events == ALL).into())
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.events {
            ALL => write!(f, "{}", self.revision),
            events => write!(f, "{}.{events}", self.revision),
        }
    }
}

pub(super) async fn watch(session: &mut Session<'_>, query: &Query) -> Result<Response> {
    let start = start(session, query).await?;
    let (key, range_end) = query.bounds();
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision: start.next_revision(),
        progress_notify: true,
        ..WatchCreateRequest::default()
    };
    // A member that is cut off ends the stream, so that the client resumes at another one.
    session
        .head
        .headers
        .insert("grpc-metadata-hasleader", HeaderValue::from_static("true"));
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let (created, replies) = session.call(WATCH, &request).await?;
    check_not_canceled(&WatchResponse::decode(created)?)?;
    let writer = EventWriter {
        sent: start,
        is_keys_only: query.is_keys_only,
        ..EventWriter::default()
    };
    let headers = [
        ("content-type", "text/event-stream"),
        ("x-accel-buffering", "no"),
    ];
    Ok((headers, body(session.transcoder.clone(), replies, writer)).into_response())
}

/// Returns the position at which the stream begins. Reads first, so that a refusal has its HTTP status.
async fn start(session: &mut Session<'_>, query: &Query) -> Result<Position> {
    let mut probe = RangeRequest {
        key: query.bounds().0,
        count_only: true,
        ..RangeRequest::default()
    };
    let reply: RangeResponse = session.ask(RANGE, &probe).await?;
    let current = reply.header.unwrap_or_default().revision;
    let start = match session
        .head
        .headers
        .get("last-event-id")
        .filter(|id| !id.is_empty())
    {
        Some(id) => Position::parse(id).ok_or_else(|| {
            bad_value("Last-Event-ID", id.as_bytes(), "the last id of the stream")
        })?,
        None if query.revision == 0 => Position::end_of(current),
        None => Position::end_of(query.revision - 1),
    };
    if start.revision > current.max(query.revision - 1) {
        let message = format!(
            "Last-Event-ID is ahead of the store's revision {current}, as after a restore: read the current keys, \
             and go on from their revision"
        );
        return Err(Problem::new(StatusCode::GONE, message));
    }
    probe.revision = start.next_revision();
    if probe.revision <= current {
        session.call(RANGE, &probe).await?;
    }
    Ok(start)
}

fn check_not_canceled(response: &WatchResponse) -> Result<()> {
    if response.compact_revision != 0 {
        return Err(Status::from(WireError::Compacted).into());
    }
    if response.canceled {
        return Err(passed_on(Code::Unavailable, &response.cancel_reason).into());
    }
    Ok(())
}

/// Returns the text of a watch. An error is its last event.
fn body(transcoder: Transcoder, replies: Replies, writer: EventWriter) -> Body {
    let first = Bytes::from(format!("id: {}\n\n", writer.sent));
    let Transcoder { rpcs, peer, .. } = transcoder.clone();
    let texts = stream::unfold(Some((transcoder, replies, writer)), |watch| async {
        let (transcoder, mut replies, writer) = watch?;
        Some(match next_text(&transcoder, &mut replies, writer).await {
            Ok((text, writer)) => (text, Some((transcoder, replies, writer))),
            Err(problem) => (
                format!("event: error\ndata: {}\n", problem.to_json()).into(),
                None,
            ),
        })
    });
    // A client that loses a long text loses the connection, so that it takes no half event for a whole one.
    let pieces = stream::iter([first]).chain(texts).flat_map(move |text| {
        if text.len() > LONG_BYTES {
            return rpcs.lend(&peer, text);
        }
        stream::iter((!text.is_empty()).then_some(Ok(text))).boxed()
    });
    Body::from_stream(pieces)
}

async fn next_text(
    transcoder: &Transcoder,
    replies: &mut Replies,
    mut writer: EventWriter,
) -> Result<(Bytes, EventWriter)> {
    let Ok(reply) = timeout(HEARTBEAT, replies.next()).await else {
        return Ok((Bytes::from_static(b":\n\n"), writer));
    };
    let reply = reply?.ok_or_else(|| Status::from(WireError::ServerStopped))?;
    transcoder
        .convert(reply, move |reply| {
            Ok((keeping(writer.write(&reply)?, reply), writer))
        })
        .await?
}

/// Numbers the events, and writes those that the client does not have.
#[derive(Default)]
struct EventWriter {
    /// The position of the client.
    sent: Position,
    /// The position behind the last event of the member.
    received: Position,
    /// True between the two marks of a long reply. A revision may span its pieces.
    is_in_pieces: bool,
    is_keys_only: bool,
}

impl EventWriter {
    fn write(&mut self, reply: &Bytes) -> Result<String> {
        if reply == PIECES_MARK {
            self.is_in_pieces = !self.is_in_pieces;
            return Ok(self.progress(self.received.revision));
        }
        let response = WatchResponse::decode(reply.clone())?;
        check_not_canceled(&response)?;
        if response.events.is_empty() {
            return Ok(self.progress(response.header.unwrap_or_default().revision));
        }
        let mut text = String::new();
        let mut events = response.decode_events()?.into_iter().peekable();
        while let Some(event) = events.next() {
            let kind = match event.r#type() {
                EventType::Put => "put",
                EventType::Delete => "delete",
            };
            let pair = event.kv.unwrap_or_default();
            let revision = pair.mod_revision;
            if revision != self.received.revision {
                self.received = Position {
                    revision,
                    events: 0,
                };
            }
            self.received.events += 1;
            if self.received <= self.sent {
                continue;
            }
            let next = events.peek().and_then(|next| next.kv.as_ref());
            let is_last = next.map_or(!self.is_in_pieces, |next| next.mod_revision != revision);
            self.sent = if is_last {
                Position::end_of(revision)
            } else {
                self.received
            };
            let mut data = pair_json(&pair, self.is_keys_only);
            data["type"] = kind.into();
            text += &format!("event: {kind}\ndata: {data}\nid: {}\n\n", self.sent);
        }
        Ok(text)
    }

    /// Returns the ID for the end of a revision, if that is complete and new to the client.
    fn progress(&mut self, revision: i64) -> String {
        if self.is_in_pieces || Position::end_of(revision) <= self.sent {
            return String::new();
        }
        self.sent = Position::end_of(revision);
        format!("id: {}\n\n", self.sent)
    }
}
