//! etcd's Watch service: any number of watchers on one stream.
//!
//! ```text
//!  requests ─► create, cancel, progress ─┐
//!  store's WatchStream ─► deliveries ────┼─► ready ─► the client, as it has room
//!  timers ─► progress, lost leader ──────┘
//! ```
//!
//! Everything of a stream happens when the connection asks for its next response, so that a client
//! that does not read holds up nobody: its deliveries wait in the store's bounded outbox. A created
//! response is ready before any event of its watcher is taken from there.
//!
//! The member cancels a running watcher only for a compaction. For any other reason it ends the whole stream
//! with an error, because the Go and Python clients hide other cancellations from their callers.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/{watch,interceptor}.go`.

mod events;
mod permission;
mod responses;
mod stored;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{FutureExt, StreamExt};
use kvd_api::error::{WireError, passed_on};
use kvd_api::pb::etcdserverpb::watch_create_request::FilterType;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use kvd_api::wire::WatchResponse;
use kvd_member::admission::loans::Loan;
use kvd_member::limits;
use kvd_member::replica::upstream::Freshness;
use kvd_mvcc::Store;
use kvd_mvcc::{Delivery, Hold, WatchOptions, WatchStream};
use kvd_state::apply::v2;
use kvd_state::auth::Held;
use kvd_telemetry::audit::{About, Describe};
use tokio::sync::watch;
use tokio_stream::wrappers;
use tonic::{Code, Status};

use self::events::{EventBatch, Obstacle};
use self::permission::{auth_refusal, interrupt, permitted};
use self::responses::Responses;
use self::stored::Pages;
use super::answers::long::Answer;
use super::call::{Call, Requests};
use super::leader_check::{LeaderCheck, Replies, every};
use super::rate_limit;
use crate::error::Result;

/// The watch ID of a response that is for no single watcher.
const NO_WATCHER: i64 = -1;
/// Memory that a watcher takes besides its keys, in bytes.
const WATCHER_BYTES: usize = 512;
/// So often something else than an event is looked for first: a client that reads as fast as events
/// come must be heard, too.
const RARE_TURN: u32 = 16;

/// Answers Watch.
pub(crate) async fn watch(
    call: Call,
    requests: Requests<WatchRequest>,
) -> Result<Replies<Answer<WatchResponse>>> {
    let requests = rate_limit::throttle_watchers(&call, requests);
    let session = Session::new(call, requests);
    Ok(Box::pin(Responses::Idle(Box::new(session))))
}

/// The options of a watcher.
#[derive(Clone, Debug)]
struct WatcherOptions {
    key: Bytes,
    range_end: Bytes,
    /// On whose behalf.
    held: Held,
    prev_kv: bool,
    fragment: bool,
    /// True if the watcher gets a progress notification at the end of this period, because it had
    /// no events. `None` if it did not ask for notifications.
    progress: Option<bool>,
}

/// One client's stream.
struct Session {
    /// The call. Each watcher belongs to the user that its credentials stand for when it is created.
    call: Call,
    watches: WatchStream,
    /// Everything that happens besides. Each part is asked only when it has something to say.
    rare: SelectAll<BoxStream<'static, Input>>,
    /// Counts what was asked for: see [`RARE_TURN`].
    turn: u32,
    /// Tells of changes of auth.
    auth_changes: watch::Receiver<u64>,
    watchers: HashMap<i64, WatcherOptions>,
    /// Responses that are made and not yet taken.
    ready: VecDeque<WatchResponse>,
    /// Long responses, which come after those.
    long: VecDeque<Answer<WatchResponse>>,
    /// The rest of a revision that is being sent in fragments. Nothing else is sent before it.
    unfinished: Option<Box<Pages>>,
    /// Lasts from a long delivery until the next one has its own, so that no compaction passes between them.
    history: Option<Arc<Loan<Vec<Hold>>>>,
    /// Size of the keys of the `watchers`.
    key_bytes: usize,
}

/// An occurrence that a session reacts to.
enum Input {
    Request(Result<WatchRequest, Status>),
    Delivery(Option<Delivery>),
    Progress,
    LeaderLost,
    /// The members' data differs, and no majority decides.
    Tie,
    AuthChanged,
}

/// Work that may take long: see [`Session::finish`].
enum Work {
    Request(WatchRequest),
    /// Events that cannot be encoded at once.
    Events(EventBatch, Obstacle),
    /// Events that must be read from the store.
    Stored(Box<Pages>),
}

/// The next step of a stream.
enum Step {
    Response(Answer<WatchResponse>),
    Work(Work),
}

impl Session {
    fn new(call: Call, requests: Requests<WatchRequest>) -> Session {
        let member = &call.member;
        let period = member.config.watch_progress_interval;
        let auth_changes = member.auth.changes();
        let mut rare = SelectAll::new();
        // The client may still want to hear when it has nothing more to say.
        rare.push(requests.map(Input::Request).boxed());
        let changes = wrappers::WatchStream::from_changes(auth_changes.clone());
        rare.push(changes.map(|_| Input::AuthChanged).boxed());
        let ticks = every(period + jitter(&member.store, period));
        let ticks = stream::unfold(ticks, |mut ticks| async move {
            ticks.tick().await;
            Some((Input::Progress, ticks))
        });
        rare.push(ticks.boxed());
        let ties = wrappers::WatchStream::from_changes(member.tie.is_on.subscribe());
        rare.push(ties.map(|_| Input::Tie).boxed());
        if let Some(leader) = LeaderCheck::wanted(&call) {
            let lost = leader.lost().map(|()| Input::LeaderLost);
            rare.push(stream::once(lost).boxed());
        }
        Session {
            watches: member.store.watch_stream(),
            rare,
            turn: 0,
            auth_changes,
            watchers: HashMap::new(),
            ready: VecDeque::new(),
            long: VecDeque::new(),
            unfinished: None,
            history: None,
            key_bytes: 0,
            call,
        }
    }

    /// Returns the next step. An error ends the stream.
    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<Result<Step, Status>> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Poll::Ready(Ok(Step::Response(Answer::Whole(response, None))));
            }
            if let Some(response) = self.long.pop_front() {
                return Poll::Ready(Ok(Step::Response(response)));
            }
            if let Some(pages) = self.unfinished.take() {
                self.check_deliverable()?;
                return Poll::Ready(Ok(Step::Work(Work::Stored(pages))));
            }
            let Poll::Ready(input) = self.poll_input(context) else {
                self.history = None;
                return Poll::Pending;
            };
            let work = match input {
                Input::Delivery(Some(delivery)) => {
                    self.check_deliverable()?;
                    self.delivery(delivery)
                }
                Input::Delivery(None) => {
                    return Poll::Ready(Err(WireError::ServerStopped.into()));
                }
                Input::Request(Ok(request)) => Some(Work::Request(request)),
                Input::Request(Err(status)) if status.code() == Code::Cancelled => {
                    return Poll::Ready(Err(WireError::WatchCanceled.into()));
                }
                Input::Request(Err(status)) => return Poll::Ready(Err(status)),
                Input::LeaderLost => return Poll::Ready(Err(WireError::NoLeader.into())),
                Input::Tie => return Poll::Ready(Err(WireError::CorruptCluster.into())),
                Input::AuthChanged => {
                    self.for_all_watchers(Session::check_permissions)?;
                    None
                }
                Input::Progress => {
                    self.for_all_watchers(Session::request_due_progress);
                    None
                }
            };
            if let Some(work) = work {
                return Poll::Ready(Ok(Step::Work(work)));
            }
        }
    }

    /// Returns the next occurrence. Deliveries of events come first, because nearly all occurrences
    /// are deliveries. Once in [`RARE_TURN`] polls the others come first, so that they are not
    /// starved.
    fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<Input> {
        self.turn = self.turn.wrapping_add(1);
        if self.turn.is_multiple_of(RARE_TURN)
            && let Poll::Ready(Some(input)) = self.rare.poll_next_unpin(context)
        {
            return Poll::Ready(input);
        }
        if let Poll::Ready(delivery) = self.watches.poll_next(context) {
            return Poll::Ready(Input::Delivery(delivery));
        }
        match self.rare.poll_next_unpin(context) {
            Poll::Ready(Some(input)) => Poll::Ready(input),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    /// Does what takes a while.
    async fn finish(&mut self, work: Work) -> Result<(), Status> {
        match work {
            Work::Request(request) => self.request(request).await,
            Work::Events(batch, Obstacle::Size) => self.send_long(batch).await,
            Work::Events(batch, Obstacle::Disk) => self.send_cold(batch).await,
            Work::Stored(pages) => self.send_stored(pages).await,
        }
    }

    async fn request(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                // An error ends the stream, and clients then resume elsewhere. A refusal would be final.
                let freshness = match create.start_revision {
                    0 => Freshness::Serializable,
                    _ => Freshness::Complete,
                };
                self.call.member.wait_readable(freshness).await?;
                let mut call = self.call.clone();
                let authentication = call.identify().await;
                let line = call.audit(|| create.about());
                let created = self.create(authentication.map(|()| call), create).await;
                let (code, response) = match created {
                    Ok(response) => (Code::Ok, response),
                    Err((code, reason)) => (code, self.refuse(reason)),
                };
                if let Some(mut line) = line {
                    line.answered(code);
                }
                if code == Code::Unavailable {
                    return Err(passed_on(code, response.cancel_reason));
                }
                self.ready.push_back(response);
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                if self.watches.cancel(cancel.watch_id) {
                    self.forget(cancel.watch_id);
                    self.ready.push_back(WatchResponse {
                        watch_id: cancel.watch_id,
                        canceled: true,
                        ..self.response(self.call.member.store.current_revision())
                    });
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.for_all_watchers(|session| session.watches.request_progress_all());
            }
            None => tracing::debug!("a watch request that asks for nothing known"),
        }
        Ok(())
    }

    /// Creates a watcher for the caller of `call`.
    ///
    /// Errors: the code for the audit log, and the reason for the client. Unavailable is temporary.
    async fn create(
        &mut self,
        call: Result<Call>,
        mut request: WatchCreateRequest,
    ) -> Result<WatchResponse, (Code, String)> {
        if request.start_revision < 0 {
            return Err((WireError::Compacted.code(), WireError::Compacted.to_string()));
        }
        if request.key.is_empty() {
            // The smallest key there is.
            request.key = Bytes::from_static(b"\0");
        }
        let held = permitted(call, &request).await.map_err(|refusal| auth_refusal(&refusal))?;
        let most = self.call.member.config.watchers_per_stream_max;
        if self.watches.len() >= most {
            let reason = format!("kvd: a stream may have {most} watchers at most");
            return Err((Code::ResourceExhausted, reason));
        }
        let key_bytes = self.key_bytes + request.key.len() + request.range_end.len();
        let is_few = key_bytes + WATCHER_BYTES * self.watches.len() <= limits::SHORT_ANSWER_BYTES;
        if !is_few && self.call.member.budget.is_exceeded() {
            let reason = "kvd: the member is above its --memory-limit: cancel some watchers";
            return Err((Code::ResourceExhausted, reason.to_owned()));
        }
        let mut options = WatchOptions {
            start_revision: request.start_revision,
            id: request.watch_id,
            no_put: request.filters.contains(&(FilterType::Noput as i32)),
            no_delete: request.filters.contains(&(FilterType::Nodelete as i32)),
            // The smallest key there is.
            key: request.key.clone(),
            range_end: request.range_end.clone(),
        };
        if !self.call.member.config.v2_keys_visible {
            v2::hide(&options.key, &mut options.range_end);
        }
        match self.watches.watch(options) {
            Ok(made) => {
                let watcher = WatcherOptions {
                    key: request.key,
                    range_end: request.range_end,
                    held,
                    prev_kv: request.prev_kv,
                    fragment: request.fragment,
                    progress: request.progress_notify.then_some(true),
                };
                self.watchers.insert(made.id, watcher);
                self.key_bytes = key_bytes;
                Ok(WatchResponse {
                    watch_id: made.id,
                    created: true,
                    ..self.response(made.revision)
                })
            }
            Err(error) => Err((Code::InvalidArgument, error.to_string())),
        }
    }

    /// Removes the options of a watcher.
    fn forget(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.key_bytes -= watcher.key.len() + watcher.range_end.len();
        }
    }

    /// Runs `work`, which visits all watchers. Lets other tasks run if they are many.
    fn for_all_watchers<T>(&mut self, work: fn(&mut Session) -> T) -> T {
        if self.watchers.len() <= limits::INLINE_RANGE_KEYS {
            work(self)
        } else {
            kvd_raft::let_others_run(|| work(self))
        }
    }

    /// Checks that every watcher may still read its range.
    ///
    /// Errors: the [end of the stream](interrupt) if one may not.
    fn check_permissions(&mut self) -> Result<(), Status> {
        let auth = &self.call.member.auth;
        let mut forbidden = None;
        for watcher in self.watchers.values() {
            let Err(refusal) = watcher.held.check(auth, &watcher.key, &watcher.range_end) else {
                continue;
            };
            if let Some(mut line) = self.call.audit(|| About::of_key("watch", &watcher.key)) {
                line.called_by(watcher.held.user());
                line.answered(refusal.code());
            }
            forbidden = Some((&watcher.held, refusal));
        }
        match forbidden {
            Some((held, refusal)) => Err(interrupt(&self.call, held, refusal)),
            None => Ok(()),
        }
    }

    /// Checks that the stream may send its next delivery.
    ///
    /// Errors: a permission is gone, or the member has taken the previous pairs of waiting events back.
    fn check_deliverable(&mut self) -> Result<(), Status> {
        // The delivery may have overtaken the notification about the change of auth that preceded it.
        if self.auth_changes.has_changed().unwrap_or(false) {
            self.auth_changes.mark_unchanged();
            self.for_all_watchers(Session::check_permissions)?;
        }
        if let Some(history) = &self.history {
            history.get()?;
        }
        Ok(())
    }

    fn refuse(&self, cancel_reason: String) -> WatchResponse {
        WatchResponse {
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason,
            ..self.response(self.call.member.store.current_revision())
        }
    }

    fn delivery(&mut self, delivery: Delivery) -> Option<Work> {
        match delivery {
            Delivery::Events { id, revision, events } => {
                return self.send_events(EventBatch { id, revision, events, is_continued: false });
            }
            Delivery::Stored { id, events } => return self.begin_stored(id, *events),
            Delivery::Compacted { id, compact_revision } => self.ready.push_back(WatchResponse {
                watch_id: id,
                canceled: true,
                compact_revision,
                ..self.response(0)
            }),
            Delivery::Progress { id, revision } => self.ready.push_back(WatchResponse {
                watch_id: id.unwrap_or(NO_WATCHER),
                ..self.response(revision)
            }),
        }
        None
    }

    /// Has every watcher that wants it told how far it is, unless it had events in this period.
    fn request_due_progress(&mut self) {
        for (id, watcher) in &mut self.watchers {
            if watcher.progress == Some(true) {
                self.watches.request_progress(*id);
            }
            watcher.progress = watcher.progress.map(|_| true);
        }
    }

    /// The largest message that a client may send, and that fragments stay below.
    fn message_max(&self) -> usize {
        self.call.member.config.message_bytes_max()
    }

    fn response(&self, revision: i64) -> WatchResponse {
        WatchResponse {
            header: Some(self.call.member.header(revision)),
            ..WatchResponse::default()
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.for_all_watchers(|session| {
            session.watches.cancel_all();
            session.watchers.clear();
        });
    }
}

/// Up to a tenth of the period, so that not all streams tell their progress at once.
fn jitter(store: &Store, period: Duration) -> Duration {
    let streams = store.watch_streams().unsigned_abs();
    // Neighbours in the order of their opening are far apart.
    let part = streams.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
    period.mul_f64(part as f64 / f64::from(1 << 16) / 10.0)
}
