//! A slow or partly broken network between members.
//!
//! ```text
//!   m0 ──▶ relay of m1 ── every byte later, or held back ──▶ m1
//! ```
//! Members know each other by the addresses of their relays. A relay asks the system which member's
//! process made a connection, so any pair of members can be cut. Bytes between two members that are
//! cut wait until the cut ends, as on a network that loses every packet. A relay can also reset
//! connections, or stop for a while, as a proxy does.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::FutureExt;
use futures_util::future::try_join;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::ports::Port;
use crate::wait;

/// Most pieces in flight in one direction of a connection.
const PIECES: usize = 4_096;

/// Pairs of members, the lower one first.
type Pairs = BTreeSet<(usize, usize)>;

fn ordered(pairs: impl IntoIterator<Item = (usize, usize)>) -> Pairs {
    let pairs = pairs.into_iter().map(|(a, b)| (a.min(b), a.max(b)));
    pairs.collect()
}

/// The network between the members of a cluster. It ends when this is dropped.
#[derive(Debug)]
pub struct Network {
    delay: watch::Sender<Duration>,
    cut: watch::Sender<Pairs>,
    reset: watch::Sender<Pairs>,
    stopped: watch::Sender<Option<usize>>,
    processes: watch::Sender<Vec<Option<u32>>>,
    bytes_max: watch::Sender<usize>,
    _ports: Vec<Port>,
    _relays: JoinSet<Result<()>>,
}

impl Network {
    /// Puts relays between the members, which must not have been started. Every byte is delayed by
    /// `delay`.
    pub async fn between(cluster: &mut Cluster, delay: Duration) -> Result<Network> {
        let delay = watch::Sender::new(delay);
        let cut = watch::Sender::default();
        let processes = watch::Sender::default();
        let reset = watch::Sender::default();
        let stopped = watch::Sender::default();
        let bytes_max = watch::Sender::new(usize::MAX);
        let mut ports = Vec::new();
        let mut relays = JoinSet::new();
        for (index, member) in cluster.members.iter_mut().enumerate() {
            let port = Port::reserve()?;
            let listener = TcpListener::bind(member.peer_address()).await?;
            let url = format!("http://127.0.0.1:{}", port.number());
            member.add_arguments(&["--listen-peer-urls", &url]);
            let relay = Relay {
                to: index,
                address: SocketAddr::from(([127, 0, 0, 1], port.number())),
                delay: delay.subscribe(),
                cut: cut.subscribe(),
                reset: reset.subscribe(),
                stopped: stopped.subscribe(),
                processes: processes.subscribe(),
                bytes_max: bytes_max.subscribe(),
            };
            relays.spawn(relay.run(listener));
            ports.push(port);
        }
        Ok(Network {
            delay,
            cut,
            reset,
            stopped,
            processes,
            bytes_max,
            _ports: ports,
            _relays: relays,
        })
    }

    /// Starts the processes of all members behind the relays. Does not wait until they serve.
    pub fn start_members(&self, cluster: &mut Cluster) -> Result<()> {
        let initial_cluster = cluster.initial_cluster().to_owned();
        for member in &mut cluster.members {
            member.start(&initial_cluster)?;
        }
        self.meet(cluster);
        Ok(())
    }

    /// Finds out the processes of the members. Must be called after each start, because the relays
    /// hold back everything from an unknown process.
    pub fn meet(&self, cluster: &Cluster) {
        let ids = cluster.members.iter().map(|member| member.pid()).collect();
        self.processes.send_replace(ids);
    }

    /// Delays every later byte by `delay`, also on open connections.
    pub fn set_delay(&self, delay: Duration) {
        self.delay.send_replace(delay);
    }

    /// Closes each later connection when it has carried `bytes` in one direction.
    pub fn break_after(&self, bytes: usize) {
        self.bytes_max.send_replace(bytes);
    }

    /// Cuts exactly these pairs of members and reconnects all others.
    pub fn cut(&self, pairs: impl IntoIterator<Item = (usize, usize)>) {
        self.cut.send_replace(ordered(pairs));
    }

    /// Resets the open connections between these pairs of members.
    pub fn reset(&self, pairs: impl IntoIterator<Item = (usize, usize)>) {
        self.reset.send_replace(ordered(pairs));
    }

    /// Stops the relay in front of `member`, and starts all others. A stopped relay closes its connections
    /// and refuses new ones.
    pub fn stop_relay(&self, member: Option<usize>) {
        self.stopped.send_replace(member);
    }
}

/// The relay in front of one member.
#[derive(Clone)]
struct Relay {
    to: usize,
    address: SocketAddr,
    delay: watch::Receiver<Duration>,
    cut: watch::Receiver<Pairs>,
    reset: watch::Receiver<Pairs>,
    stopped: watch::Receiver<Option<usize>>,
    processes: watch::Receiver<Vec<Option<u32>>>,
    bytes_max: watch::Receiver<usize>,
}

impl Relay {
    async fn run(self, mut listener: TcpListener) -> Result<()> {
        let address = listener.local_addr()?;
        let mut stopped = self.stopped.clone();
        loop {
            tokio::select! {
                () = self.accept(listener) => return Ok(()),
                _ = stopped.wait_for(|member| *member == Some(self.to)) => {}
            }
            stopped.wait_for(|member| *member != Some(self.to)).await?;
            listener = TcpListener::bind(address).await?;
        }
    }

    async fn accept(&self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, from)) = listener.accept().await {
            let relay = self.clone();
            // On an error the relay only closes the connection, which is all that its ends notice.
            connections.spawn(async move { drop(relay.pass(stream, from).await) });
            while connections.try_join_next().is_some() {}
        }
    }

    async fn pass(mut self, mut stream: TcpStream, from: SocketAddr) -> Result<()> {
        let to = stream.local_addr()?;
        let sender = wait::closely_until("its process", Duration::from_secs(10), || async {
            // No process has a connection that it has closed, and each look costs much.
            let ready = stream.ready(Interest::READABLE).now_or_never();
            if ready.is_some_and(|ready| ready.is_ok_and(|it| it.is_read_closed())) {
                return Ok(None);
            }
            let processes = self.processes.borrow().clone();
            // The table is long on a busy machine, and other connections must go on.
            let looking = tokio::task::spawn_blocking(move || owner(from, to, &processes));
            looking.await?.context("nobody has it").map(Some)
        })
        .await?
        .context("the connection is closed")?;
        let pair = (sender.min(self.to), sender.max(self.to));
        // TCP's handshake takes a round trip, too.
        let delay = *self.delay.borrow();
        tokio::time::sleep(2 * delay).await;
        let mut cut = self.cut.clone();
        cut.wait_for(|cut| !cut.contains(&pair)).await?;
        let mut there = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        there.set_nodelay(true)?;
        let bytes_max = *self.bytes_max.borrow();
        let (read, write) = stream.split();
        let (read_there, write_there) = there.split();
        let carrying = try_join(
            carry(read, write_there, self.delay.clone(), cut.clone(), pair, bytes_max),
            carry(read_there, write, self.delay.clone(), cut, pair, bytes_max),
        );
        self.reset.mark_unchanged();
        let reset = async {
            while self.reset.changed().await.is_ok() && !self.reset.borrow().contains(&pair) {}
        };
        tokio::select! {
            carried = carrying => return carried.map(drop),
            () = reset => {}
        }
        for socket in [stream, there] {
            SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        }
        Ok(())
    }
}

/// Carries bytes in one direction until the connection ends.
async fn carry(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    delay: watch::Receiver<Duration>,
    mut cut: watch::Receiver<Pairs>,
    pair: (usize, usize),
    mut bytes_left: usize,
) -> Result<()> {
    let (sender, mut pieces) = mpsc::channel(PIECES);
    let read = async move {
        loop {
            let mut piece = Vec::with_capacity(64 << 10);
            // An error ends the connection, as a close does.
            let bytes = from.read_buf(&mut piece).await.unwrap_or(0);
            let due = Instant::now() + *delay.borrow();
            let sent = sender.send((due, piece)).await;
            if bytes == 0 || sent.is_err() {
                return anyhow::Ok(());
            }
        }
    };
    let write = async move {
        while let Some((due, piece)) = pieces.recv().await {
            tokio::time::sleep_until(due).await;
            cut.wait_for(|cut| !cut.contains(&pair)).await?;
            if piece.is_empty() {
                break;
            }
            bytes_left = bytes_left.checked_sub(piece.len()).context("it breaks")?;
            to.write_all(&piece).await?;
        }
        to.shutdown().await?;
        anyhow::Ok(())
    };
    tokio::try_join!(read, write)?;
    Ok(())
}

/// Returns the member whose process has the connection between these addresses.
///
/// Both ends must match, because the system uses one local port for connections to different addresses.
fn owner(from: SocketAddr, to: SocketAddr, processes: &[Option<u32>]) -> Option<usize> {
    let table = BufReader::new(File::open("/proc/self/net/tcp").ok()?);
    let ends = format!("0100007F:{:04X} 0100007F:{:04X}", from.port(), to.port());
    let mut lines = table.lines().map_while(Result::ok);
    let line = lines.find(|line| line.contains(&ends))?;
    let socket = format!("socket:[{}]", line.split_whitespace().nth(9)?);
    let has_it = |id: &Option<u32>| {
        let mut files = id
            .and_then(|id| fs::read_dir(format!("/proc/{id}/fd")).ok())
            .into_iter()
            .flatten()
            .flatten();
        files.any(|file| {
            fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str())
        })
    };
    processes.iter().position(has_it)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn connections_from_one_port_are_told_apart() -> Result<()> {
        let port = Port::reserve()?;
        let from = SocketAddr::from(([127, 0, 0, 1], port.number()));
        let mut connections = Vec::new();
        for _ in 0..2 {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind(from)?;
            let stream = socket.connect(listener.local_addr()?).await?;
            connections.push((stream, listener));
        }
        let (closed, listener) = connections.remove(0);
        let closed_to = listener.local_addr()?;
        let open_to = connections[0].1.local_addr()?;
        drop(closed);
        let processes = [None, Some(std::process::id())];
        // The table is not read in one step, so a line may be missed.
        wait::until("its owner", Duration::from_secs(10), || async {
            anyhow::ensure!(owner(from, open_to, &processes) == Some(1));
            Ok(())
        })
        .await?;
        assert_eq!(owner(from, closed_to, &processes), None);
        Ok(())
    }
}
