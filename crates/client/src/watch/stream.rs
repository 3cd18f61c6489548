//! The task that keeps watches alive over a sequence of gRPC streams.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{ResponseHeader, WatchCreateRequest};
use kvd_api::wire;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::response::WatchResponse;
use super::wire::{Wire, cancel, create, progress};
use crate::channel::{Connection, Turn};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::pause::jittered;
use crate::retry::{from_status, never_answered, stream_failed};
use crate::services::kv::GetOptions;

/// Maximum number of unread responses of a watch on a shared stream.
pub(super) const UNREAD_MAX: usize = 16;
/// First and longest pause before a stream is opened again.
pub(super) const REOPEN_PAUSE: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(500));
/// The ID in a response that concerns no watch, or all of them.
const NO_WATCH: i64 = -1;

#[derive(Debug)]
pub(super) enum Command {
    Watch(Entry),
    Progress,
}

/// The task's side of a watch.
#[derive(Debug)]
pub(super) struct Entry {
    /// The request for the watch. Its start revision follows the delivered responses.
    request: WatchCreateRequest,
    /// True if the reader has asked for periodic progress notifications. The server sends them in any case,
    /// or a quiet watch would resume at a revision that may be compacted.
    wants_progress: bool,
    /// The revision after the last hidden notification. The watch resumes there only if its start revision
    /// was compacted, because a restored cluster may not have reached it.
    quiet_until: i64,
    /// The revision of the member when it last confirmed the watch.
    member_revision: i64,
    responses: mpsc::Sender<Result<WatchResponse>>,
    /// The slot for the error that ends the watch, kept free in a full buffer.
    last: mpsc::OwnedPermit<Result<WatchResponse>>,
    /// The receiver of the first response, and the deadline for it. `None` after the response.
    created: Option<(oneshot::Sender<Result<ResponseHeader>>, Instant)>,
}

impl Entry {
    /// Returns `None` if the reader is gone.
    pub(super) fn new(
        request: WatchCreateRequest,
        responses: mpsc::Sender<Result<WatchResponse>>,
        created: oneshot::Sender<Result<ResponseHeader>>,
        patience: Duration,
    ) -> Option<Entry> {
        Some(Entry {
            wants_progress: request.progress_notify,
            quiet_until: 0,
            member_revision: 0,
            request: WatchCreateRequest { progress_notify: true, ..request },
            last: responses.clone().try_reserve_owned().ok()?,
            responses,
            created: Some((created, Instant::now() + patience)),
        })
    }

    /// Returns true if the reader is gone.
    fn is_dropped(&self) -> bool {
        self.responses.is_closed()
    }

    /// Notes that the reader has all events before `revision`.
    fn advance_to(&mut self, revision: i64) {
        self.request.start_revision = revision.max(self.request.start_revision);
    }

    /// Ends the watch with an error.
    fn fail(self, error: Error) {
        match self.created {
            // The receiver may be gone.
            Some((created, _)) => drop(created.send(Err(error))),
            None => drop(self.last.send(Err(error))),
        }
    }

    /// Returns true if the deadline of the first response has passed.
    fn is_overdue(&self, now: Instant) -> bool {
        self.created.as_ref().is_some_and(|(_, until)| *until <= now)
    }

    /// Moves the start to `quiet_until` if the cluster has reached it. Otherwise the cluster was restored,
    /// so this ends the watch with `compacted`, and returns `None`.
    async fn skip_quiet_period(mut self, client: Client, compacted: Error) -> Option<Entry> {
        let is_reached = |revision| revision + 1 >= self.quiet_until;
        if !is_reached(self.member_revision) {
            // A linearizable read tells a member that lags from a restored one.
            let response = client.get(&self.request.key, GetOptions::new().count_only()).await;
            if !response.is_ok_and(|range| is_reached(range.header.unwrap_or_default().revision)) {
                self.fail(compacted);
                return None;
            }
        }
        self.advance_to(self.quiet_until);
        Some(self)
    }

    /// Waits until half of the buffer is free. Returns `None` if the reader is gone.
    async fn caught_up(self) -> Option<Entry> {
        let room = self.responses.reserve_many(UNREAD_MAX / 2).await.is_ok();
        room.then_some(self)
    }
}

pub(super) struct Task {
    client: Client,
    commands: mpsc::Receiver<Command>,
    dropped: Arc<Notify>,
    /// The reason for having no connection to a member with a leader. `None` while there is one or none
    /// is needed.
    interruption: watch::Sender<Option<Error>>,
    /// Watches that the server does not have yet. Only the first one is requested at a time,
    /// because a refusal does not name its watch.
    waiting: VecDeque<Entry>,
    /// Watches of the current stream by the server's ID.
    active: HashMap<i64, Entry>,
    /// The ID of a full watch that is alone on its stream, and its next response. The stream is not
    /// read until there is room.
    full: Option<(i64, WatchResponse)>,
    /// Watches that are requested again when their readers have caught up, or when they have skipped a
    /// compaction.
    behind: FuturesUnordered<BoxFuture<'static, Option<Entry>>>,
    /// True if progress was requested and the request was not sent yet.
    progress: bool,
    turn: Turn,
    /// The number of streams in a row that have failed because their member had no leader.
    leaderless_streams: usize,
}

/// The end of a stream.
enum Ended {
    /// No handle and no watch is left.
    Unused,
    Broken(Error),
}

impl Task {
    pub(super) fn new(
        client: Client,
        commands: mpsc::Receiver<Command>,
        dropped: Arc<Notify>,
        interruption: watch::Sender<Option<Error>>,
    ) -> Task {
        Task {
            turn: client.next_turn(),
            leaderless_streams: 0,
            client,
            commands,
            dropped,
            interruption,
            waiting: VecDeque::new(),
            active: HashMap::new(),
            full: None,
            behind: FuturesUnordered::new(),
            progress: false,
        }
    }

    pub(super) async fn run(mut self) {
        let mut pause = REOPEN_PAUSE.0;
        loop {
            while self.waiting.is_empty() && !self.progress {
                tokio::select! {
                    command = self.commands.recv() => match command {
                        Some(command) => self.accept(command),
                        None if self.behind.is_empty() => return,
                        None => self.waiting.extend(self.behind.next().await.flatten()),
                    },
                    Some(entry) = self.behind.next() => self.waiting.extend(entry),
                }
            }
            let ended = match self.open().await {
                Ok(Some(wire)) => {
                    let opened = Instant::now();
                    let ended = self.serve_and_seek_leader(wire).await;
                    if opened.elapsed() > REOPEN_PAUSE.1 {
                        pause = REOPEN_PAUSE.0;
                        // Spreads the watches of a lost member over the other members.
                        self.turn = self.client.next_turn();
                    }
                    ended
                }
                Ok(None) => Ended::Unused,
                Err(error) => Ended::Broken(error),
            };
            let error = match ended {
                Ended::Unused => return,
                Ended::Broken(error) => error,
            };
            if error.wire() == Some(WireError::NoLeader) && !self.client.requires_leader() {
                self.leaderless_streams += 1;
            } else if ends_watches(&error) {
                self.fail_all(&error);
                continue;
            }
            tracing::info!(%error, "the watch stream was interrupted; reconnecting");
            // Watches that were requested meanwhile must learn of the failure, too.
            while let Ok(command) = self.commands.try_recv() {
                self.accept(command);
            }
            self.requeue(&error);
            self.interruption.send_replace(Some(error));
            sleep(jittered(pause)).await;
            pause = (pause * 2).min(REOPEN_PAUSE.1);
        }
    }

    fn accept(&mut self, command: Command) {
        match command {
            Command::Watch(entry) => self.waiting.push_back(entry),
            Command::Progress => self.progress = true,
        }
    }

    /// Opens a stream with the first request. Returns `None` if no handle and no watch is left.
    async fn open(&mut self) -> Result<Option<Wire>> {
        let first =
            self.waiting.front().map_or_else(progress, |entry| create(entry.request.clone()));
        let asked_for_first = !self.waiting.is_empty();
        self.progress &= asked_for_first;
        let mut opening = std::pin::pin!(async {
            if self.leaderless_streams < self.client.endpoints().count() {
                return Wire::open(&self.client, &mut self.turn, first).await;
            }
            self.leaderless_streams = 0;
            Wire::open_as_is(&self.client, &mut self.turn, first).await
        });
        let opened = loop {
            tokio::select! {
                opened = &mut opening => break opened,
                () = self.dropped.notified() => {
                    let unused = self.waiting.iter().all(Entry::is_dropped) && self.behind.is_empty();
                    if unused && self.commands.is_closed() {
                        return Ok(None);
                    }
                }
            }
        };
        Ok(Some(Wire { asked_for_first, ..opened? }))
    }

    /// Serves a stream. Replaces a fallback as soon as a member has a leader.
    async fn serve_and_seek_leader(&mut self, mut wire: Wire) -> Ended {
        self.leaderless_streams = 0;
        if wire.is_fallback {
            let no_leader = from_status(&WireError::NoLeader.into());
            self.interruption.send_replace(Some(no_leader.clone()));
            let client = self.client.clone();
            let probe = self.waiting.front().map(|entry| entry.request.clone());
            wire = tokio::select! {
                ended = self.serve(&mut wire) => return ended,
                wire = Wire::find_leader(&client, probe.unwrap_or_default()) => wire,
            };
            self.requeue(&no_leader);
        }
        self.serve(&mut wire).await
    }

    /// Safe to cancel.
    async fn serve(&mut self, wire: &mut Wire) -> Ended {
        let mut has_handles = true;
        let balancer = self.client.balancer();
        let connection = wire.connection.clone();
        let mut silence = Box::pin(balancer.silence(&connection));
        loop {
            // Each request takes a round trip, so watches that are gone must not delay the others.
            while !wire.asked_for_first && self.waiting.front().is_some_and(Entry::is_dropped) {
                self.waiting.pop_front();
            }
            if !wire.asked_for_first
                && let Some(entry) = self.waiting.front()
            {
                wire.outgoing.push_back(create(entry.request.clone()));
                wire.asked_for_first = true;
            }
            if std::mem::take(&mut self.progress) {
                wire.outgoing.push_back(progress());
            }
            if self.active.len() + self.waiting.len() > 1 {
                self.leave_behind(wire);
            }
            let unused = self.waiting.iter().all(Entry::is_dropped) && self.active.is_empty();
            if unused && self.behind.is_empty() && !has_handles {
                return Ended::Unused;
            }
            let room = self
                .full
                .as_ref()
                .and_then(|(id, _)| self.active.get(id))
                .map(|entry| entry.responses.clone());
            tokio::select! {
                command = self.commands.recv(), if has_handles => match command {
                    Some(command) => self.accept(command),
                    None => has_handles = false,
                },
                () = self.dropped.notified() => self.cancel_dropped(wire),
                error = &mut silence => return Ended::Broken(error),
                permit = wire.requests.clone().reserve_owned(), if !wire.outgoing.is_empty() => {
                    if let (Ok(permit), Some(next)) = (permit, wire.outgoing.pop_front()) {
                        permit.send(next);
                    }
                }
                Some(entry) = self.behind.next() => self.waiting.extend(entry),
                room = async { room?.reserve_owned().await.ok() }, if self.full.is_some() => {
                    if let (Some(room), Some((id, response))) = (room, self.full.take()) {
                        // The slot is free again, because only this task fills it.
                        drop(room);
                        self.deliver(wire, id, response);
                    }
                }
                message = wire.responses.message(), if self.full.is_none() => match message {
                    Ok(Some(message)) => {
                        if !wire.is_fallback {
                            self.interruption.send_if_modified(|why| why.take().is_some());
                        }
                        if let Err(error) = self.take(wire, message) {
                            return Ended::Broken(error);
                        }
                    }
                    Ok(None) => return Ended::Broken(stream_ended(&self.client)),
                    Err(status) => return Ended::Broken(broken(&wire.connection, &status)),
                },
            }
        }
    }

    fn take(&mut self, wire: &mut Wire, message: wire::WatchResponse) -> Result<()> {
        let id = message.watch_id;
        if message.created {
            wire.asked_for_first = false;
            if let Some(entry) = self.waiting.pop_front() {
                return self.created(wire, entry, message);
            }
        } else if message.canceled {
            wire.joiner.forget(id);
            if let Some(entry) = self.active.remove(&id) {
                let skippable = entry.request.start_revision + 1..=entry.quiet_until;
                if skippable.contains(&message.compact_revision) {
                    let client = self.client.without_namespace();
                    self.behind.push(Box::pin(entry.skip_quiet_period(client, canceled(message))));
                } else {
                    entry.fail(canceled(message));
                }
            }
        } else if id != NO_WATCH && !self.active.contains_key(&id) {
            // The server sent this before it received the cancellation.
        } else if let Some(mut response) = wire.joiner.join(&message)? {
            let pairs = response
                .events
                .iter_mut()
                .flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv));
            self.client.space().leave_pairs(pairs);
            if id == NO_WATCH {
                let ids: Vec<i64> = self.active.keys().copied().collect();
                for id in ids {
                    self.deliver(wire, id, response.clone());
                }
            } else if response.is_progress_notify()
                && let Some(entry) = self.active.get_mut(&id).filter(|entry| !entry.wants_progress)
            {
                entry.quiet_until = response.next_revision();
            } else {
                self.deliver(wire, id, response);
            }
        }
        Ok(())
    }

    /// Handles the server's response to the request for a watch.
    fn created(
        &mut self,
        wire: &mut Wire,
        mut entry: Entry,
        message: wire::WatchResponse,
    ) -> Result<()> {
        if message.canceled || message.watch_id == NO_WATCH {
            let refusal = canceled(message);
            if self.client.is_outdated(&refusal, wire.token.as_ref()) {
                // Another stream, with another token, is not refused.
                self.waiting.push_front(entry);
                return Err(stream_ended(&self.client));
            }
            entry.fail(refusal);
            return Ok(());
        }
        let header = message.header.unwrap_or_default();
        entry.member_revision = header.revision;
        if entry.request.start_revision == 0 {
            // A watch that continues on another stream begins at the same revision.
            entry.request.start_revision = header.revision + 1;
        }
        if let Some((created, _)) = entry.created.take() {
            // Fails if the watch was dropped, which is checked below.
            drop(created.send(Ok(header)));
        }
        if entry.is_dropped() {
            wire.outgoing.push_back(cancel(message.watch_id));
            return Ok(());
        }
        self.active.insert(message.watch_id, entry);
        Ok(())
    }

    fn deliver(&mut self, wire: &mut Wire, id: i64, mut response: WatchResponse) {
        let Some(entry) = self.active.get_mut(&id) else {
            return;
        };
        if response.is_progress_notify() {
            // A member that lags may report less progress than the watch has made elsewhere.
            let reached = entry.request.start_revision - 1;
            response.header.revision = response.header.revision.max(reached);
        }
        let next = response.next_revision();
        let has_events = !response.is_progress_notify();
        let refused = match entry.responses.try_send(Ok(response)) {
            Err(TrySendError::Full(Ok(response))) => response,
            // If the reader has just gone, `dropped` is notified.
            _ => {
                entry.advance_to(next);
                if has_events {
                    // After a restore, an event can be older than the last hidden notification.
                    entry.quiet_until = 0;
                }
                return;
            }
        };
        if refused.is_progress_notify() {
            return; // The unread responses cover it.
        }
        self.full = Some((id, refused));
        if self.active.len() + self.waiting.len() > 1 {
            self.leave_behind(wire);
        }
    }

    /// Cancels a full watch on a shared stream. It is requested again when its reader has caught
    /// up.
    fn leave_behind(&mut self, wire: &mut Wire) {
        let Some((id, _)) = self.full.take() else {
            return;
        };
        if let Some(entry) = self.active.remove(&id) {
            wire.joiner.forget(id);
            wire.outgoing.push_back(cancel(id));
            self.behind.push(Box::pin(entry.caught_up()));
        }
    }

    fn cancel_dropped(&mut self, wire: &mut Wire) {
        let gone: Vec<i64> =
            self.active.iter().filter(|(_, entry)| entry.is_dropped()).map(|(id, _)| *id).collect();
        for id in gone {
            self.active.remove(&id);
            wire.joiner.forget(id);
            wire.outgoing.push_back(cancel(id));
        }
    }

    /// Prepares all watches for the next stream. Those that have waited too long for a first response
    /// fail.
    fn requeue(&mut self, error: &Error) {
        self.full = None;
        let active = self.active.drain().map(|(_, entry)| entry);
        let now = Instant::now();
        for entry in self.waiting.drain(..).chain(active).collect::<Vec<_>>() {
            if entry.is_overdue(now) {
                entry.fail(error.clone());
            } else if !entry.is_dropped() {
                self.waiting.push_back(entry);
            }
        }
    }

    fn fail_all(&mut self, error: &Error) {
        self.full = None;
        let active = self.active.drain().map(|(_, entry)| entry);
        let all: Vec<Entry> = active.chain(self.waiting.drain(..)).collect();
        self.progress = false;
        for entry in all {
            entry.fail(error.clone());
        }
    }
}

/// Returns true for a permanent error, and for a missing leader: a member reports it only to
/// clients that asked for this report.
pub(super) fn ends_watches(error: &Error) -> bool {
    !error.is_temporary() || error.wire() == Some(WireError::NoLeader)
}

/// Converts the status that has ended a stream, and gives up its connection if that is the cause.
pub(super) fn broken(connection: &Connection, status: &Status) -> Error {
    if never_answered(status) {
        connection.failed();
    }
    stream_failed(status, connection.endpoint())
}

pub(super) fn stream_ended(client: &Client) -> Error {
    Error::ConnectionLost {
        endpoint: client.endpoint_list(),
        reason: "the server closed the watch stream".to_owned(),
    }
}

pub(super) fn canceled(message: wire::WatchResponse) -> Error {
    Error::WatchCanceled {
        header: message.header.unwrap_or_default(),
        compact_revision: message.compact_revision,
        reason: message.cancel_reason,
    }
}
