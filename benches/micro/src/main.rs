//! Does one operation of the hot path again and again, for `.ci/instructions` to count.
//!
//! ```sh
//! kvd-bench-micro put 1000
//! ```

use std::future::Ready;
use std::hint::black_box;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use kvd_http2::{Body, Connection, FastPathResponse, Handler, Options as Http2, PREFACE};
use kvd_mvcc::{EngineKind, Options, Position, RangeOptions, Store, WatchOptions, Writer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Keys in the store.
const KEYS: u64 = 10_000;
/// Watchers of the key that changes.
const WATCHERS: usize = 100;

fn main() -> Result<(), String> {
    let mut words = std::env::args().skip(1);
    let operation = words.next().unwrap_or_default();
    let count: u64 = words
        .next()
        .and_then(|count| count.parse().ok())
        .ok_or("usage: kvd-bench-micro OPERATION COUNT")?;
    match operation.as_str() {
        "put" => puts(count),
        "range" => ranges(count),
        "page" => pages(count),
        "watch" => events(count),
        "call" => calls(count),
        other => return Err(format!("there is no operation {other:?}")),
    }
    Ok(())
}

/// A store in memory with some keys.
struct Filled {
    _dir: tempfile::TempDir,
    store: Store,
    writer: Writer,
    index: u64,
}

impl Filled {
    fn new() -> Filled {
        let dir = tempfile::tempdir().expect("a directory");
        let options = Options { engine: EngineKind::Memory, ..Options::default() };
        let (store, writer) = kvd_mvcc::open(dir.path(), options).expect("opens");
        let mut filled = Filled { _dir: dir, store, writer, index: 0 };
        for number in 0..KEYS {
            filled.put(number);
        }
        // Reads search what waits for a flush, too.
        filled.store.flush().expect("flushes");
        filled
    }

    fn put(&mut self, number: u64) {
        let mut txn = self.writer.txn();
        let value = Bytes::from_static(&[b'v'; 256]);
        txn.put(key(number), value, 0).expect("puts");
        txn.end();
        self.index += 1;
        self.writer.commit(Position { index: self.index, bytes: Bytes::new() });
    }
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("key/{:08}", number % KEYS))
}

fn puts(count: u64) {
    let mut filled = Filled::new();
    (0..count).for_each(|number| filled.put(number * 7));
}

fn ranges(count: u64) {
    let filled = Filled::new();
    for number in 0..count {
        let pairs = filled.store.range(&key(number * 7), b"", &RangeOptions::default());
        black_box(pairs.expect("reads"));
    }
}

/// Reads 10 keys of a long list, with the number of all keys behind them.
fn pages(count: u64) {
    let filled = Filled::new();
    let options = RangeOptions { limit: 10, ..RangeOptions::default() };
    for number in 0..count {
        let pairs = filled.store.range(&key(number * 7), b"\0", &options);
        black_box(pairs.expect("reads"));
    }
}

/// Sends each change to all watchers.
fn events(count: u64) {
    let mut filled = Filled::new();
    let mut stream = filled.store.watch_stream();
    for _ in 0..WATCHERS {
        let options = WatchOptions { key: key(0), ..WatchOptions::default() };
        stream.watch(options).expect("a watcher");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    for _ in 0..count {
        filled.put(0);
        for _ in 0..WATCHERS {
            black_box(runtime.block_on(stream.next()));
        }
    }
}

/// Answers each call at once.
struct Answers;

impl Handler for Answers {
    type Route = ();
    type FastPathFuture = Ready<FastPathResponse<Empty<Bytes>>>;
    type CallFuture = Ready<Response<Empty<Bytes>>>;
    type Body = Empty<Bytes>;

    fn route(&self, _: &Request<()>) -> Option<()> {
        Some(())
    }

    fn call_fast_path(&self, (): &(), _: Option<Duration>, body: Bytes) -> Self::FastPathFuture {
        std::future::ready(FastPathResponse::Message(body.into()))
    }

    fn call(&self, _: Request<Body>) -> Self::CallFuture {
        std::future::ready(Response::default())
    }
}

/// A client that has sent its calls and ignores the answers.
struct Client {
    sent: Vec<u8>,
    read: usize,
}

impl AsyncRead for Client {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // As much as clients send at once.
        let count = (self.sent.len() - self.read).min(buffer.remaining()).min(4096);
        buffer.put_slice(&self.sent[self.read..self.read + count]);
        self.read += count;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Client {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(black_box(bytes).len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Serves small calls on one HTTP/2 connection.
fn calls(count: u64) {
    let mut sent = [PREFACE, &frame(4, 0, 0, &[])].concat();
    // POST http://x/Put
    let head = b"\x83\x86\x04\x04/Put\x41\x01x";
    for number in 0..count as u32 {
        let stream = 2 * number + 1;
        sent.extend(frame(1, 0x4, stream, head));
        sent.extend(frame(0, 0x1, stream, &[b'm'; 300]));
    }
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let _entered = runtime.enter();
    let client = Client { sent, read: 0 };
    let mut connection = pin!(Connection::new(client, Answers, Http2::default()));
    let mut context = Context::from_waker(Waker::noop());
    while connection.as_mut().poll(&mut context).is_pending() {}
}
