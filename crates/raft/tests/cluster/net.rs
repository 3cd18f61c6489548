//! A network between members of one process whose connections can be cut.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use kvd_base::ids::MemberId;
use kvd_raft::{Connection, Dialer, Dialing};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The members' current addresses, and the pairs that cannot talk.
#[derive(Default)]
pub(crate) struct Net {
    addresses: Mutex<HashMap<MemberId, SocketAddr>>,
    cut: Mutex<HashSet<(MemberId, MemberId)>>,
    /// Number of connections that a direction may still open. Without an entry, there is no limit.
    dials_left: Mutex<HashMap<(MemberId, MemberId), usize>>,
    /// Breaks the open connections of a direction.
    open: Mutex<HashMap<(MemberId, MemberId), CancellationToken>>,
}

impl Net {
    pub(crate) fn listens(&self, member: MemberId, address: SocketAddr) {
        self.addresses.lock().insert(member, address);
    }

    pub(crate) fn url(&self, member: MemberId) -> String {
        format!("http://{}", self.addresses.lock()[&member])
    }

    pub(crate) fn gone(&self, member: MemberId) {
        self.addresses.lock().remove(&member);
    }

    /// Cuts a member off from all others.
    pub(crate) fn isolate(&self, member: MemberId, others: &[MemberId]) {
        self.cut_only(others.iter().map(|other| (member, *other)));
    }

    /// Cuts exactly these pairs, in both directions.
    pub(crate) fn cut_only(&self, pairs: impl Iterator<Item = (MemberId, MemberId)>) {
        self.cut_dialing(pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect());
    }

    /// Cuts exactly the connections that the first of each pair opens to the second.
    pub(crate) fn cut_dialing(&self, cut: HashSet<(MemberId, MemberId)>) {
        self.cut.lock().clone_from(&cut);
        for pair in cut {
            if let Some(token) = self.open.lock().remove(&pair) {
                token.cancel();
            }
        }
    }

    /// Blocks a member's requests and new connections to it. Others can still use their open
    /// connections to it and get answers.
    pub(crate) fn mute(&self, member: MemberId, others: &[MemberId]) {
        for other in others {
            self.cut.lock().extend([(member, *other), (*other, member)]);
            if let Some(token) = self.open.lock().remove(&(member, *other)) {
                token.cancel();
            }
        }
    }

    /// Lets `from` open only `count` more connections to `to`.
    pub(crate) fn limit_dials(&self, from: MemberId, to: MemberId, count: usize) {
        self.dials_left.lock().insert((from, to), count);
    }

    pub(crate) fn heal(&self) {
        self.cut.lock().clear();
        self.dials_left.lock().clear();
    }

    /// Returns the dialer of member `from`.
    pub(crate) fn dialer(self: &Arc<Net>, from: MemberId) -> Arc<dyn Dialer> {
        Arc::new(TestDialer { net: self.clone(), from })
    }
}

struct TestDialer {
    net: Arc<Net>,
    from: MemberId,
}

impl Dialer for TestDialer {
    fn dial(&self, to: MemberId, _urls: Vec<String>) -> Dialing {
        let net = self.net.clone();
        let pair = (self.from, to);
        Box::pin(async move {
            let address =
                net.addresses.lock().get(&to).copied().ok_or(io::ErrorKind::ConnectionRefused)?;
            if net.cut.lock().contains(&pair) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            if let Some(left) = net.dials_left.lock().get_mut(&pair) {
                *left = left.checked_sub(1).ok_or(io::ErrorKind::TimedOut)?;
            }
            let token = net.open.lock().entry(pair).or_default().clone();
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let cut = Box::pin(token.cancelled_owned());
            Ok(Box::new(Cuttable { stream, cut }) as Box<dyn Connection>)
        })
    }
}

/// A connection that breaks when its pair is cut.
struct Cuttable {
    stream: TcpStream,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Cuttable {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.cut.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionReset.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for Cuttable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Cuttable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
