//! The [`Client`], its options, and the one path that every request takes.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::BoxFuture;
use kvd_api::ETCD_VERSION;
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::call::{Call, Repeat, encoded};
use crate::channel::{Balancer, Connection, DialOptions, Turn};
use crate::dial::{Connector, Verifier};
use crate::endpoint::Endpoint;
use crate::error::{Error, Result};
use crate::login::{Authenticator, Credentials, Token};
use crate::namespace::Namespace;
use crate::observed::{Observer, RequestReport};
use crate::proxy::CheckedChannel;
use crate::retry::{self, Refusals, Rule, SendCondition};
use crate::shared::Shared;
#[cfg(any(feature = "tls", feature = "tls-ring"))]
use crate::tls::TlsOptions;

/// Default limit of a request in bytes, as in clientv3.
const SEND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Default interval and answer timeout of pings.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(10));
/// Default limit of a response in bytes, as in clientv3.
const RECEIVE_BYTES_MAX: usize = i32::MAX as usize;

/// Collects the options of a [`Client`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct Builder {
    endpoints: Vec<String>,
    dial: DialOptions,
    credentials: Option<Credentials>,
    pub(crate) refused_login_pause: Duration,
    pub(crate) request_timeout: Duration,
    require_leader: bool,
    send_bytes_max: Option<usize>,
    receive_bytes_max: Option<usize>,
    namespace: Namespace,
    observer: Option<Observer>,
    annotator: Option<Annotator>,
}

/// A program's addition to the metadata of each request.
#[derive(Clone)]
struct Annotator(Arc<dyn Fn(&mut MetadataMap) + Send + Sync>);

impl fmt::Debug for Annotator {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("Annotator")
    }
}

impl Builder {
    /// Sets the time limit of one connection attempt. Default 2 s.
    pub fn dial_timeout(mut self, timeout: Duration) -> Self {
        self.dial.dial_timeout = timeout;
        self
    }

    /// Sets the time limit of one request, including connecting and retries. Default 5 s.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Limits the time that a request waits for a connection, even if its own time limit is longer.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.dial.connect_timeout = Some(timeout);
        self
    }

    /// Pings a silent connection after `interval` (at least 10 s) while a request or a watch uses
    /// it, and closes it if no response comes within `timeout`. Default 10 s each. Without pings a
    /// watch would wait forever for a server that lost its power. A client with several endpoints leaves a
    /// silent member sooner, if another one answers.
    pub fn keep_alive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.dial.keep_alive = Some((interval, timeout));
        self
    }

    /// Fails requests if all endpoints refuse connections for this long and there was never one. By
    /// default the client tries again until the request's timeout.
    pub fn refused_max(mut self, time: Duration) -> Self {
        self.dial.refused_max = Some(time);
        self
    }

    /// Makes a member without a leader refuse requests at once instead of waiting for a leader.
    pub fn require_leader(mut self, require: bool) -> Self {
        self.require_leader = require;
        self
    }

    /// Secures connections to endpoints with `https://` and `unixs:`, and to those without a
    /// scheme.
    #[cfg(any(feature = "tls", feature = "tls-ring"))]
    pub fn tls(mut self, options: TlsOptions) -> Self {
        self.dial.tls = Some(options);
        self
    }

    /// Makes connections with `connect`, for example through a tunnel. The client adds TLS.
    pub fn connector<F, S>(
        mut self,
        connect: impl Fn(&Endpoint) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        self.dial.connector = Some(Connector::new(connect));
        self
    }

    /// Has `verify` check each new connection before a request uses it, within the dial timeout. After an
    /// error the endpoint counts as unreachable. If the errors of all endpoints are of the kind
    /// [`io::ErrorKind::PermissionDenied`], a request fails at once.
    pub fn verify_connections<F>(
        mut self,
        verify: impl Fn(&Endpoint, Channel) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        self.dial.verifier =
            Some(Verifier(Arc::new(move |endpoint, channel| Box::pin(verify(endpoint, channel)))));
        self
    }

    /// Lets `annotate` add gRPC metadata to each request. It must not block.
    pub fn metadata(mut self, annotate: impl Fn(&mut MetadataMap) + Send + Sync + 'static) -> Self {
        self.annotator = Some(Annotator(Arc::new(annotate)));
        self
    }

    /// Authenticates as this user and sends the token with every request.
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials =
            Some(Credentials::Password { name: name.into(), password: password.into() });
        self
    }

    /// After the server has refused the password, fails requests for this long without another login.
    pub fn refused_login_pause(mut self, pause: Duration) -> Self {
        self.refused_login_pause = pause;
        self
    }

    /// Sends this token with every request, for example a JWT from another issuer.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::Token(token.into()));
        self
    }

    /// Limits the size of a request in bytes. Default 2 MiB.
    pub fn send_bytes_max(mut self, bytes: usize) -> Self {
        self.send_bytes_max = Some(bytes);
        self
    }

    /// Limits the size of a response in bytes. Default 2 GiB - 1.
    pub fn receive_bytes_max(mut self, bytes: usize) -> Self {
        self.receive_bytes_max = Some(bytes);
        self
    }

    /// Calls `observer` after each request, for metrics. It must not block.
    pub fn on_request(
        mut self,
        observer: impl Fn(&RequestReport<'_>) + Send + Sync + 'static,
    ) -> Self {
        self.observer = Some(Observer::new(observer));
        self
    }

    /// Checks the options and returns the client, which connects with its first request.
    ///
    /// Fails with [`Error::NoEndpoints`], [`Error::BadEndpoint`], [`Error::Tls`], [`Error::BadLimits`]
    /// if the limit of answers is below that of requests.
    pub fn build(self) -> Result<Client> {
        let send_bytes_max = self.send_bytes_max.unwrap_or(SEND_BYTES_MAX);
        let receive_bytes_max = self.receive_bytes_max.unwrap_or(RECEIVE_BYTES_MAX);
        if let (Some(receive), Some(send)) = (self.receive_bytes_max, self.send_bytes_max)
            && send > receive
        {
            return Err(Error::BadLimits { receive, send });
        }
        let endpoints =
            self.endpoints.iter().map(|text| Endpoint::parse(text)).collect::<Result<Vec<_>>>()?;
        let shared = Shared::new(endpoints, self.dial.clone(), self.credentials.clone())?;
        Ok(Client {
            shared: Arc::new(shared),
            namespace: self.namespace.clone(),
            require_leader: self.require_leader,
            options: Arc::new(self),
            request_timeout: None,
            authenticator: None,
            send_condition: None,
            #[cfg(feature = "locks")]
            guard_stream: Arc::default(),
            send_bytes_max,
            receive_bytes_max,
        })
    }
}

/// A client of a cluster. It is cheap to clone, and all clones share their connections.
///
/// A client belongs to the Tokio runtime in which it is created and used, because connections, watches and
/// renewals are tasks there. They make progress only while that runtime runs, so do not share a client
/// between runtimes, such as those of several `#[tokio::test]` functions.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    namespace: Namespace,
    pub(crate) options: Arc<Builder>,
    request_timeout: Option<Duration>,
    /// Replaces the user that the clones share.
    authenticator: Option<Arc<Authenticator>>,
    send_condition: Option<SendCondition>,
    /// Shared by the clones that have the same user.
    #[cfg(feature = "locks")]
    pub(crate) guard_stream: Arc<crate::concurrency::GuardStream>,
    require_leader: bool,
    send_bytes_max: usize,
    receive_bytes_max: usize,
}

impl Client {
    /// Returns the options of a client for these endpoints, each in a form of [`Endpoint`].
    pub fn builder<I>(endpoints: I) -> Builder
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        Builder {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            dial: DialOptions {
                dial_timeout: Duration::from_secs(2),
                connect_timeout: None,
                keep_alive: Some(KEEP_ALIVE),
                refused_max: None,
                tls: None,
                connector: None,
                verifier: None,
            },
            credentials: None,
            refused_login_pause: Duration::ZERO,
            request_timeout: Duration::from_secs(5),
            require_leader: false,
            send_bytes_max: None,
            receive_bytes_max: None,
            namespace: Namespace::default(),
            observer: None,
            annotator: None,
        }
    }

    /// Returns this client with another time limit for requests.
    #[must_use = "this returns a new client and leaves the original unchanged"]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Client { request_timeout: Some(timeout), ..self.clone() }
    }

    /// Returns this client with [`Builder::require_leader`] on. Its watches end with an error on a
    /// member that loses its leader, instead of moving to another member.
    #[must_use = "this returns a new client and leaves the original unchanged"]
    pub fn with_required_leader(&self) -> Self {
        Client { require_leader: true, ..self.clone() }
    }

    /// Returns this client with `token` instead of its user, or with no token for `None`. It uses the same
    /// connections, so a program can act for many users.
    #[must_use = "this returns a new client and leaves the original unchanged"]
    pub fn with_token(&self, token: Option<&str>) -> Self {
        let credentials = token.map(|token| Credentials::Token(token.to_owned()));
        Client {
            authenticator: Some(Arc::new(Authenticator::new(credentials))),
            #[cfg(feature = "locks")]
            guard_stream: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns this client with a condition that it checks before each attempt at a unary request. If that is
    /// false, the request fails as if its deadline had passed. Unlike dropping the request, this still
    /// reports the outcome of an attempt that was sent. `is_wanted` must not block.
    #[must_use = "this returns a new client and leaves the original unchanged"]
    pub fn with_send_condition(
        &self,
        is_wanted: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Client { send_condition: Some(SendCondition(Arc::new(is_wanted))), ..self.clone() }
    }

    pub(crate) fn authenticator(&self) -> Arc<Authenticator> {
        self.authenticator.clone().unwrap_or_else(|| self.shared.current().authenticator)
    }

    /// Returns the endpoints as they were given.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.shared.endpoints().iter().map(String::as_str)
    }

    /// Returns a client with the same options for `endpoint` alone.
    ///
    /// Fails like [`Builder::build`].
    pub fn only(&self, endpoint: &str) -> Result<Self> {
        let options = Builder {
            endpoints: vec![endpoint.to_owned()],
            dial: (*self.shared.current().dial).clone(),
            credentials: self.authenticator().credentials().cloned(),
            namespace: self.namespace.clone(),
            request_timeout: self.request_timeout(),
            require_leader: self.require_leader,
            ..(*self.options).clone()
        };
        options.build()
    }

    /// Returns the time limit of one request.
    pub fn request_timeout(&self) -> Duration {
        self.request_timeout.unwrap_or(self.options.request_timeout)
    }

    /// Returns this client for the part of the store below `prefix`. Its requests and answers leave
    /// the prefix out. Sessions, locks, elections and watches of this client are below the prefix,
    /// too. A second call adds its prefix to the first.
    #[must_use = "this returns a new client and leaves the original unchanged"]
    pub fn namespace(&self, prefix: impl AsRef<[u8]>) -> Self {
        Client { namespace: self.namespace.within(prefix.as_ref()), ..self.clone() }
    }

    /// Returns this client for the whole store.
    pub(crate) fn without_namespace(&self) -> Self {
        Client { namespace: Namespace::default(), ..self.clone() }
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Returns the prefix of this client's keys.
    pub(crate) fn space(&self) -> &Namespace {
        &self.namespace
    }

    pub(crate) fn balancer(&self) -> Arc<Balancer> {
        self.shared.current().balancer
    }

    pub(crate) fn next_turn(&self) -> Turn {
        self.balancer().next_turn()
    }

    pub(crate) fn requires_leader(&self) -> bool {
        self.require_leader
    }

    pub(crate) fn dial_timeout(&self) -> Duration {
        self.shared.current().dial.dial_timeout
    }

    pub(crate) fn kv_stub(&self, channel: CheckedChannel) -> KvClient<CheckedChannel> {
        KvClient::new(channel)
            .max_decoding_message_size(self.receive_bytes_max)
            .max_encoding_message_size(self.send_bytes_max)
    }

    pub(crate) fn lease_stub(&self, channel: CheckedChannel) -> LeaseClient<CheckedChannel> {
        LeaseClient::new(channel)
            .max_decoding_message_size(self.receive_bytes_max)
            .max_encoding_message_size(self.send_bytes_max)
    }

    pub(crate) fn watch_stub(&self, channel: CheckedChannel) -> WatchClient<CheckedChannel> {
        WatchClient::new(channel)
            .max_decoding_message_size(self.receive_bytes_max)
            .max_encoding_message_size(self.send_bytes_max)
    }

    pub(crate) fn maintenance_stub(
        &self,
        channel: CheckedChannel,
    ) -> MaintenanceClient<CheckedChannel> {
        MaintenanceClient::new(channel)
            .max_decoding_message_size(self.receive_bytes_max)
            .max_encoding_message_size(self.send_bytes_max)
    }

    /// Calls the RPC at `path` under `rule`. It copies the message once more than [`Client::unary`] with a
    /// stub does, but all RPCs share its compiled code.
    pub(crate) async fn call<T: Message + Default + 'static>(
        &self,
        rule: Rule,
        path: &'static str,
        message: impl Message + Clone + 'static,
    ) -> Result<T> {
        self.unary(rule, message, |channel, request| {
            let grpc = Grpc::new(channel)
                .max_decoding_message_size(self.receive_bytes_max)
                .max_encoding_message_size(self.send_bytes_max);
            encoded::call(grpc, path, request)
        })
        .await
    }

    /// Sends one message under `rule` and waits for its response.
    pub(crate) async fn unary<M, T, F>(
        &self,
        rule: Rule,
        message: M,
        send: impl Fn(CheckedChannel, Request<M>) -> F + Sync,
    ) -> Result<T>
    where
        M: Message + Clone,
        T: Send,
        F: Future<Output = std::result::Result<Response<T>, Status>> + Send + 'static,
    {
        let started = Instant::now();
        let call = Call::new(message, send);
        let sent = self.send_as_user(rule, &call).await;
        if let Some(observer) = &self.options.observer {
            observer.tell::<M>(started.elapsed(), sent.as_ref().err());
        }
        sent.map(|()| call.answer())
    }

    /// Sends a request with the token of the client's user.
    fn send_as_user<'a>(&'a self, rule: Rule, call: &'a dyn Repeat) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut refusals = Refusals::until(self.deadline());
            let mut turn = self.next_turn();
            loop {
                let token = self.who(turn).await?;
                match self.send(&mut turn, rule, call, token.as_ref()).await {
                    Err(error)
                        if self.is_outdated(&error, token.as_ref())
                            && refusals.allow_retry(&error).await => {}
                    other => return other,
                }
            }
        })
    }

    async fn send(
        &self,
        turn: &mut Turn,
        rule: Rule,
        call: &dyn Repeat,
        token: Option<&Token>,
    ) -> Result<()> {
        let size = call.size();
        if size > self.send_bytes_max {
            return Err(Error::TooLarge { size, limit: self.send_bytes_max });
        }
        let deadline = self.deadline();
        retry::run(&self.balancer(), turn, rule, size, deadline, |channel| {
            if self.send_condition.as_ref().is_some_and(|SendCondition(is_wanted)| !is_wanted()) {
                return Box::pin(async { Err(kvd_api::error::deadline_exceeded()) });
            }
            call.attempt(channel, self.head(deadline, token))
        })
        .await
    }

    /// Returns the token of the client's user. If there is none, logs in at the member whose turn it is.
    pub(crate) async fn who(&self, turn: Turn) -> Result<Option<Token>> {
        self.authenticator().token(self, turn).await
    }

    /// Returns a connection and a token for a stream.
    pub(crate) async fn connect_as_user(
        &self,
        turn: &mut Turn,
        deadline: Instant,
    ) -> Result<(Connection, Option<Token>)> {
        let token = self.who(*turn).await.inspect_err(|_| turn.skip())?;
        Ok((self.balancer().connect(turn, deadline).await?, token))
    }

    /// Exchanges a password for a token.
    pub(crate) async fn send_login(
        &self,
        mut turn: Turn,
        request: AuthenticateRequest,
    ) -> Result<AuthenticateResponse> {
        let call = Call::new(request, |channel, request| async move {
            AuthClient::new(channel).authenticate(request).await
        });
        self.send(&mut turn, Rule::Repeatable, &call, None).await?;
        Ok(call.answer())
    }

    /// Returns true if a request failed because its token is outdated. The next request gets
    /// another.
    pub(crate) fn is_outdated(&self, error: &Error, token: Option<&Token>) -> bool {
        self.authenticator().outdated(error, token)
    }

    /// Returns true if a learner has refused a stream, and there is another endpoint to try.
    pub(crate) fn can_avoid_learner(&self, error: &Error) -> bool {
        error.wire() == Some(crate::WireError::NotSupportedForLearner)
            && self.endpoints().count() > 1
    }

    /// Sends one message that is answered by a stream. Only connecting has a time limit, because a
    /// server may have much to prepare before it answers.
    pub(crate) async fn streaming<M, T, F>(
        &self,
        message: M,
        send: impl Fn(CheckedChannel, Request<M>) -> F,
    ) -> Result<T>
    where
        M: Message + Clone,
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let deadline = self.deadline();
        let mut refusals = Refusals::until(deadline);
        let mut pages = 0;
        let mut turn = self.next_turn();
        loop {
            let (connection, token) = self.connect_as_user(&mut turn, deadline).await?;
            let request = self.metadata(Request::new(message.clone()), token.as_ref());
            match send(connection.channel(), request).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => {
                    if retry::never_answered(&status) {
                        connection.failed();
                    }
                    let error = retry::stream_failed(&status, connection.endpoint());
                    let may_reopen = retry::may_reopen(&status) || self.can_avoid_learner(&error);
                    if may_reopen && retry::back_off(pages, deadline).await {
                        pages += usize::from(error.is_error_page());
                        continue;
                    }
                    let is_outdated = self.is_outdated(&error, token.as_ref());
                    if !is_outdated || !refusals.allow_retry(&error).await {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Returns the endpoints as one text, for errors that cannot name a single one.
    pub(crate) fn endpoint_list(&self) -> String {
        self.endpoints().collect::<Vec<_>>().join(",")
    }

    /// Returns the time limit and the metadata of a request.
    fn head(&self, deadline: Instant, token: Option<&Token>) -> Request<()> {
        let mut request = Request::new(());
        // The server gives up when we do.
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        self.metadata(request, token)
    }

    pub(crate) fn metadata<M>(&self, mut request: Request<M>, token: Option<&Token>) -> Request<M> {
        let metadata = request.metadata_mut();
        if let Some(token) = token {
            metadata.insert("token", token.clone());
        }
        let (major_minor, _) = ETCD_VERSION.rsplit_once('.').unwrap_or((ETCD_VERSION, ""));
        if let Ok(version) = MetadataValue::try_from(major_minor) {
            metadata.insert("client-api-version", version);
        }
        if self.require_leader {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }
        if let Some(Annotator(annotate)) = &self.options.annotator {
            annotate(metadata);
        }
        request
    }
}
