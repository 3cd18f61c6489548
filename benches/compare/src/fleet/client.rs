//! A light client that connects, balances, retries and logs in as etcd's Go client does.
//!
//! It uses its connections in turn. It logs in when it starts, before each stream that it opens, and
//! whenever a member refuses its token.
//!
//! Source: etcd `client/v3/retry_interceptor.go`; gRPC's `doc/connection-backoff.md`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use h2::client::SendRequest;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use kvd_tests::secure::Identity;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::stream::Stream;

const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 100;
/// The pause after every second attempt of a call.
pub const RETRY: Duration = Duration::from_millis(25);

#[derive(Clone)]
pub struct Tls {
    pub identity: Identity,
    /// A separate thread, because in a real fleet no renewal waits for the handshakes of other clients.
    pub handshakes: Handle,
}

pub struct Client {
    addresses: Vec<String>,
    tls: Option<Tls>,
    /// `None` without a password.
    login: Option<AuthenticateRequest>,
    token: RefCell<Option<String>>,
    /// A connection for each address, while that member accepts calls.
    connections: RefCell<Vec<Option<SendRequest<Bytes>>>>,
    connected: Notify,
    last_used: Cell<usize>,
    /// The number of successful logins.
    pub logins: Cell<usize>,
}

impl Client {
    /// Connects to all members in the background.
    pub fn start(
        addresses: &[String],
        tls: Option<Tls>,
        login: Option<AuthenticateRequest>,
    ) -> Rc<Client> {
        let client = Rc::new(Client {
            addresses: addresses.to_vec(),
            tls,
            login,
            token: RefCell::default(),
            connections: RefCell::new(vec![None; addresses.len()]),
            connected: Notify::new(),
            last_used: Cell::new(rand::random_range(0..addresses.len())),
            logins: Cell::new(0),
        });
        for member in 0..addresses.len() {
            spawn_local(Rc::clone(&client).stay_connected(member));
        }
        client
    }

    async fn stay_connected(self: Rc<Client>, member: usize) {
        let mut backoff = FIRST_BACKOFF;
        loop {
            if self.connect(member).await.is_ok() {
                backoff = FIRST_BACKOFF;
            } else {
                sleep(backoff.mul_f64(rand::random_range(0.8..1.2))).await;
                backoff = backoff.mul_f64(1.6);
            }
        }
    }

    /// Returns when the connection has closed. Fails only if it never became ready.
    async fn connect(&self, member: usize) -> anyhow::Result<()> {
        let socket = TcpStream::connect(&self.addresses[member]).await?;
        socket.set_nodelay(true)?;
        let Some(Tls { identity, handshakes }) = self.tls.clone() else {
            return self.drive(member, socket).await;
        };
        let socket = handshakes.spawn(async move { identity.handshake(socket).await }).await??;
        self.drive(member, socket).await
    }

    async fn drive(
        &self,
        member: usize,
        socket: impl AsyncRead + AsyncWrite + Unpin,
    ) -> anyhow::Result<()> {
        let (sender, mut connection) = h2::client::handshake(socket).await?;
        // gRPC waits for the server's settings. h2 does not report them, but they precede the pong.
        let mut pings = connection.ping_pong().context("a handle for pings")?;
        tokio::select! {
            pong = pings.ping(h2::Ping::opaque()) => pong?,
            end = &mut connection => anyhow::bail!("the connection closed early: {end:?}"),
        };
        self.connections.borrow_mut()[member] = Some(sender);
        self.connected.notify_waiters();
        let _reported_by_open_calls = connection.await;
        self.connections.borrow_mut()[member] = None;
        Ok(())
    }

    /// Opens a call on the next connection that accepts it, and waits for such a connection if necessary.
    async fn open(&self, rpc: &str) -> Stream {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        loop {
            for _ in &self.addresses {
                let member = (self.last_used.get() + 1) % self.addresses.len();
                self.last_used.set(member);
                let address = &self.addresses[member];
                let mut head =
                    http::Request::post(format!("{scheme}://{address}/etcdserverpb.{rpc}"))
                        .header("content-type", "application/grpc")
                        .header("te", "trailers");
                if let Some(token) = &*self.token.borrow() {
                    head = head.header("token", token);
                }
                let head = head.body(()).expect("addresses and tokens are ASCII");
                // A clone, because a handle can open only one stream at a time.
                let connection = self.connections.borrow()[member].clone();
                if let Some(Ok(stream)) = connection.map(|mut it| Stream::open(&mut it, head)) {
                    return stream;
                }
            }
            self.connected.notified().await;
        }
    }

    pub async fn log_in(&self) -> Result<(), Status> {
        if let Some(login) = &self.login {
            let reply: AuthenticateResponse =
                Box::pin(self.call("Auth/Authenticate", login)).await?;
            self.token.replace(Some(reply.token));
            self.logins.update(|count| count + 1);
        }
        Ok(())
    }

    pub async fn open_stream(&self, rpc: &str) -> Result<Stream, Status> {
        self.log_in().await?;
        Ok(self.open(rpc).await)
    }

    /// Makes a unary call that is safe to repeat.
    pub async fn call<M: Message + Default>(
        &self,
        rpc: &str,
        request: &impl Message,
    ) -> Result<M, Status> {
        for attempt in 1..ATTEMPTS {
            match self.open(rpc).await.exchange(request).await {
                Err(status) if WireError::of(&status) == Some(WireError::InvalidAuthToken) => {
                    self.log_in().await?
                }
                Err(status) if status.code() == Code::Unavailable => {}
                outcome => return outcome,
            }
            if attempt % 2 == 0 {
                sleep(RETRY).await;
            }
        }
        self.open(rpc).await.exchange(request).await
    }
}
