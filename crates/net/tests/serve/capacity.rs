//! Threads for connections, and limits that leave room for other clients.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_net::serve::{ListenerTls, Options, Workers, start};
use kvd_net::tls::{self, Port, ReloadableTls};
use kvd_telemetry::metrics::{DetailLevel, Metrics};
use tokio::sync::Semaphore;

use super::{
    Gate, TEST_TIMEOUT, blocking, frame, get_once, listen, serve, serve_here, services, until,
};

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_spread_over_the_cores() {
    let (serving, workers, address) = serve_here(Options::default());
    assert_eq!(workers.count(), 2);
    let mut counts = std::collections::BTreeMap::new();
    for _ in 0..40 {
        let answer = blocking(move || get_once(address, "/thread")).await;
        let name = answer.rsplit("\r\n").next().unwrap_or_default().to_owned();
        *counts.entry(name).or_insert(0) += 1;
    }
    let expected = [("clients-0".to_owned(), 20), ("clients-1".to_owned(), 20)];
    assert_eq!(counts.into_iter().collect::<Vec<_>>(), expected);
    serving.stop(TEST_TIMEOUT).await;
}

/// Returns the name of the thread that serves an open connection.
fn thread_of(stream: &mut TcpStream) -> String {
    stream.write_all(b"GET /thread HTTP/1.1\r\nhost: x\r\n\r\n").expect("write");
    let mut answer = [0; 1024];
    let length = stream.read(&mut answer).expect("read");
    let answer = String::from_utf8_lossy(&answer[..length]);
    answer.rsplit("\r\n").next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_leaves_the_quiet_thread_while_that_has_no_time() {
    let consensus = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("consensus")
        .enable_all()
        .build()
        .expect("a runtime");
    let workers = Workers::start(1, Some(consensus.handle().clone()));
    let workers = workers.expect("workers");
    let limit = Arc::new(Semaphore::new(10));
    let listeners = vec![listen("http://127.0.0.1:0")];
    let services = services(&Gate::default());
    let serving = start(listeners, &services, Options::default(), &workers, &limit).expect("start");
    let address = serving.addresses()[0];
    let runtime = consensus.handle().clone();
    blocking(move || {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        let mut ask_until = |thread: &str| {
            let deadline = Instant::now() + TEST_TIMEOUT;
            while thread_of(&mut stream) != thread {
                assert!(Instant::now() < deadline, "{thread} never answers");
                // Back-to-back requests would themselves count as load.
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        for _ in 0..2 {
            ask_until("consensus");
            let work = runtime.spawn(std::future::poll_fn(|context| {
                context.waker().wake_by_ref();
                std::task::Poll::<()>::Pending
            }));
            ask_until("clients-0");
            work.abort();
        }
    })
    .await;
    serving.stop(TEST_TIMEOUT).await;
    consensus.shutdown_background();
}

#[tokio::test(flavor = "multi_thread")]
async fn many_connections_at_once_are_served() {
    let (serving, _cores, address) = serve_here(Options::default());
    let tasks: Vec<_> = (0..200)
        .map(|_| tokio::task::spawn_blocking(move || get_once(address, "/hello")))
        .collect();
    for task in tasks {
        assert!(task.await.expect("join").ends_with("hello"));
    }
    serving.stop(TEST_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn beyond_the_limit_clients_wait_for_a_place() {
    let gate = Gate::default();
    let (serving, _cores) = serve("http://127.0.0.1:0", Options::default(), &gate, 1);
    let address = serving.addresses()[0];
    let first = gate.hold_request(address).await;
    let second = tokio::task::spawn_blocking(move || get_once(address, "/hello"));
    assert!(!second.is_finished());
    gate.open.notify_one();
    assert!(first.await.expect("join").ends_with("finished"));
    assert!(second.await.expect("join").ends_with("hello"));
    serving.stop(TEST_TIMEOUT).await;
}

/// TLS with a generated certificate, and the folder that holds it.
fn secure() -> (ListenerTls, tempfile::TempDir) {
    let folder = tempfile::tempdir().expect("tempdir");
    let hosts = ["127.0.0.1".to_owned(), "localhost".to_owned()];
    let options =
        tls::load_or_create_self_signed(&folder.path().join("fixtures"), &hosts, 1).expect("made");
    let metrics = Arc::new(Metrics::new(DetailLevel::Basic, "0"));
    let secure = ListenerTls {
        port_tls: ReloadableTls::open(Port::Client, options, metrics).expect("opened"),
        check_client_san: false,
    };
    (secure, folder)
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_and_half_open_connections_do_not_keep_others_out() {
    let (secure, _folder) = secure();
    let options = Options { tls: Some(secure), pending_max: 3, ..Options::default() };
    let gate = Gate::default();
    let (serving, _cores) = serve("https://127.0.0.1:0", options.clone(), &gate, 1000);
    let address = serving.addresses()[0];
    // Some clients start a handshake and stall, and the others send nothing.
    let mut held = Vec::new();
    for count in 0..6 {
        let mut stream = TcpStream::connect(address).expect("connect");
        if count % 2 == 0 {
            stream.write_all(b"\x16\x03\x01\x02\x00\x01").expect("write");
        }
        stream.set_nonblocking(true).expect("not blocking");
        held.push(stream);
    }
    // Once three are closed, the server has accepted them all.
    until("the oldest are closed", || {
        let is_closed = |mut stream: &TcpStream| match stream.read(&mut [0; 16]) {
            Ok(read) => read == 0,
            Err(error) => error.kind() != ErrorKind::WouldBlock,
        };
        held.iter().filter(|stream| is_closed(stream)).count() == 3
    })
    .await;
    // A plaintext client is answered at once.
    let answer = blocking(move || get_once(address, "/hello")).await;
    assert!(answer.contains("Client sent an HTTP request to an HTTPS server."), "{answer}");

    let quick =
        Options { handshake_timeout: Duration::from_millis(100), pending_max: 100, ..options };
    let (serving, _cores) = serve("https://127.0.0.1:0", quick, &gate, 1000);
    let mut slow = TcpStream::connect(serving.addresses()[0]).expect("connect");
    slow.write_all(b"\x16\x03\x01\x02\x00\x01").expect("write");
    slow.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
    let read = blocking(move || slow.read(&mut [0; 16]).unwrap_or(0)).await;
    assert_eq!(read, 0, "a slow handshake is given up");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_of_peers_that_ask_nothing_do_not_keep_others_out() {
    let options = Options { pending_max: 2, pending_until_request: true, ..Options::default() };
    let (serving, _cores) = serve("http://127.0.0.1:0", options, &Gate::default(), 4);
    let address = serving.addresses()[0];
    let ask = |stream: &mut TcpStream| {
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        stream.write_all(b"GET /hello HTTP/1.1\r\nhost: x\r\n\r\n").expect("write");
        let mut answer = [0; 1024];
        let mut read = 0;
        while !answer[..read].ends_with(b"hello") {
            let more = stream.read(&mut answer[read..]).expect("an answer");
            assert_ne!(more, 0, "the connection is open");
            read += more;
        }
    };
    let mut member = TcpStream::connect(address).expect("connect");
    ask(&mut member);
    let mut idle = Vec::new();
    for _ in 0..6 {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .and_then(|()| stream.write_all(&frame(4, 0, 0, &[])))
            .expect("write");
        idle.push(stream);
    }
    let answer = blocking(move || get_once(address, "/hello")).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    until("the oldest are closed", || serving.open_connection_count() <= 3).await;
    ask(&mut member);
}

#[tokio::test(flavor = "multi_thread")]
async fn random_bytes_on_a_tls_port_harm_nobody() {
    let (secure, _folder) = secure();
    let options = Options { tls: Some(secure), ..Options::default() };
    let gate = Gate::default();
    let (serving, _cores) = serve("https://127.0.0.1:0", options, &gate, 1000);
    let address = serving.addresses()[0];
    let mut seed = 11_u32;
    for round in 0..40_u8 {
        let mut bytes = vec![0x16, 3, 1, 0, 60, 1, 0, 0, 56, 3, 3];
        for _ in 0..80 {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            bytes.push((seed >> 24) as u8);
        }
        bytes.truncate(usize::from(round) * 2 + 2);
        let mut stream = TcpStream::connect(address).expect("connect");
        // It may be reset while it writes.
        let _reset = stream.write_all(&bytes);
    }
    let answer = blocking(move || get_once(address, "/hello")).await;
    assert!(answer.starts_with("HTTP/1.0 400"), "{answer}");
    until("all are closed", || serving.open_connection_count() == 0).await;
}
