//! Connections to the endpoints, and the choice of one for each request.
//!
//! Each endpoint is a [`Slot`], connected or not. A request takes the next connected slot, round
//! robin. If no slot is connected, all are dialled at once and the first response wins. The other
//! dials go on in the background and join the rotation. A dead endpoint therefore costs no time. A retry
//! takes the slot after that of its last attempt: see [`Turn`].
//!
//! A slot that failed leaves the rotation. It is dialled again in the background after a growing
//! pause, or at once if no other slot is connected. Names are resolved at each dial. A member that
//! [falls silent](crate::liveness) counts as failed.

use std::error::Error as StdError;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::io::InspectReader;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::dial::{Connector, Route, Verifier};
use crate::duplex::Duplex;
use crate::endpoint::{Endpoint, Security};
use crate::error::{Attempt, Error, Result, root_cause};
use crate::liveness::Liveness;
use crate::pause::jittered;
use crate::proxy::CheckedChannel;
use crate::tls::TlsOptions;

/// Pause before a failed endpoint is dialled again in the background, first and longest.
const REDIAL_PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));
/// Pause between rounds while no endpoint can be reached, first and longest.
const ROUND_PAUSE: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(500));

/// The reason given for an endpoint that neither refuses nor answers.
const SILENCE: &str = "no response to the connection attempt";

/// Options for making connections.
#[derive(Clone, Debug)]
pub(crate) struct DialOptions {
    /// Time limit of one connection attempt.
    pub(crate) dial_timeout: Duration,
    /// Time limit of all attempts together, if a request allows more.
    pub(crate) connect_timeout: Option<Duration>,
    /// Interval and answer timeout of HTTP/2 pings.
    pub(crate) keep_alive: Option<(Duration, Duration)>,
    /// Time after which refusals by all endpoints are final, if there was never a connection.
    pub(crate) refused_max: Option<Duration>,
    /// Options for endpoints with TLS and for those without a scheme.
    pub(crate) tls: Option<TlsOptions>,
    /// Replaces TCP and socket files.
    pub(crate) connector: Option<Connector>,
    /// Checks each connection before its first request.
    pub(crate) verifier: Option<Verifier>,
}

impl DialOptions {
    /// Returns the TLS options for `endpoint`. Returns `None` if it is not secured.
    pub(crate) fn tls_for(&self, endpoint: &Endpoint) -> Option<TlsOptions> {
        match endpoint.security() {
            Security::Never => None,
            Security::IfConfigured => self.tls.clone(),
            Security::Always => Some(self.tls.clone().unwrap_or_default()),
        }
    }
}

/// The endpoints of one client and the connections to them.
#[derive(Debug)]
pub(crate) struct Balancer {
    slots: Vec<Arc<Slot>>,
    connect_timeout: Option<Duration>,
    refused_max: Option<Duration>,
    next: AtomicUsize,
}

/// The slot at which a request looks for its next connection. Each request has its own, because with a
/// shared counter, logins and other requests could make all of its attempts reach the same member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Turn(usize);

impl Turn {
    /// Moves on to the next slot.
    pub(crate) fn skip(&mut self) {
        self.0 = self.0.wrapping_add(1);
    }
}

#[derive(Debug)]
struct Slot {
    index: usize,
    route: Route,
    dialer: tonic::transport::Endpoint,
    dial_timeout: Duration,
    verifier: Option<Verifier>,
    /// Changed by dials and failed requests. Never held across an await.
    state: Mutex<SlotState>,
    /// Held while dialling, so that an endpoint is dialled once at a time.
    dialling: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct SlotState {
    channel: Option<(Channel, Arc<Liveness>)>,
    /// Counts the connections, so that a late failure of an old one is ignored.
    generation: u64,
    failures: u32,
    redial_at: Option<Instant>,
    /// True if the last attempt was refused.
    refused: bool,
    /// True if the verifier has rejected the last connection.
    rejected: bool,
}

/// A connection that a request may use.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    channel: Channel,
    pub(crate) liveness: Arc<Liveness>,
    slot: Arc<Slot>,
    generation: u64,
}

impl Connection {
    /// Returns the channel for a plain HTTP request.
    pub(crate) fn unchecked_channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns the channel for a gRPC call.
    pub(crate) fn channel(&self) -> CheckedChannel {
        CheckedChannel(self.channel.clone())
    }

    /// Returns the endpoint as it was given.
    pub(crate) fn endpoint(&self) -> &str {
        self.slot.route.endpoint.as_str()
    }

    /// Takes this connection out of the rotation.
    pub(crate) fn failed(&self) {
        self.slot.failed(self.generation);
    }

    /// Returns the error for a request that has lost this connection.
    pub(crate) fn explain_loss(&self, reason: String) -> Error {
        Error::ConnectionLost { endpoint: self.endpoint().to_owned(), reason }
    }
}

impl Balancer {
    pub(crate) fn new(endpoints: Vec<Endpoint>, options: &DialOptions) -> Result<Self> {
        if endpoints.is_empty() {
            return Err(Error::NoEndpoints);
        }
        let slots = endpoints
            .into_iter()
            .enumerate()
            .map(|(index, endpoint)| {
                let tls = options.tls_for(&endpoint);
                let is_secured = tls.is_some();
                let dialer = endpoint.dialer(is_secured, options.keep_alive)?;
                if let Some(tls) = &tls {
                    // Reports unusable files now instead of at each dial.
                    tls.check()?;
                }
                Ok(Arc::new(Slot {
                    index,
                    route: Route { endpoint, tls, connector: options.connector.clone() },
                    dialer,
                    dial_timeout: options.dial_timeout,
                    verifier: options.verifier.clone(),
                    state: Mutex::default(),
                    dialling: tokio::sync::Mutex::default(),
                }))
            })
            .collect::<Result<Vec<_>>>()?;
        Ok(Balancer {
            slots,
            connect_timeout: options.connect_timeout,
            refused_max: options.refused_max,
            next: AtomicUsize::new(0),
        })
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.slots.iter().map(|slot| &slot.route.endpoint)
    }

    /// Returns the route to the first endpoint. There is always one.
    pub(crate) fn first(&self) -> &Route {
        &self.slots[0].route
    }

    /// Returns the number of endpoints that make a majority. After as many failures in a row a
    /// request pauses.
    pub(crate) fn quorum(&self) -> usize {
        self.slots.len() / 2 + 1
    }

    /// Returns true if the refusals since `started` are final. A server that was there before is
    /// probably starting again.
    fn gives_up(&self, started: Instant) -> bool {
        let is_overdue = self.refused_max.is_some_and(|most| started.elapsed() >= most);
        is_overdue && self.slots.iter().all(|slot| slot.only_refused())
            || self.slots.iter().all(|slot| slot.state().rejected)
    }

    /// Returns the turn for the first attempt of a request.
    pub(crate) fn next_turn(&self) -> Turn {
        Turn(self.next.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns a connection, dialling until `deadline` or the connect timeout if there is none. Moves `turn`
    /// past it.
    ///
    /// Fails with [`Error::NoConnection`] if no endpoint could be reached.
    pub(crate) async fn connect(&self, turn: &mut Turn, deadline: Instant) -> Result<Connection> {
        let started = Instant::now();
        let limit = self.connect_timeout.and_then(|timeout| started.checked_add(timeout));
        let deadline = limit.map_or(deadline, |limit| limit.min(deadline));
        let mut pause = ROUND_PAUSE.0;
        let mut tried = Vec::new();
        loop {
            let outcome = match self.connected(*turn) {
                Some(connection) => Ok(connection),
                None => self.dial_all(deadline).await,
            };
            match outcome {
                Ok(connection) => {
                    *turn = Turn(connection.slot.index + 1);
                    return Ok(connection);
                }
                Err(round) => keep_last_reasons(&mut tried, round),
            }
            let wake = Instant::now() + jittered(pause);
            let given_up = self.gives_up(started);
            if wake >= deadline || given_up {
                if !given_up {
                    sleep_until(deadline).await;
                }
                return Err(Error::NoConnection { waited: started.elapsed(), tried });
            }
            sleep_until(wake).await;
            pause = (pause * 2).min(ROUND_PAUSE.1);
        }
    }

    /// Waits until the member of `connection` is silent while another one answers. Then takes the connection
    /// out of the rotation, and returns the error for its requests.
    pub(crate) async fn silence(&self, connection: &Connection) -> Error {
        if self.slots.len() == 1 {
            return std::future::pending().await;
        }
        let check = || greet(connection.channel.clone());
        let check_others = || self.another_answers(&connection.slot);
        connection.liveness.silence(check, check_others).await;
        connection.failed();
        connection.explain_loss(
            "the member stopped responding, so its connection was dropped; another member still \
             responds"
                .to_owned(),
        )
    }

    /// Returns when an endpoint other than that of `silent` has answered a health check.
    async fn another_answers(&self, silent: &Arc<Slot>) {
        let others = self.slots.iter().filter(|slot| !Arc::ptr_eq(slot, silent));
        let mut checks: FuturesUnordered<_> = others.map(Slot::wait_for_answer).collect();
        checks.next().await;
    }

    /// Returns the connection of the next connected slot. Dials the slots that are due in the
    /// background.
    fn connected(&self, Turn(start): Turn) -> Option<Connection> {
        let mut open = None;
        let now = Instant::now();
        for step in 0..self.slots.len() {
            let slot = &self.slots[(start.wrapping_add(step)) % self.slots.len()];
            match slot.connection() {
                Some(connection) if open.is_none() => open = Some(connection),
                Some(_) => {}
                None if slot.is_due(now) => slot.dial_in_background(None),
                None => {}
            }
        }
        open
    }

    /// Dials all endpoints at once and returns the first connection. The other dials go on.
    async fn dial_all(&self, deadline: Instant) -> std::result::Result<Connection, Vec<Attempt>> {
        let (report, mut reports) = mpsc::channel(self.slots.len());
        for slot in &self.slots {
            slot.dial_in_background(Some(report.clone()));
        }
        drop(report);
        let mut failed = Vec::new();
        loop {
            tokio::select! {
                one = reports.recv() => match one {
                    Some(Ok(connection)) => return Ok(connection),
                    Some(Err(attempt)) => failed.push(attempt),
                    None => return Err(failed),
                },
                () = sleep_until(deadline) => {
                    for slot in &self.slots {
                        let endpoint = slot.route.endpoint.as_str();
                        if !failed.iter().any(|at| at.endpoint == endpoint) {
                            failed.push(Attempt {
                                endpoint: endpoint.to_owned(),
                                reason: SILENCE.to_owned(),
                            });
                        }
                    }
                    return Err(failed);
                }
            }
        }
    }
}

/// Replaces the known failures by those of the last round. An earlier refusal stays if the endpoint
/// was silent in the last round, because it says more.
fn keep_last_reasons(attempts: &mut Vec<Attempt>, round: Vec<Attempt>) {
    for attempt in round {
        match attempts.iter_mut().find(|at| at.endpoint == attempt.endpoint) {
            None => attempts.push(attempt),
            Some(_) if attempt.reason == SILENCE => {}
            Some(at) => at.reason = attempt.reason,
        }
    }
}

type Opened = std::result::Result<TokioIo<Box<dyn Duplex>>, tower::BoxError>;

type Report = mpsc::Sender<std::result::Result<Connection, Attempt>>;

impl Slot {
    fn state(&self) -> MutexGuard<'_, SlotState> {
        // The state is whole after every statement that changes it.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connection(self: &Arc<Self>) -> Option<Connection> {
        let state = self.state();
        let (channel, liveness) = state.channel.clone()?;
        Some(Connection { channel, liveness, slot: Arc::clone(self), generation: state.generation })
    }

    /// Returns when this endpoint has answered a health check. Dials it if necessary.
    async fn wait_for_answer(self: &Arc<Self>) {
        loop {
            match self.connection() {
                Some(connection) => match greet(connection.channel.clone()).await {
                    Ok(()) => return,
                    Err(_) => connection.failed(),
                },
                None if self.is_due(Instant::now()) => self.dial_in_background(None),
                None => {}
            }
            sleep(REDIAL_PAUSE.0).await;
        }
    }

    /// Returns true if this endpoint was never connected and has refused the last attempt.
    fn only_refused(&self) -> bool {
        let state = self.state();
        state.generation == 0 && state.refused
    }

    fn is_due(&self, now: Instant) -> bool {
        self.state().redial_at.is_none_or(|at| at <= now)
    }

    fn failed(&self, generation: u64) {
        let mut state = self.state();
        if state.generation == generation {
            tracing::debug!(
                endpoint = self.route.endpoint.as_str(),
                "dropping a failed connection"
            );
            state.channel = None;
            state.count_failure();
        }
    }

    /// Dials in a task and sends the outcome to `report`. Does nothing without a `report` if a dial
    /// is under way.
    fn dial_in_background(self: &Arc<Self>, report: Option<Report>) {
        if report.is_none() && self.dialling.try_lock().is_err() {
            return;
        }
        let slot = Arc::clone(self);
        tokio::spawn(async move {
            let outcome = slot.dial().await;
            if let Some(report) = report {
                // The receiver is gone if another endpoint was quicker.
                drop(report.try_send(outcome));
            }
        });
    }

    async fn dial(self: &Arc<Self>) -> std::result::Result<Connection, Attempt> {
        let _one_at_a_time = self.dialling.lock().await;
        if let Some(connection) = self.connection() {
            return Ok(connection);
        }
        let liveness = Arc::new(Liveness::new());
        match self.open(&liveness).await {
            Ok(channel) => {
                let mut state = self.state();
                state.generation += 1;
                state.failures = 0;
                state.rejected = false;
                state.redial_at = None;
                state.channel = Some((channel.clone(), Arc::clone(&liveness)));
                tracing::debug!(endpoint = self.route.endpoint.as_str(), "connected");
                let generation = state.generation;
                drop(state);
                Ok(Connection { channel, liveness, slot: Arc::clone(self), generation })
            }
            Err(Unreachable { reason, refused, rejected }) => {
                tracing::debug!(endpoint = self.route.endpoint.as_str(), reason, "no connection");
                let mut state = self.state();
                (state.refused, state.rejected) = (refused, rejected);
                state.count_failure();
                drop(state);
                Err(Attempt { endpoint: self.route.endpoint.as_str().to_owned(), reason })
            }
        }
    }

    async fn connect(
        &self,
        liveness: Arc<Liveness>,
    ) -> std::result::Result<Channel, tonic::transport::Error> {
        let is_verified = self.verifier.is_some();
        let limit = self.dial_timeout;
        let route = self.route.clone();
        let mut is_first = true;
        let connector = tower::service_fn(move |_: Uri| -> BoxFuture<'static, Opened> {
            // tonic replaces a broken connection by itself, and the new one would not be verified.
            let may_connect = std::mem::take(&mut is_first) || !is_verified;
            let route = route.clone();
            let liveness = Arc::clone(&liveness);
            Box::pin(async move {
                if !may_connect {
                    return Err(io::Error::other("the connection was closed").into());
                }
                let stream = route.open_h2(limit).await?;
                let stream = InspectReader::new(stream, move |_| liveness.note_read());
                Ok(TokioIo::new(Box::new(stream) as Box<dyn Duplex>))
            })
        });
        self.dialer.connect_with_connector(connector).await
    }

    /// Connects and waits for a first response, within twice the dial timeout.
    ///
    /// A connection alone proves little: the kernel accepts it for a process that is stopped or
    /// speaks another protocol. No request is sent before the server has answered.
    async fn open(&self, liveness: &Arc<Liveness>) -> std::result::Result<Channel, Unreachable> {
        let channel = self.connect(Arc::clone(liveness)).await.map_err(|err| Unreachable {
            reason: root_cause(&err),
            refused: is_refusal(&err),
            rejected: false,
        })?;
        let sent = Instant::now();
        let reason = match timeout(self.dial_timeout, greet(channel.clone())).await {
            Ok(Ok(())) => {
                liveness.note_round_trip(sent.elapsed());
                return self.verify(channel).await;
            }
            Ok(Err(status)) if self.route.tls.is_none() => {
                let cause = root_cause(&status);
                format!("{cause}; if the server uses TLS, use https://")
            }
            Ok(Err(status)) => root_cause(&status),
            Err(_) => SILENCE.to_owned(),
        };
        Err(Unreachable { reason, refused: false, rejected: false })
    }

    /// Passes a new connection to the verifier, if there is one.
    async fn verify(&self, channel: Channel) -> std::result::Result<Channel, Unreachable> {
        let Some(Verifier(verify)) = &self.verifier else {
            return Ok(channel);
        };
        let verifying = verify(&self.route.endpoint, channel.clone());
        let result = timeout(self.dial_timeout, verifying).await;
        match result.unwrap_or_else(|_| Err(io::Error::other(SILENCE))) {
            Ok(()) => Ok(channel),
            Err(error) => Err(Unreachable {
                reason: error.to_string(),
                refused: false,
                rejected: error.kind() == io::ErrorKind::PermissionDenied,
            }),
        }
    }
}

/// The outcome of a failed attempt to connect.
struct Unreachable {
    reason: String,
    /// True if the machine answered that nothing listens there.
    refused: bool,
    /// True if the verifier has rejected the server.
    rejected: bool,
}

fn is_refusal(error: &(dyn StdError + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            // A Unix socket that nobody has made is not found.
            return matches!(
                error.kind(),
                io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound
            );
        }
        cause = error.source();
    }
    false
}

/// Asks for the server's health. Any answer will do, even one that the service does not exist, or an error
/// page: a proxy may forward only etcd's own services.
async fn greet(channel: Channel) -> std::result::Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    if grpc.ready().await.is_err() {
        return Err(kvd_api::error::unknown("the connection was closed"));
    }
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    match grpc.unary(Request::new(()), path, codec).await {
        Err(status) if status.source().is_some() => Err(status),
        _ => Ok(()),
    }
}

impl SlotState {
    fn count_failure(&mut self) {
        let pause = REDIAL_PAUSE.0 * 2u32.pow(self.failures.min(8));
        self.failures = self.failures.saturating_add(1);
        self.redial_at = Some(Instant::now() + jittered(pause.min(REDIAL_PAUSE.1)));
    }
}
