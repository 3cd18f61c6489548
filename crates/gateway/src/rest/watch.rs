//! Sends a watch as a stream of [server-sent events](super::events).
//!
//! A stream begins with a `progress` event, so a client can resume before the first change. With `initial`, a
//! client that has no position to resume from gets the current keys first:
//!
//! ```text
//! event: reset    id: reset    a reconnect with this ID starts over
//! event: put                   for each key at revision 7, read with RangeStream
//! event: synced   id: 7
//! event: delete   id: 8        the changes after revision 7
//! ```
//!
//! A browser's `EventSource` reconnects when a stream ends, but gives up at any status other than 200. So
//! clients that accept `text/event-stream` get a temporary failure as an `error` event.

use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use kvd_api::pb::etcdserverpb::RangeRequest;
use tokio::time::{Instant, timeout};

use super::events::{EventWriter, Position};
use super::problem::{Problem, Result, bad_value};
use super::query::{Query, is_watch};
use super::read::{RANGE, current_revision};
use super::session::Session;
use super::watcher::Watcher;
use crate::call::{self, Messages, Replies};
use crate::login::basic_credentials;

const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const HEADERS: [(&str, &str); 2] =
    [("content-type", "text/event-stream; charset=utf-8"), ("x-accel-buffering", "no")];
/// How often an idle stream requests progress, to advance the client's last event ID.
const PROGRESS_PERIOD: Duration = Duration::from_secs(10);
/// An idle stream sends a comment this often, because proxies close idle connections.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The event ID while the initial keys are being sent. It cannot be empty, because some libraries ignore an
/// empty ID.
const RESET_ID: &str = "reset";

pub(super) async fn watch(mut session: Session, query: Query) -> Result<Response> {
    // Read before starting the stream, so that an error can still set the HTTP status.
    let store_revision = current_revision(&mut session, &query).await?;
    let start = requested_start(&session.head, &query, store_revision)?;
    let mut events =
        EventStream { session, query, writer: EventWriter::default(), phase: Phase::Reset };
    let mut first_event = None;
    if let Some(start) = start {
        match events.resume(start, store_revision).await {
            Ok(()) => first_event = Some(text_stream(start.progress_event())),
            Err(problem) if events.should_reset_after(&problem) => {}
            Err(problem) => return Err(problem),
        }
    }
    let event_texts =
        stream::iter(first_event).chain(stream::unfold(Some(events), |events| async {
            let mut events = events?;
            Some(match events.next().await {
                Ok(text) => (text, Some(events)),
                Err(problem) => (text_stream(error_event(&problem, None)), None),
            })
        }));
    let events_with_heartbeats = stream::unfold(event_texts.boxed(), |mut event_texts| async {
        let text = timeout(HEARTBEAT_INTERVAL, event_texts.next()).await;
        Some((text.unwrap_or_else(|_| Some(text_stream(":\n\n".into())))?, event_texts))
    });
    Ok((HEADERS, Body::from_stream(events_with_heartbeats.flatten())).into_response())
}

/// Returns true for a watch by an `EventSource` client, which stops reconnecting after an error status.
pub(super) fn is_event_source(head: &Parts) -> bool {
    let accept_headers = head.headers.get_all(header::ACCEPT).iter();
    let mut accepted_types =
        accept_headers.flat_map(|line| line.to_str().unwrap_or_default().split([',', ';']));
    head.method == Method::GET
        && accepted_types.any(|kind| kind.trim().eq_ignore_ascii_case("text/event-stream"))
        && is_watch(&head.uri)
}

/// Reports a failure to an `EventSource`: as an `error` event if reconnecting may help, and otherwise as an
/// HTTP error.
pub(super) fn refuse_event_source(head: &Parts, problem: Problem) -> Response {
    let is_temporary = problem.status.is_server_error()
        || problem.status == StatusCode::TOO_MANY_REQUESTS
        || (problem.is_token_error() && basic_credentials(&head.headers).is_some());
    if !is_temporary {
        return problem.into_response();
    }
    // Repeat the client's last event ID. Under the SSE standard, a first event without an ID would clear it,
    // and the client would lose its position.
    let position = last_event_id(head).and_then(Position::parse);
    (HEADERS, error_event(&problem, position)).into_response()
}

fn error_event(problem: &Problem, position: Option<Position>) -> String {
    let id = position.map_or(String::new(), |position| format!("id: {position}\n"));
    format!("event: error\ndata: {}{id}\n", problem.to_json())
}

fn text_stream(text: String) -> Messages {
    call::single_message(text.into())
}

fn last_event_id(head: &Parts) -> Option<&HeaderValue> {
    head.headers.get("last-event-id").filter(|id| !id.is_empty())
}

/// Returns the position at which the client wants to begin, or `None` if it needs the current keys.
fn requested_start(head: &Parts, query: &Query, store_revision: i64) -> Result<Option<Position>> {
    match last_event_id(head) {
        id if query.wants_initial && id.is_none_or(|id| id == RESET_ID) => Ok(None),
        Some(id) => Position::parse(id).map(Some).ok_or_else(|| {
            bad_value("Last-Event-ID", id.as_bytes(), "the id of the last event received")
        }),
        None if query.revision == 0 => Ok(Some(Position::end_of(store_revision))),
        None => Ok(Some(Position::end_of(query.revision - 1))),
    }
}

/// The source of a stream's next events.
enum Phase {
    Reset,
    /// The initial keys are being sent. The watch for later changes is already open, so that a compaction
    /// during the transfer does not force the client to start over.
    Keys(Replies, Watcher),
    Changes(Watcher),
}

struct EventStream {
    session: Session,
    query: Query,
    writer: EventWriter,
    phase: Phase,
}

impl EventStream {
    /// Continues with the changes after `start`. Fails with 410 if the store does not have them.
    async fn resume(&mut self, start: Position, store_revision: i64) -> Result<()> {
        if start.revision > store_revision.max(self.query.revision - 1) {
            let message = format!(
                "Last-Event-ID is ahead of the store's revision {store_revision}, as after a restore: read the \
                 current keys, and resume from their revision"
            );
            return Err(Problem::new(StatusCode::GONE, message));
        }
        if start.next_revision() <= store_revision {
            let probe = RangeRequest {
                key: self.query.bounds().0,
                revision: start.next_revision(),
                count_only: true,
                ..RangeRequest::default()
            };
            self.session.call(RANGE, &probe).await?;
        }
        self.phase = Phase::Changes(self.watch_from(start).await?);
        Ok(())
    }

    async fn watch_from(&mut self, start: Position) -> Result<Watcher> {
        self.writer = EventWriter::new(start, self.query.is_keys_only);
        let revision = start.next_revision();
        let first_progress_at = Instant::now() + PROGRESS_PERIOD;
        Watcher::open(&mut self.session, &self.query, revision, first_progress_at, PROGRESS_PERIOD)
            .await
    }

    fn should_reset_after(&self, problem: &Problem) -> bool {
        self.query.wants_initial && problem.status == StatusCode::GONE
    }

    /// Returns one or more whole events. An error ends the stream.
    async fn next(&mut self) -> Result<Messages> {
        loop {
            let outcome = match std::mem::replace(&mut self.phase, Phase::Reset) {
                Phase::Reset => self.reset().await.map(Some),
                Phase::Keys(keys, watcher) => self.next_keys(keys, watcher).await.map(Some),
                Phase::Changes(watcher) => self.next_changes(watcher).await,
            };
            match outcome {
                Ok(Some(text)) => return Ok(text),
                Err(problem) if !self.should_reset_after(&problem) => return Err(problem),
                Ok(None) | Err(_) => {}
            }
        }
    }

    /// Returns the `reset` event, which tells the client to discard its keys, followed by the first
    /// current keys. If those cannot be read, no `reset` is sent.
    async fn reset(&mut self) -> Result<Messages> {
        let revision = current_revision(&mut self.session, &self.query).await?;
        let watcher = self.watch_from(Position::end_of(revision)).await?;
        let range = RangeRequest { revision, ..self.query.range() };
        let (chunk, keys) = self.session.call(RANGE_STREAM, &range).await?;
        let first_keys = self.write_keys(chunk).await?;
        self.phase = Phase::Keys(keys, watcher);
        let reset_event =
            format!("event: reset\ndata: {{\"revision\":{revision}}}\nid: {RESET_ID}\n\n");
        Ok(text_stream(reset_event).chain(first_keys).boxed())
    }

    async fn next_keys(&mut self, mut keys: Replies, watcher: Watcher) -> Result<Messages> {
        if let Some(chunk) = keys.next().await? {
            self.phase = Phase::Keys(keys, watcher);
            return self.write_keys(chunk).await;
        }
        self.phase = Phase::Changes(watcher);
        let revision = self.writer.sent_position.revision;
        Ok(text_stream(format!(
            "event: synced\ndata: {{\"revision\":{revision}}}\nid: {revision}\n\n"
        )))
    }

    async fn write_keys(&mut self, chunk: Bytes) -> Result<Messages> {
        let writer = self.writer;
        let transcoder = &self.session.transcoder;
        let text = transcoder.convert(chunk, move |chunk| writer.write_keys(chunk)).await??;
        Ok(text.send(transcoder))
    }

    /// Returns `None` if the next reply has nothing new for the client.
    async fn next_changes(&mut self, mut watcher: Watcher) -> Result<Option<Messages>> {
        let reply = watcher.next().await?;
        let mut writer = self.writer;
        let transcoder = &self.session.transcoder;
        let write = move |reply| writer.write_changes(reply).map(|text| (text, writer));
        let (text, writer) = transcoder.convert(reply, write).await??;
        self.writer = writer;
        self.phase = Phase::Changes(watcher);
        Ok((!text.is_empty()).then(|| text.send(transcoder)))
    }
}
