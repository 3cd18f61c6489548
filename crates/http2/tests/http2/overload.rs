//! Connections with many unary calls: shared routes, turns, the order of polls, and refused gets.

use std::collections::HashSet;
use std::convert::Infallible;
use std::future::{Future, Ready, poll_fn, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use kvd_http2::{Body, Connection, FastPathResponse, Handler, Options};
use parking_lot::Mutex;
use tokio::io::{DuplexStream, duplex};

use crate::support::{
    DATA, END_HEADERS, END_STREAM, HEADERS, RST_STREAM, Raw, SETTINGS, WINDOW_UPDATE, frame,
};

/// So many gets fit into one read, but take more than one turn.
const BURST: u32 = 2500;
/// A get with a timeout of 4 s, and the same get once its path and timeout are in the HPACK table.
const FIRST_GET: &[u8] = b"\x83\x86\x44\x04/get\x40\x0cgrpc-timeout\x014";
const NEXT_GET: &[u8] = b"\x83\x86\xbf\xbe";
const GET_WITHOUT_TIMEOUT: &[u8] = b"\x83\x86\xbf";
const PUT: &[u8] = b"\x83\x86\x04\x04/put";
/// The request for a response of [`RENEWALS`] small chunks.
const KEEP_ALIVE: &[u8] = b"\x83\x86\x04\x06/renew";
const RENEWALS: usize = 100;
/// The request for a response of [`DOWNLOAD_BYTES`].
const DOWNLOAD_MESSAGE: &[u8] = b"download";
const DOWNLOAD_BYTES: usize = 4 << 20;
/// The request for a response of [`PAGE_CHUNKS`] chunks of [`CHUNK_BYTES`] each.
const PAGE_MESSAGE: &[u8] = b"page";
const PAGE_CHUNKS: usize = 3;
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone)]
struct Route {
    is_get: bool,
    token: Option<HeaderValue>,
}

/// What the connection has asked of its handler.
#[derive(Default)]
struct Record {
    routes: usize,
    /// The route and the timeout of each call that has begun.
    begun: Vec<(Route, Option<Duration>)>,
    finished: usize,
    /// The most calls that had begun but not finished at one time.
    open_max: usize,
    refused: usize,
    unstarted: usize,
    /// Set by the test: the member has no memory for buffers.
    is_full: bool,
    shed: usize,
}

/// A response body whose chunks are all ready.
struct Chunks(Vec<Bytes>);

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop().map(|chunk| Ok(Frame::data(chunk))))
    }
}

struct Recorder(Arc<Mutex<Record>>);

impl Recorder {
    fn route_of<B>(request: &Request<B>) -> Route {
        Route { is_get: request.uri() == "/get", token: request.headers().get("token").cloned() }
    }
}

impl Handler for Recorder {
    type Route = Route;
    type FastPathFuture = Pin<Box<dyn Future<Output = FastPathResponse<Chunks>>>>;
    type CallFuture = Ready<Response<Chunks>>;
    type Body = Chunks;

    fn route(&self, head: &Request<()>) -> Option<Route> {
        self.0.lock().routes += 1;
        (!Recorder::is_keep_alive(head)).then(|| Recorder::route_of(head))
    }

    fn is_get(route: &Route) -> bool {
        route.is_get
    }

    fn is_keep_alive(head: &Request<()>) -> bool {
        head.uri() == "/renew"
    }

    fn parse_timeout(value: &[u8]) -> Option<Duration> {
        Some(Duration::from_secs(str::from_utf8(value).ok()?.parse().ok()?))
    }

    /// Echoes the message. For an empty one, it takes two polls, like a get that waits for its read barrier.
    fn call_fast_path(
        &self,
        route: &Route,
        timeout: Option<Duration>,
        message: Bytes,
    ) -> Self::FastPathFuture {
        let mut record = self.0.lock();
        record.begun.push((route.clone(), timeout));
        record.open_max = record.open_max.max(record.begun.len() - record.finished);
        let record = Arc::clone(&self.0);
        let mut has_waited = !message.is_empty();
        let message =
            if message == DOWNLOAD_MESSAGE { vec![0; DOWNLOAD_BYTES].into() } else { message };
        Box::pin(poll_fn(move |context| {
            if !std::mem::replace(&mut has_waited, true) {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            record.lock().finished += 1;
            if message == PAGE_MESSAGE {
                let page = Chunks(vec![vec![0; CHUNK_BYTES].into(); PAGE_CHUNKS]);
                return Poll::Ready(FastPathResponse::Response(Response::new(page)));
            }
            Poll::Ready(FastPathResponse::Message(message.clone().into()))
        }))
    }

    fn call(&self, request: Request<Body>) -> Self::CallFuture {
        let timeout = request
            .headers()
            .get("grpc-timeout")
            .and_then(|value| Recorder::parse_timeout(value.as_bytes()));
        self.0.lock().begun.push((Recorder::route_of(&request), timeout));
        let chunks = if request.uri() == "/renew" { RENEWALS } else { 0 };
        ready(Response::new(Chunks(vec![Bytes::from_static(b"renewed"); chunks])))
    }

    fn may_buffer(&mut self, _: bool, _: usize) -> bool {
        !self.0.lock().is_full
    }

    fn record_shed_stream(&self) {
        self.0.lock().shed += 1;
    }

    fn refuse_gets(&self, _: &Route, count: usize) -> HeaderMap {
        self.0.lock().refused += count;
        HeaderMap::new()
    }

    fn record_unstarted_call(&self, _: &Route) {
        self.0.lock().unstarted += 1;
    }
}

/// A connection that runs only when the test gives it a turn.
struct Stepped {
    server: Connection<DuplexStream, Recorder>,
    client: Raw,
    record: Arc<Mutex<Record>>,
    next_stream: u32,
}

impl Stepped {
    async fn connect() -> Stepped {
        let (near, far) = duplex(16 << 20);
        let record = Arc::default();
        let options = Options { fast_path_bytes_max: 100, ..Options::default() };
        let server = Connection::new(far, Recorder(Arc::clone(&record)), options);
        Stepped { server, client: Raw::greet(near).await, record, next_stream: 1 }
    }

    /// Sends `count` calls, and returns the stream of the last.
    async fn send(&mut self, count: u32, block: &[u8], message: &[u8]) -> u32 {
        for _ in 0..count {
            let headers = frame(HEADERS, END_HEADERS, self.next_stream, block);
            let data = frame(DATA, END_STREAM, self.next_stream, message);
            self.client.send(&[headers, data].concat()).await;
            self.next_stream += 2;
        }
        self.next_stream - 2
    }

    async fn send_gets(&mut self, count: u32) -> u32 {
        self.send(1, FIRST_GET, b"").await;
        self.send(count - 1, NEXT_GET, b"").await
    }

    /// Starts a download that only the connection's window limits.
    async fn start_download(&mut self) -> u32 {
        self.open_stream_windows().await;
        self.send(1, PUT, DOWNLOAD_MESSAGE).await
    }

    async fn open_stream_windows(&mut self) {
        let initial_window_of_16_mib = [0, 4, 1, 0, 0, 0];
        self.client.send(&frame(SETTINGS, 0, 0, &initial_window_of_16_mib)).await;
    }

    /// Lets the server send `bytes` in small steps, as on a slow link.
    async fn trickle(&mut self, bytes: usize) {
        for _ in 0..bytes.div_ceil(16_000) {
            self.grow_window(16_000).await;
            self.take_turn().await;
        }
    }

    /// Returns how many bytes of data precede the end of the response on `stream`.
    async fn bytes_before_end_of(&mut self, stream: u32) -> usize {
        let frames = self.client.until(|frame| frame.ends(stream)).await;
        frames.iter().filter(|frame| frame.kind == DATA).map(|frame| frame.payload.len()).sum()
    }

    async fn grow_window(&mut self, bytes: u32) {
        self.client.send(&frame(WINDOW_UPDATE, 0, 0, &bytes.to_be_bytes())).await;
    }

    /// Returns how much of the download precedes the end of the response on `stream`.
    async fn bytes_downloaded_before(&mut self, download: u32, stream: u32) -> usize {
        // These turns are enough to send the whole download.
        for _ in 0..1000 {
            self.take_turn().await;
        }
        let frames = self.client.until(|frame| frame.ends(stream)).await;
        frames
            .iter()
            .filter(|frame| frame.stream == download)
            .map(|frame| frame.payload.len())
            .sum()
    }

    async fn cancel(&mut self, stream: u32) {
        self.client.send(&frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])).await;
    }

    async fn take_turn(&mut self) {
        // Yielding renews the task's budget of socket operations.
        tokio::task::yield_now().await;
        let turn = poll_fn(|context| Poll::Ready(Pin::new(&mut self.server).poll(context))).await;
        assert!(turn.is_pending(), "{turn:?}");
    }

    async fn take_turns_until(&mut self, is_done: impl Fn(&Record) -> bool) {
        for _ in 0..1_000_000 {
            self.take_turn().await;
            if is_done(&self.record.lock()) {
                return;
            }
        }
        panic!("the connection makes no progress");
    }

    /// Runs until every call has finished, or was dropped before it began.
    async fn finish(&mut self) {
        let calls = self.next_stream as usize / 2;
        self.take_turns_until(|record| record.finished + record.unstarted == calls).await;
    }
}

#[tokio::test]
async fn calls_share_a_route_but_keep_their_token_and_timeout() {
    let mut connection = Stepped::connect().await;
    let mut expected = Vec::new();
    for seconds in 1..10_u8 {
        // Each block refers to the newest entry of the table, which is another token each time.
        let token = if seconds % 2 == 0 { "ann" } else { "bob" };
        let timeout = [b"\x00\x0cgrpc-timeout\x01".as_slice(), &[b'0' + seconds]].concat();
        let adding = [PUT, b"\x40\x05token\x03", token.as_bytes(), &timeout].concat();
        connection.send(1, &adding, b"").await;
        connection.send(1, &[PUT, b"\xbe\x00\x0cgrpc-timeout\x0260"].concat(), b"").await;
        // A large message leaves the fast path, and brings its timeout in its headers.
        connection.send(1, &[PUT, b"\xbe", &timeout].concat(), &[0; 200]).await;
        let token = HeaderValue::from_static(token);
        expected.extend([seconds, 60, seconds].map(|it| (token.clone(), u64::from(it))));
    }
    connection.take_turns_until(|record| record.begun.len() == expected.len()).await;
    let record = connection.record.lock();
    let begun = record.begun.iter();
    let calls: Vec<_> = begun
        .map(|(route, timeout)| (route.token.clone().unwrap(), timeout.unwrap().as_secs()))
        .collect();
    assert_eq!(calls, expected);
    assert_eq!(record.routes, 2);
}

#[tokio::test]
async fn gets_that_have_begun_finish_before_most_newer_ones_begin() {
    let mut connection = Stepped::connect().await;
    connection.send_gets(BURST).await;
    connection.finish().await;
    let open_max = connection.record.lock().open_max;
    assert!(open_max < 600, "{open_max}");
}

#[tokio::test]
async fn gets_receive_every_fourth_poll_behind_other_calls() {
    let mut connection = Stepped::connect().await;
    connection.send(100, PUT, b"").await;
    connection.send_gets(100).await;
    connection.finish().await;
    let record = connection.record.lock();
    let kinds: Vec<bool> = record.begun.iter().take(8).map(|(route, _)| route.is_get).collect();
    assert_eq!(kinds, [false, false, false, true].repeat(2));
}

#[tokio::test]
async fn on_a_slow_link_responses_are_sent_in_order() {
    const MESSAGE: [u8; 100] = [0; 100];
    let mut connection = Stepped::connect().await;
    // These responses exceed the connection's initial send window of 64 KiB.
    connection.send(1, FIRST_GET, &MESSAGE).await;
    connection.send(800, NEXT_GET, &MESSAGE).await;
    connection.finish().await;
    let mut last = 0;
    for _ in 0..400 {
        last = connection.send(1, NEXT_GET, &MESSAGE).await;
        connection.grow_window(150).await;
        connection.finish().await;
    }
    connection.take_turn().await;
    let frames = connection.client.until(|frame| frame.ends(last)).await;
    let streams: Vec<u32> =
        frames.iter().filter(|frame| frame.kind == DATA).map(|frame| frame.stream).collect();
    assert!(streams.is_sorted(), "{streams:?}");
}

#[tokio::test]
async fn a_download_does_not_starve_gets() {
    let mut connection = Stepped::connect().await;
    connection.grow_window(16 << 20).await;
    let download = connection.start_download().await;
    connection.send(1, FIRST_GET, b"key").await;
    let last = connection.send(100, NEXT_GET, b"key").await;
    let bytes = connection.bytes_downloaded_before(download, last).await;
    assert!(bytes < DOWNLOAD_BYTES / 8, "{bytes}");
}

#[tokio::test]
async fn a_download_does_not_keep_the_window_to_itself() {
    let mut connection = Stepped::connect().await;
    let download = connection.start_download().await;
    connection.finish().await;
    let put = connection.send(1, PUT, b"key").await;
    connection.finish().await;
    connection.trickle(DOWNLOAD_BYTES).await;
    let bytes = connection.bytes_downloaded_before(download, put).await;
    assert!(bytes < DOWNLOAD_BYTES / 8, "{bytes}");
}

#[tokio::test]
async fn a_put_waits_for_one_turn_however_many_pages_are_open() {
    let mut connection = Stepped::connect().await;
    connection.open_stream_windows().await;
    connection.send(20, PUT, PAGE_MESSAGE).await;
    let put = connection.send(1, PUT, b"key").await;
    connection.finish().await;
    connection.trickle(20 * PAGE_CHUNKS * CHUNK_BYTES).await;
    // The first page takes the initial window before the put begins.
    let bytes = connection.bytes_before_end_of(put).await;
    assert!(bytes < 2 * CHUNK_BYTES, "{bytes}");
}

#[tokio::test]
async fn pages_finish_one_after_the_other() {
    const PAGE_BYTES: usize = PAGE_CHUNKS * CHUNK_BYTES;
    let mut connection = Stepped::connect().await;
    connection.open_stream_windows().await;
    let third = connection.send(3, PUT, PAGE_MESSAGE).await;
    connection.send(17, PUT, PAGE_MESSAGE).await;
    connection.finish().await;
    connection.trickle(20 * PAGE_BYTES).await;
    assert_eq!(connection.bytes_before_end_of(third).await, 3 * PAGE_BYTES);
}

#[tokio::test(start_paused = true)]
async fn on_a_slow_link_a_fresh_get_overtakes_stale_ones_only_after_a_timeout() {
    for has_timed_out in [false, true] {
        let mut connection = Stepped::connect().await;
        connection.open_stream_windows().await;
        connection.send(1, FIRST_GET, PAGE_MESSAGE).await;
        let last_stale = connection.send(9, NEXT_GET, PAGE_MESSAGE).await;
        connection.finish().await;
        tokio::time::advance(Duration::from_millis(3900)).await;
        let fresh = connection.send(1, NEXT_GET, PAGE_MESSAGE).await;
        if has_timed_out {
            connection.cancel(last_stale).await;
        }
        connection.finish().await;
        connection.trickle(11 * PAGE_CHUNKS * CHUNK_BYTES).await;
        let pages = connection.bytes_before_end_of(fresh).await / (PAGE_CHUNKS * CHUNK_BYTES);
        assert_eq!(pages, if has_timed_out { 2 } else { 11 });
        if has_timed_out {
            connection.bytes_before_end_of(last_stale - 2).await;
        }
    }
}

#[tokio::test]
async fn a_full_member_pauses_for_a_client_that_reads() {
    for is_window_open in [true, false] {
        let mut connection = Stepped::connect().await;
        connection.record.lock().is_full = true;
        connection.open_stream_windows().await;
        if is_window_open {
            connection.grow_window(16 << 20).await;
        }
        let last = connection.send(10, PUT, PAGE_MESSAGE).await;
        for _ in 0..100 {
            connection.take_turn().await;
        }
        // The initial window takes all but one byte of the first page's chunk. The second page's chunk then
        // pauses the connection.
        assert_eq!(connection.record.lock().begun.len(), if is_window_open { 10 } else { 2 });
        connection.trickle(20 * PAGE_CHUNKS * CHUNK_BYTES).await;
        assert_eq!(connection.record.lock().shed, 0);
        assert_eq!(connection.bytes_before_end_of(last).await, 10 * PAGE_CHUNKS * CHUNK_BYTES);
    }
}

#[tokio::test]
async fn keep_alives_continue_while_a_connection_is_paused() {
    let mut connection = Stepped::connect().await;
    connection.record.lock().is_full = true;
    connection.open_stream_windows().await;
    connection.send(10, PUT, PAGE_MESSAGE).await;
    connection.trickle(CHUNK_BYTES).await;
    let keep_alive = connection.send(1, KEEP_ALIVE, b"").await;
    connection.trickle(20 * PAGE_CHUNKS * CHUNK_BYTES).await;
    let bytes = connection.bytes_before_end_of(keep_alive).await;
    assert!(bytes < 3 * CHUNK_BYTES, "the renewals waited for {bytes} bytes");
    assert_eq!(connection.record.lock().shed, 0);
}

#[tokio::test]
async fn a_full_member_sheds_the_streams_that_their_client_does_not_read() {
    let mut connection = Stepped::connect().await;
    connection.record.lock().is_full = true;
    // Each stream's window ends in the middle of its first chunk.
    let initial_window_of_32_kib = [0, 4, 0, 0, 128, 0];
    connection.client.send(&frame(SETTINGS, 0, 0, &initial_window_of_32_kib)).await;
    connection.send(10, PUT, PAGE_MESSAGE).await;
    connection.trickle(10 * CHUNK_BYTES).await;
    assert_eq!(connection.record.lock().shed, 10);
}

#[tokio::test]
async fn an_idle_connection_keeps_no_heads() {
    let mut connection = Stepped::connect().await;
    for seconds in 1..4 {
        // The timeout changes the HPACK table, so the block cannot be cached either.
        let block = [PUT, b"\x40\x0cgrpc-timeout\x01", &[b'0' + seconds]].concat();
        connection.send(1, &block, b"key").await;
        connection.finish().await;
    }
    assert_eq!(connection.record.lock().routes, 3);
}

#[tokio::test(start_paused = true)]
async fn a_window_update_does_not_exempt_a_get_from_refusal() {
    let mut connection = Stepped::connect().await;
    connection.send(1, FIRST_GET, b"").await;
    for _ in 0..BURST / 2 {
        // These are the frames of gRPC's C core.
        let stream = connection.next_stream;
        connection.next_stream += 2;
        let headers = frame(HEADERS, END_HEADERS, stream, NEXT_GET);
        let update = frame(WINDOW_UPDATE, 0, stream, &5_u32.to_be_bytes());
        let data = frame(DATA, END_STREAM, stream, b"");
        connection.client.send(&[headers, update, data].concat()).await;
    }
    connection.take_turn().await;
    tokio::time::advance(Duration::from_millis(3900)).await;
    connection.cancel(connection.next_stream - 2).await;
    connection.finish().await;
    assert!(connection.record.lock().refused > 0);
}

#[tokio::test]
async fn a_turn_reads_little_while_streams_wait() {
    let mut connection = Stepped::connect().await;
    // Each block differs from the last, so that decoding it takes time, and has a route of its own to count.
    for number in 0..30_000 {
        let block = [PUT, b"\x00\x05token\x05", format!("{number:05}").as_bytes()].concat();
        connection.send(1, &block, b"").await;
    }
    connection.take_turn().await;
    // One full read holds 1,650 of these calls, and a round without a time limit would make four.
    let routes = connection.record.lock().routes;
    assert!(routes < 6000, "{routes}");
    connection.finish().await;
}

#[tokio::test]
async fn an_upload_does_not_wait_for_a_backlog_of_gets() {
    let mut connection = Stepped::connect().await;
    connection.send_gets(BURST).await;
    let stream = connection.next_stream;
    connection.client.send(&frame(HEADERS, END_HEADERS, stream, PUT)).await;
    for flags in [0, 0, END_STREAM] {
        connection.client.send(&frame(DATA, flags, stream, &[0; 16_000])).await;
    }
    let has_put_begun = |record: &Record| record.begun.iter().any(|(route, _)| !route.is_get);
    connection.take_turns_until(has_put_begun).await;
    assert!(connection.record.lock().begun.len() < BURST as usize / 2);
    connection.take_turns_until(|record| record.finished == BURST as usize).await;
    connection.client.until(|frame| frame.ends(stream)).await;
}

#[tokio::test(start_paused = true)]
async fn stale_gets_are_refused_only_once_one_has_timed_out() {
    // The times at which the client cancels a get, and at which the connection continues.
    for (cancel_at, continue_at, is_refused) in
        [(None, 3900, false), (Some(3700), 3900, false), (Some(3900), 3900, true)]
    {
        let mut connection = Stepped::connect().await;
        let last = connection.send_gets(BURST).await;
        connection.take_turn().await;
        if let Some(at) = cancel_at {
            tokio::time::advance(Duration::from_millis(at)).await;
            connection.cancel(last).await;
            connection.take_turn().await;
        }
        tokio::time::advance(Duration::from_millis(continue_at - cancel_at.unwrap_or(0))).await;
        connection.finish().await;
        let Record { refused, unstarted, .. } = *connection.record.lock();
        assert_eq!(refused > 0, is_refused, "{cancel_at:?}");
        assert_eq!(unstarted, refused + usize::from(cancel_at.is_some()));
        let frames = connection.client.until(|frame| frame.ends(last - 2)).await;
        // Which gets are refused depends on the speed of the machine, so count them.
        let mut seen_streams = HashSet::new();
        let first_frames = frames.iter().filter(|frame| seen_streams.insert(frame.stream));
        let single_frames = first_frames.filter(|frame| frame.ends(frame.stream)).count();
        assert_eq!(single_frames, refused, "only a refusal is a single frame");

        // An earlier timeout does not count against the next burst.
        tokio::time::advance(Duration::from_millis(1)).await;
        connection.send(BURST, NEXT_GET, b"").await;
        connection.take_turn().await;
        tokio::time::advance(Duration::from_millis(3900)).await;
        connection.finish().await;
        assert_eq!(connection.record.lock().refused, refused);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_timeout_a_get_is_refused_at_two_thirds_of_its_own() {
    // More than one round can begin, so that some remain to be refused.
    const LATE_GETS: u32 = 300;
    for (age_ms, is_refused) in [(1900, false), (2100, true)] {
        let mut connection = Stepped::connect().await;
        let expiring = connection.send_gets(BURST).await;
        connection.take_turn().await;
        tokio::time::advance(Duration::from_millis(4000 - age_ms)).await;
        // The first of these adds a timeout of 3 s to the HPACK table.
        connection.send(1, b"\x83\x86\xbf\x40\x0cgrpc-timeout\x013", b"").await;
        connection.send(LATE_GETS - 1, b"\x83\x86\xc0\xbe", b"").await;
        connection.take_turn().await;
        tokio::time::advance(Duration::from_millis(age_ms)).await;
        connection.cancel(expiring).await;
        connection.finish().await;
        let record = connection.record.lock();
        let late =
            record.begun.iter().filter(|(_, timeout)| *timeout == Some(Duration::from_secs(3)));
        assert_eq!(late.count() < LATE_GETS as usize, is_refused, "{age_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_get_without_a_timeout_is_never_refused() {
    let mut connection = Stepped::connect().await;
    connection.send(1, FIRST_GET, b"").await;
    connection.send(BURST, GET_WITHOUT_TIMEOUT, b"").await;
    let last = connection.send(2, NEXT_GET, b"").await;
    connection.take_turn().await;
    tokio::time::advance(Duration::from_secs(3600)).await;
    connection.cancel(last).await;
    connection.finish().await;
    let record = connection.record.lock();
    let without_timeout = record.begun.iter().filter(|(_, timeout)| timeout.is_none());
    assert_eq!(without_timeout.count(), BURST as usize);
}

/// Returns a get with its own timeout. It must follow [`FIRST_GET`].
fn get_with_timeout(seconds: u8) -> Vec<u8> {
    [GET_WITHOUT_TIMEOUT, b"\x00\x0cgrpc-timeout\x01", &[b'0' + seconds]].concat()
}

#[tokio::test(start_paused = true)]
async fn a_short_timeout_does_not_count_against_longer_ones() {
    let mut connection = Stepped::connect().await;
    connection.send_gets(BURST).await;
    let health_check = connection.send(1, &get_with_timeout(3), b"").await;
    connection.take_turn().await;
    tokio::time::advance(Duration::from_secs(3)).await;
    connection.cancel(health_check).await;
    connection.take_turn().await;
    tokio::time::advance(Duration::from_millis(900)).await;
    connection.finish().await;
    let Record { refused, unstarted, .. } = *connection.record.lock();
    assert_eq!((refused, unstarted), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn patient_gets_do_not_shield_the_stale_ones_behind_them() {
    for patient_get in [get_with_timeout(9), GET_WITHOUT_TIMEOUT.to_vec()] {
        let mut connection = Stepped::connect().await;
        let mut last = connection.send_gets(10).await;
        for _ in 0..200 {
            connection.send(1, &patient_get, b"").await;
            last = connection.send(9, NEXT_GET, b"").await;
        }
        connection.take_turn().await;
        let begun_early = connection.record.lock().begun.len();
        tokio::time::advance(Duration::from_millis(3900)).await;
        connection.cancel(last).await;
        connection.finish().await;
        let record = connection.record.lock();
        let is_patient = |timeout: &Option<Duration>| *timeout != Some(Duration::from_secs(4));
        let timeouts: Vec<_> = record.begun.iter().map(|(_, timeout)| *timeout).collect();
        assert_eq!(timeouts.iter().filter(|timeout| is_patient(timeout)).count(), 200);
        let begun_stale = timeouts[begun_early..].iter().filter(|timeout| !is_patient(timeout));
        assert!(record.refused > begun_stale.count(), "{} refusals", record.refused);
    }
}
