//! HTTP/1, HTTP/2 and gRPC on one port, also from clients that misbehave.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_api::call::PeerInfo;
use kvd_net::serve::{
    FastPathCall, FastPathCallFuture, Options, ServedProtocols, Services, Workers, start,
};
use tokio::sync::Semaphore;

use super::{
    Gate, TEST_TIMEOUT, ask, blocking, check_health, frame, get_once, listen, serve, serve_here,
    services, talk, until,
};

#[tokio::test(flavor = "multi_thread")]
async fn http1_grpc_and_plain_http2_share_a_port() {
    let (serving, _cores, address) = serve_here(Options::default());
    let answer = blocking(move || get_once(address, "/hello")).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n") && answer.ends_with("hello"), "{answer}");
    assert_eq!(check_health(address).await, Ok(1));

    let stream = tokio::net::TcpStream::connect(address).await.expect("connect");
    let io = hyper_util::rt::TokioIo::new(stream);
    let executor = hyper_util::rt::TokioExecutor::new();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(executor, io).await.expect("handshake");
    let driver = tokio::spawn(connection);
    let request =
        http::Request::get(format!("http://{address}/hello")).body(String::new()).expect("request");
    let answer = sender.send_request(request).await.expect("answer");
    assert_eq!(answer.status(), 200);
    drop(sender);
    driver.await.expect("join").expect("connection");
    assert_eq!(serving.stop(TEST_TIMEOUT).await, 0);
}

/// Reads HTTP/2 frames until one has the expected header.
fn read_until(stream: &mut TcpStream, is_wanted: impl Fn(&[u8; 9]) -> bool) {
    const GOAWAY: u8 = 7;
    stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).expect("a frame");
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; length as usize];
        stream.read_exact(&mut payload).expect("all of it");
        assert_ne!(head[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
        if is_wanted(&head) {
            return;
        }
    }
}

/// Imitates a client whose requests timed out while the server was paused.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_are_given_up_at_once_do_not_cost_the_connection() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GET: &[u8] = b"\x82\x86\x84\x41\x01x";
    let (serving, _cores, address) = serve_here(Options::default());
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    frames.extend(frame(SETTINGS, 0, 0, &[]));
    for number in 0..500 {
        let stream = 2 * number + 1;
        frames.extend(frame(HEADERS, 0x4, stream, GET));
        frames.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
    }
    frames.extend(frame(HEADERS, 0x5, 1001, GET));
    blocking(move || {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.write_all(&frames).expect("write");
        let answered = 1001_u32.to_be_bytes();
        read_until(&mut stream, |head| head[3] == HEADERS && head[5..] == answered);
    })
    .await;
    assert_eq!(serving.stop(TEST_TIMEOUT).await, 0);
}

/// Imitates a client that keeps many leases alive: one small frame per lease, all at once.
#[tokio::test(flavor = "multi_thread")]
async fn small_messages_that_are_not_read_yet_do_not_cost_the_connection() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const WINDOW_UPDATE: u8 = 8;
    const ACK: u8 = 1;
    const POST: &[u8] = b"\x83\x86\x04\x07/unread\x41\x01x";
    let gate = Gate::default();
    let (serving, _cores) = serve("http://127.0.0.1:0", Options::default(), &gate, 10);
    let address = serving.addresses()[0];
    blocking(move || {
        let mut stream = TcpStream::connect(address).expect("connect");
        let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        frames.extend(frame(SETTINGS, 0, 0, &[]));
        stream.write_all(&frames).expect("write");
        // Until the server's window update arrives, the client may send only 64 KiB.
        read_until(&mut stream, |head| head[3] == WINDOW_UPDATE);
        let mut frames = frame(SETTINGS, ACK, 0, &[]);
        frames.extend(frame(HEADERS, 0x4, 1, POST));
        for _ in 0..50_000 {
            frames.extend(frame(DATA, 0, 1, &[0; 16]));
        }
        frames.extend(frame(PING, 0, 0, &[0; 8]));
        stream.write_all(&frames).expect("write");
        read_until(&mut stream, |head| head[3..5] == [PING, ACK]);
        gate.open.notify_one();
        read_until(&mut stream, |head| head[3] == HEADERS);
    })
    .await;
    assert_eq!(serving.stop(TEST_TIMEOUT).await, 0);
}

/// Imitates gRPC's C core with a target of several addresses, and etcd's Go clients up to 3.4.
#[tokio::test(flavor = "multi_thread")]
async fn a_list_and_a_url_are_authorities() {
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    let (serving, _cores, address) = serve_here(Options::default());
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    frames.extend(frame(SETTINGS, 0, 0, &[]));
    // Send a literal each time, as a client does after its HPACK table has evicted the field.
    let authorities = ["127.0.0.1:1,127.0.0.2:2", "http://127.0.0.1:2379"];
    for (stream, authority) in [1, 3].into_iter().zip(authorities) {
        let start = b"\x82\x86\x04\x06/hello\x00\x0a:authority";
        let length = [authority.len() as u8];
        let head = [&start[..], &length, authority.as_bytes()].concat();
        frames.extend(frame(HEADERS, 0x5, stream, &head));
    }
    blocking(move || {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        stream.write_all(&frames).expect("write");
        let mut answered = Vec::new();
        while answered.len() < 2 {
            let mut head = [0; 9];
            stream.read_exact(&mut head).expect("a frame");
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; length as usize];
            stream.read_exact(&mut payload).expect("all of it");
            if head[3] == HEADERS {
                // `:status: 200`
                assert_eq!(payload[0], 0x88, "{payload:?}");
                answered.push(head[8]);
            }
        }
    })
    .await;
    assert_eq!(serving.stop(TEST_TIMEOUT).await, 0);
}

struct Echo;

impl FastPathCall for Echo {
    fn start(&self, _: &PeerInfo, _: Option<Duration>, message: Bytes) -> FastPathCallFuture {
        Box::pin(std::future::ready(kvd_http2::FastPathResponse::Message(message.into())))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_calls_are_grpc() {
    for (protocols, is_taken) in [(ServedProtocols::Both, true), (ServedProtocols::HttpOnly, false)]
    {
        let services = Services {
            short: Some(Arc::new(|_| Some(Box::new(Echo)))),
            ..services(&Gate::default())
        };
        let options = Options { protocols, ..Options::default() };
        let workers = Workers::start(1, None).expect("workers");
        let limit = Arc::new(Semaphore::new(10));
        let listeners = vec![listen("http://127.0.0.1:0")];
        let serving = start(listeners, &services, options, &workers, &limit).expect("start");
        // The empty request is answered with status 0.
        let status = check_health(serving.addresses()[0]).await.ok();
        assert_eq!(status, is_taken.then_some(0), "{protocols:?}");
        serving.stop(TEST_TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_may_speak_one_protocol_only() {
    let grpc = Options { protocols: ServedProtocols::GrpcOnly, ..Options::default() };
    let (serving, _cores, address) = serve_here(grpc);
    assert_eq!(check_health(address).await, Ok(1));
    assert_eq!(blocking(move || get_once(address, "/hello")).await, "");
    serving.stop(TEST_TIMEOUT).await;

    let http = Options { protocols: ServedProtocols::HttpOnly, ..Options::default() };
    let (serving, _cores, address) = serve_here(http);
    assert!(blocking(move || get_once(address, "/hello")).await.ends_with("hello"));
    assert!(check_health(address).await.is_err());
    serving.stop(TEST_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_closes_the_connection_and_nothing_else() {
    let (serving, _cores, address) = serve_here(Options::default());
    for garbage in [
        &[0x16, 0x03, 0x01, 0x02, 0x00][..],
        &[0; 4096],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nnot a frame at all, really not",
        b"lower case\r\n\r\n",
        b"PRI * HTTP/1.0\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
    ] {
        let answer = blocking(move || talk(address, garbage)).await;
        assert!(!answer.contains("200 OK"), "{answer}");
    }
    assert!(blocking(move || get_once(address, "/hello")).await.ends_with("hello"));
    until("the end of bad connections", || serving.open_connection_count() == 0).await;
    serving.stop(TEST_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_say_nothing_or_stop_in_the_head_are_closed() {
    let short = Duration::from_millis(100);
    let options = Options { first_bytes_timeout: short, head_timeout: short, ..Options::default() };
    let (serving, _cores, address) = serve_here(options);
    for part in [&b""[..], b"PRI * HT", b"GET / HTTP/1.1\r\nhost: "] {
        let before = Instant::now();
        blocking(move || talk(address, part)).await;
        assert!(before.elapsed() < TEST_TIMEOUT, "{part:?}");
    }
    serving.stop(TEST_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_was_idle_is_used_again() {
    // The first request must arrive within this time, also on a busy machine.
    let short = Duration::from_secs(3);
    let options = Options { first_bytes_timeout: short, head_timeout: short, ..Options::default() };
    let (serving, _cores, address) = serve_here(options);
    blocking(move || {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        assert!(ask(&mut stream).ends_with("hello"));
        // Longer than both limits together.
        std::thread::sleep(2 * short + Duration::from_secs(1));
        assert!(ask(&mut stream).ends_with("hello"));
    })
    .await;
    serving.stop(TEST_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_closed_its_half_of_the_connection_is_answered() {
    let gate = Gate::default();
    let (serving, _cores) = serve("http://127.0.0.1:0", Options::default(), &gate, 10);
    let address = serving.addresses()[0];
    let answer = tokio::task::spawn_blocking(move || {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        let request = b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n";
        stream.write_all(request).expect("write");
        stream.shutdown(std::net::Shutdown::Write).expect("shutdown");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("read");
        answer
    });
    gate.entered.notified().await;
    gate.open.notify_one();
    let answer = answer.await.expect("join");
    assert!(answer.ends_with("finished"), "{answer}");
    until("the end of the connection", || serving.open_connection_count() == 0).await;
    serving.stop(TEST_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heads_are_bounded() {
    let (serving, _cores, address) = serve_here(Options::default());
    let request = format!("GET /hello HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(200_000));
    let answer = blocking(move || talk(address, request.as_bytes())).await;
    assert!(!answer.contains("200 OK"), "{answer}");
    serving.stop(TEST_TIMEOUT).await;
}
