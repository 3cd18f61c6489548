//! Requests and connections while the server stops.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use kvd_net::serve::Options;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::{Gate, TEST_TIMEOUT, ask, blocking, serve, serve_here, until};

/// A request that was sent before the client could know of the stop.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_on_an_idle_connection_is_answered_while_the_server_stops() {
    /// The time for which a stopping server keeps idle connections open.
    const LINGER: Duration = Duration::from_millis(300);
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        let (serving, _cores, address) = serve_here(Options::default());
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
        let (first, mut stream) = blocking(move || (ask(&mut stream), stream)).await;
        assert!(!first.contains("Connection: close"), "{first}");
        let before_stop = Instant::now();
        let stopping = tokio::spawn(serving.stop(TEST_TIMEOUT));
        until("closed listeners", || TcpStream::connect(address).is_err()).await;
        let last = blocking(move || {
            stream.write_all(b"GET /hello HTTP/1.1\r\nhost: x\r\n\r\n")?;
            std::io::read_to_string(stream)
        })
        .await;
        let took = before_stop.elapsed();
        assert_eq!(stopping.await.expect("stopped"), 0);
        if last.as_ref().is_ok_and(|it| it.contains("Connection: close") && it.ends_with("hello")) {
            break;
        }
        // Try again only if a busy machine has delayed the request for too long.
        assert!(took >= LINGER && Instant::now() < deadline, "{last:?} after {took:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_finishes_what_is_in_flight_and_takes_no_more() {
    let gate = Gate::default();
    let (serving, _cores) = serve("http://127.0.0.1:0", Options::default(), &gate, 100);
    let address = serving.addresses()[0];
    let request = gate.hold_request(address).await;
    let stopping = tokio::spawn(serving.stop(TEST_TIMEOUT));
    until("the end of listening", || TcpStream::connect(address).is_err()).await;
    assert!(!stopping.is_finished());
    gate.open.notify_one();
    assert!(request.await.expect("join").ends_with("finished"));
    assert_eq!(stopping.await.expect("join"), 0, "nothing had to be cut");
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_cuts_what_does_not_finish_in_time() {
    let gate = Gate::default();
    let (serving, _cores) = serve("http://127.0.0.1:0", Options::default(), &gate, 100);
    let address = serving.addresses()[0];
    let request = gate.hold_request(address).await;
    let before = Instant::now();
    assert_eq!(serving.stop(Duration::from_millis(100)).await, 1);
    assert!(before.elapsed() < Duration::from_secs(5), "{:?}", before.elapsed());
    assert_eq!(request.await.expect("join"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_grpc_clients_do_not_hold_up_a_stop() {
    let (serving, _cores, address) = serve_here(Options::default());
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
    let channel = endpoint.expect("endpoint").connect().await.expect("connect");
    let mut client = HealthClient::new(channel);
    client.check(HealthCheckRequest::default()).await.expect("check");
    let before = Instant::now();
    assert_eq!(serving.stop(TEST_TIMEOUT).await, 0);
    assert!(before.elapsed() < Duration::from_secs(5), "{:?}", before.elapsed());
}
