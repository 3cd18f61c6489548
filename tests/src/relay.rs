//! A slow or partly broken network between members.
//!
//! ```text
//!   m0 ──▶ relay of m1 ── every byte later, or held back ──▶ m1
//! ```
//! Members know each other by the addresses of their relays. A relay asks the system which member's
//! process made a connection, so any pair of members can be cut. Bytes between two members that are
//! cut wait until the cut ends, as on a network that loses every packet.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::ports::Port;
use crate::wait;

/// Most pieces in flight in one direction of a connection.
const PIECES: usize = 4_096;

/// Pairs of members that cannot talk, the lower one first.
type Cut = BTreeSet<(usize, usize)>;

/// The network between the members of a cluster. It ends when this is dropped.
#[derive(Debug)]
pub struct Network {
    cut: watch::Sender<Cut>,
    processes: watch::Sender<Vec<Option<u32>>>,
    _ports: Vec<Port>,
    _relays: JoinSet<()>,
}

impl Network {
    /// Puts relays between the members, which must not have been started. Every byte is delayed by
    /// `delay`.
    ///
    /// Errors: when no port is free.
    pub async fn between(cluster: &mut Cluster, delay: Duration) -> Result<Network> {
        let (cut, processes) = (watch::Sender::default(), watch::Sender::default());
        let (mut ports, mut relays) = (Vec::new(), JoinSet::new());
        for (index, member) in cluster.members.iter_mut().enumerate() {
            let port = Port::reserve()?;
            let listener = TcpListener::bind(member.peer_address()).await?;
            let url = format!("http://127.0.0.1:{}", port.number());
            member.add_arguments(&["--listen-peer-urls", &url]);
            let relay = Relay {
                to: index,
                address: SocketAddr::from(([127, 0, 0, 1], port.number())),
                delay,
                cut: cut.subscribe(),
                processes: processes.subscribe(),
            };
            relays.spawn(relay.run(listener));
            ports.push(port);
        }
        Ok(Network {
            cut,
            processes,
            _ports: ports,
            _relays: relays,
        })
    }

    /// Finds out the processes of the members. Must be called after each start, because the relays
    /// hold back everything from an unknown process.
    pub fn meet(&self, cluster: &Cluster) {
        let ids = cluster.members.iter().map(|member| member.pid()).collect();
        self.processes.send_replace(ids);
    }

    /// Cuts exactly these pairs of members and reconnects all others.
    pub fn cut(&self, pairs: impl IntoIterator<Item = (usize, usize)>) {
        let pairs = pairs.into_iter().map(|(a, b)| (a.min(b), a.max(b)));
        self.cut.send_replace(pairs.collect());
    }
}

/// The relay in front of one member.
#[derive(Clone)]
struct Relay {
    to: usize,
    address: SocketAddr,
    delay: Duration,
    cut: watch::Receiver<Cut>,
    processes: watch::Receiver<Vec<Option<u32>>>,
}

impl Relay {
    async fn run(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, from)) = listener.accept().await {
            let relay = self.clone();
            // On an error the relay only closes the connection, which is all that its ends notice.
            connections.spawn(async move { drop(relay.pass(stream, from).await) });
            while connections.try_join_next().is_some() {}
        }
    }

    async fn pass(self, stream: TcpStream, from: SocketAddr) -> Result<()> {
        let to = stream.local_addr()?;
        let sender = wait::until("its process", Duration::from_secs(10), || async {
            let processes = self.processes.borrow().clone();
            // The table is long on a busy machine, and other connections must go on.
            let looking = tokio::task::spawn_blocking(move || owner(from, to, &processes));
            looking.await?.context("nobody has it")
        })
        .await?;
        let pair = (sender.min(self.to), sender.max(self.to));
        // TCP's handshake takes a round trip, too.
        tokio::time::sleep(2 * self.delay).await;
        let mut cut = self.cut.clone();
        cut.wait_for(|cut| !cut.contains(&pair)).await?;
        let there = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        there.set_nodelay(true)?;
        let ((read, write), (read_there, write_there)) = (stream.into_split(), there.into_split());
        tokio::try_join!(
            carry(read, write_there, self.delay, self.cut.clone(), pair),
            carry(read_there, write, self.delay, self.cut.clone(), pair),
        )?;
        Ok(())
    }
}

/// Carries bytes in one direction until the connection ends.
async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    mut cut: watch::Receiver<Cut>,
    pair: (usize, usize),
) -> Result<()> {
    let (sender, mut pieces) = mpsc::channel(PIECES);
    let read = async move {
        loop {
            let mut piece = Vec::with_capacity(64 << 10);
            // An error ends the connection, as a close does.
            let bytes = from.read_buf(&mut piece).await.unwrap_or(0);
            let sent = sender.send((Instant::now() + delay, piece)).await;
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
    let table = fs::read_to_string("/proc/self/net/tcp").ok()?;
    let ends = [from, to].map(|address| format!("0100007F:{:04X}", address.port()));
    let line = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>())
        .find(|line| line.get(1..3).is_some_and(|columns| columns == ends))?;
    let socket = format!("socket:[{}]", line.get(9)?);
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
        let (closed_to, open_to) = (listener.local_addr()?, connections[0].1.local_addr()?);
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
