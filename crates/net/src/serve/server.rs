//! Accepts connections and passes them to threads.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use kvd_member::admission::draining;
use kvd_raft::Connection;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, error, warn};

use super::client_socket::ClientSocket;
use super::connection::{ListenerContext, Options, run};
use super::limits::ConnectionPermits;
use super::listener::{BoundSocket, Listener, SocketFile};
use super::pending::PendingConnectionLimiter;
use super::services::{GrpcService, Serve, Services};
use super::stop::{DrainGroups, ShutdownSignals};
use super::workers::{RuntimePool, Workers};

/// Pause after a failed accept, so that the thread does not spin while file descriptors are exhausted.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Go's default keep-alive for accepted connections.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Bytes that may wait unsent in a client's socket. Without a limit, a client that stops reading makes the
/// kernel hold up to 4 MiB, which cgroup v2 charges to the container, and which the member cannot reclaim.
const SOCKET_UNSENT_BYTES_MAX: u32 = 128 << 10;
/// How long shutdown waits for connections to close after it has told them to close immediately.
const FORCED_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A handle to running listeners. Dropping it does not stop them: they run until their runtime ends.
pub struct ServerHandle {
    accepting: CancellationToken,
    acceptors: Vec<JoinHandle<()>>,
    stop: ShutdownSignals,
    groups: Arc<DrainGroups>,
    connections: TaskTracker,
    addresses: Vec<SocketAddr>,
}

impl ServerHandle {
    /// The TCP addresses in the order of the listeners.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the number of open connections.
    pub fn open_connection_count(&self) -> usize {
        self.connections.len()
    }

    /// Closes the listeners, but not the open connections.
    pub async fn stop_accepting(&mut self) {
        self.accepting.cancel();
        for acceptor in self.acceptors.drain(..) {
            if let Err(error) = acceptor.await {
                error!(%error, "failed to accept connections");
            }
        }
    }

    /// Drains the connections a few at a time, evenly over `period`. Does not wait for them to close.
    pub async fn drain_over(&self, period: Duration) {
        self.groups.drain_over(period).await;
    }

    /// Drains all connections at once. Does not wait for them to close.
    pub fn drain(&self) {
        self.stop.drain.cancel();
    }

    /// Closes the listeners, and lets the connections finish their requests. Forcibly closes those that are
    /// still open after `grace`, and returns their number.
    pub async fn stop(mut self, grace: Duration) -> usize {
        self.stop_accepting().await;
        self.drain();
        self.connections.close();
        if timeout(grace, self.connections.wait()).await.is_ok() {
            return 0;
        }
        let cut = self.connections.len();
        self.stop.cut.cancel();
        if timeout(FORCED_CLOSE_TIMEOUT, self.connections.wait()).await.is_err() {
            warn!(
                connections = self.connections.len(),
                "connections did not close in time during shutdown: no longer waiting for them"
            );
        }
        cut
    }
}

/// Serves `listeners` with `services`, on the threads of `workers`.
///
/// `limit` bounds the open connections of all listeners that share it. When it is reached, new clients wait
/// in the kernel's accept queue.
///
/// Fails if a listener cannot be registered with the runtime.
pub fn start<G: Serve, H: Serve>(
    listeners: Vec<Listener>,
    services: &Services<G, H>,
    options: Options,
    workers: &Workers,
    limit: &ConnectionPermits,
) -> io::Result<ServerHandle> {
    let accepting = CancellationToken::new();
    let stop = ShutdownSignals::default();
    let groups = Arc::new(DrainGroups::new(&stop));
    let connections = TaskTracker::new();
    let options = Arc::new(options);
    let pending = PendingConnectionLimiter::new(options.pending_max);
    let runtimes = workers.runtimes();
    let _entered = runtimes.acceptor_runtime().enter();
    let mut acceptors = Vec::new();
    let mut addresses = Vec::new();
    for listener in listeners {
        addresses.extend(listener.local_address());
        let context = ListenerContext {
            options: Arc::clone(&options),
            plain: listener.accepts_plaintext(),
            tls: listener.accepts_tls(),
            pending: Arc::clone(&pending),
            handshakes: options.queues_handshakes.then(Default::default),
        };
        let acceptor = Acceptor {
            socket: ListeningSocket::register(listener.bound)?,
            accepting: accepting.clone(),
            limit: limit.clone(),
            reserved: options.reserved.as_ref().unwrap_or(limit).clone(),
            dispatcher: ConnectionDispatcher {
                services: services.clone(),
                context: Arc::new(context),
                groups: Arc::clone(&groups),
                connections: connections.clone(),
                runtimes: Arc::clone(&runtimes),
            },
        };
        acceptors.push(tokio::spawn(acceptor.run()));
    }
    Ok(ServerHandle { accepting, acceptors, stop, groups, connections, addresses })
}

/// Calls [`start`] for the client port. This wrapper is not generic, so the connection code is compiled once,
/// in this crate.
#[inline(never)]
pub fn start_client_server(
    listeners: Vec<Listener>,
    services: &Services<GrpcService, Router>,
    options: Options,
    workers: &Workers,
    limit: &ConnectionPermits,
) -> io::Result<ServerHandle> {
    start(listeners, services, options, workers, limit)
}

/// Calls [`start`] for a port whose services are both axum routers. Like [`start_client_server`], it is not
/// generic, so the connection code is compiled only in this crate.
#[inline(never)]
pub fn start_axum_server(
    listeners: Vec<Listener>,
    services: &Services<Router, Router>,
    options: Options,
    workers: &Workers,
    limit: &ConnectionPermits,
) -> io::Result<ServerHandle> {
    start(listeners, services, options, workers, limit)
}

/// A listening socket that is registered with the acceptor's runtime.
enum ListeningSocket {
    Tcp(TcpListener),
    Unix(UnixListener, #[expect(dead_code, reason = "removes the file when dropped")] SocketFile),
}

/// An accepted socket, deregistered so that another runtime can serve it.
enum AcceptedSocket {
    Tcp(std::net::TcpStream, SocketAddr),
    Unix(std::os::unix::net::UnixStream),
}

impl ListeningSocket {
    fn register(bound: BoundSocket) -> io::Result<ListeningSocket> {
        Ok(match bound {
            BoundSocket::Tcp(socket) => ListeningSocket::Tcp(TcpListener::from_std(socket)?),
            BoundSocket::Unix(socket, file) => {
                ListeningSocket::Unix(UnixListener::from_std(socket)?, file)
            }
        })
    }

    async fn accept(&self) -> io::Result<AcceptedSocket> {
        match self {
            ListeningSocket::Tcp(socket) => {
                let (stream, address) = socket.accept().await?;
                // A dual-stack socket reports IPv4 clients as `::ffff:a.b.c.d`.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                Ok(AcceptedSocket::Tcp(stream.into_std()?, address))
            }
            ListeningSocket::Unix(socket, _) => {
                let (stream, _) = socket.accept().await?;
                Ok(AcceptedSocket::Unix(stream.into_std()?))
            }
        }
    }
}

/// Passes the connections of a listener to threads.
struct ConnectionDispatcher<G, H> {
    services: Services<G, H>,
    context: Arc<ListenerContext>,
    groups: Arc<DrainGroups>,
    connections: TaskTracker,
    runtimes: Arc<RuntimePool>,
}

struct Acceptor<G, H> {
    socket: ListeningSocket,
    accepting: CancellationToken,
    limit: ConnectionPermits,
    /// The connection permits that are reserved for this port, which it uses before the shared `limit`. For a
    /// port without reserved permits, this is a clone of `limit`.
    reserved: ConnectionPermits,
    dispatcher: ConnectionDispatcher<G, H>,
}

impl<G: Serve, H: Serve> Acceptor<G, H> {
    async fn run(self) {
        let accepting = self.accepting.clone();
        let mut was_full = false;
        loop {
            let is_full =
                self.reserved.available_permits() == 0 && self.limit.available_permits() == 0;
            if is_full && !was_full {
                warn!(
                    "the file descriptor limit allows no more connections; raise it (ulimit -n, \
                     LimitNOFILE)"
                );
            }
            was_full = is_full;
            let permit = tokio::select! {
                biased;
                () = accepting.cancelled() => return,
                permit = self.reserved.clone().acquire_owned() => permit,
                permit = self.limit.clone().acquire_owned() => permit,
            };
            let Ok(permit) = permit else {
                return;
            };
            let accepted = tokio::select! {
                accepted = self.socket.accept() => accepted,
                () = accepting.cancelled() => return,
            };
            match accepted {
                Ok(stream) => self.dispatcher.dispatch(stream, permit),
                Err(error) => {
                    warn!(%error, "accepting a connection failed; trying again");
                    tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
                }
            }
        }
    }
}

impl<G: Serve, H: Serve> ConnectionDispatcher<G, H> {
    /// Serves a connection on one of the threads.
    fn dispatch(&self, accepted: AcceptedSocket, permit: OwnedSemaphorePermit) {
        let stop = self.groups.join();
        let drain = stop.drain.clone();
        let services = self.services.clone();
        let context = Arc::clone(&self.context);
        let serve = async move {
            // Register the socket here, so that it belongs to the runtime that serves it.
            match accepted {
                AcceptedSocket::Tcp(stream, address) => {
                    let stream = set_socket_options(stream, &context.options)
                        .and_then(tokio::net::TcpStream::from_std);
                    match stream.map(ClientSocket::new) {
                        Ok(stream) => run(stream, Some(address), services, &context, &stop).await,
                        Err(error) => log_lost_connection(error),
                    }
                }
                AcceptedSocket::Unix(stream) => match tokio::net::UnixStream::from_std(stream) {
                    // Boxed, so that the connection code is not compiled again for Unix sockets.
                    Ok(stream) => {
                        let stream: Box<dyn Connection> = Box::new(ClientSocket::new(stream));
                        run(stream, None, services, &context, &stop).await
                    }
                    Err(error) => log_lost_connection(error),
                },
            }
            drop(permit);
        };
        self.runtimes
            .spawn_connection(self.connections.track_future(draining::scope(drain, serve)));
    }
}

fn log_lost_connection(error: io::Error) {
    debug!(%error, "connection lost before it was served");
}

fn set_socket_options(
    stream: std::net::TcpStream,
    options: &Options,
) -> io::Result<std::net::TcpStream> {
    stream.set_nodelay(true)?;
    let keepalive =
        TcpKeepalive::new().with_time(TCP_KEEPALIVE_INTERVAL).with_interval(TCP_KEEPALIVE_INTERVAL);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    // A sandbox may lack the socket option that limits unsent data, and the connection works without it.
    if options.budget.is_some()
        && let Err(error) = kvd_os::limit_unsent(&stream, SOCKET_UNSENT_BYTES_MAX)
    {
        debug!(%error, "cannot limit the unsent data of a connection");
    }
    Ok(stream)
}
