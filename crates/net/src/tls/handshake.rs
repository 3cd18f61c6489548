//! Decides where the key exchange and the signature of a handshake are computed, and tracks its timeout.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use kvd_member::admission::handshakes::{self, Origin};
use kvd_raft::Connection;
use rustls::{ContentType, ServerConfig};
use tokio::io::AsyncReadExt;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, StartHandshake};

use super::RejectedConnection;
use crate::rewind::RewoundStream;

/// While a listener has at most this many unfinished handshakes, each is computed on its connection's thread,
/// which is quicker.
const INLINE_HANDSHAKES_MAX: usize = 16;

/// One unfinished handshake.
pub struct Handshake<'a> {
    unfinished: Option<&'a AtomicUsize>,
    /// Locked while the handshake is queued, which stops its clock.
    deadline: Mutex<Instant>,
}

impl<'a> Handshake<'a> {
    /// `unfinished` counts the listener's handshakes. Without it, this handshake is never queued.
    pub fn begin(unfinished: Option<&'a AtomicUsize>, timeout: Duration) -> Handshake<'a> {
        if let Some(count) = unfinished {
            count.fetch_add(1, Ordering::Relaxed);
        }
        Handshake { unfinished, deadline: Mutex::new(Instant::now() + timeout) }
    }

    /// Waits for the timeout. Time in the queue does not count.
    pub async fn wait_for_timeout(&self) {
        loop {
            let deadline = *self.deadline.lock().await;
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }

    /// Performs the handshake from its ClientHello on.
    pub(super) async fn finish(
        &self,
        start: StartHandshake<Box<dyn Connection>>,
        config: Arc<ServerConfig>,
        from: Option<SocketAddr>,
    ) -> Result<TlsStream<Box<dyn Connection>>, Box<RejectedConnection>> {
        self.answer(start, config, from)
            .await
            .map_err(|error| RejectedConnection::new(&error, None))?
            .into_fallible()
            .await
            .map_err(|(error, stream)| RejectedConnection::new(&error, Some(stream)))
    }

    /// Computes the answer to the ClientHello, and returns the rest of the handshake.
    async fn answer(
        &self,
        start: StartHandshake<Box<dyn Connection>>,
        config: Arc<ServerConfig>,
        from: Option<SocketAddr>,
    ) -> io::Result<Accept<Box<dyn Connection>>> {
        if self.unfinished.is_none_or(|it| it.load(Ordering::Relaxed) <= INLINE_HANDSHAKES_MAX) {
            return Ok(start.into_stream(config));
        }
        let protocols: Vec<&[u8]> = start.client_hello().alpn().into_iter().flatten().collect();
        let origin = Origin {
            is_grpc: protocols.contains(&&b"h2"[..]) && !protocols.contains(&&b"http/1.1"[..]),
            is_local: from.is_none_or(|address| address.ip().is_loopback()),
        };
        let runtime = Handle::current();
        let work = move || {
            // The socket is registered with that runtime.
            let _context = runtime.enter();
            Ok(StartHandshake::from_parts(start.accepted, require_open(start.io)?)
                .into_stream(config))
        };
        Box::pin(self.off_the_clock(handshakes::compute(origin, work)))
            .await
            .ok_or_else(|| io::Error::other("the TLS handshake could not be computed"))?
    }

    async fn off_the_clock<T>(&self, work: impl Future<Output = T>) -> T {
        let mut deadline = self.deadline.lock().await;
        let start = Instant::now();
        let output = work.await;
        *deadline += start.elapsed();
        output
    }
}

/// Fails if the client has closed the connection or sent an alert, as it does when it gives up in the queue.
fn require_open(mut stream: Box<dyn Connection>) -> io::Result<Box<dyn Connection>> {
    match stream.read_u8().now_or_never().transpose()? {
        Some(byte) if ContentType::from(byte) == ContentType::Alert => {
            Err(io::ErrorKind::ConnectionReset.into())
        }
        // A client may send more after its ClientHello, such as a ChangeCipherSpec.
        Some(byte) => Ok(Box::new(RewoundStream::new(vec![byte].into(), stream))),
        None => Ok(stream),
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        if let Some(count) = self.unfinished {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn a_closed_connection_is_detected_and_an_open_one_loses_no_byte() {
        let (mut client, server) = duplex(8);
        let server = require_open(Box::new(server)).unwrap();
        client.write_u16(0x1403).await.unwrap();
        drop(client);
        let mut server = require_open(server).unwrap();
        assert_eq!(server.read_u16().await.unwrap(), 0x1403);
        assert!(require_open(server).is_err());
        let alert = io::Cursor::new(vec![0x15, 3, 3, 0, 2, 1, 0]);
        assert!(require_open(Box::new(alert)).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn time_in_the_queue_extends_the_timeout() {
        let start = Instant::now();
        let handshake = Handshake::begin(None, Duration::from_secs(10));
        let queue = handshake.off_the_clock(tokio::time::sleep(Duration::from_secs(60)));
        tokio::join!(handshake.wait_for_timeout(), queue);
        assert_eq!(start.elapsed().as_secs(), 70);
    }
}
