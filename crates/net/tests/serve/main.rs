//! Listeners and connections, with a toy HTTP service and gRPC's health service.

mod capacity;
mod listeners;
mod protocols;
mod stops;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::routing::{get, post};
use kvd_base::urls::Url;
use kvd_net::serve::{Listener, Options, ServerHandle, Services, Workers, start};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// A timeout that no test reaches, even on a slow machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Holds back the toy service's answer to `/slow` until a test opens it.
#[derive(Clone, Default)]
struct Gate {
    entered: Arc<Notify>,
    open: Arc<Notify>,
}

impl Gate {
    /// Asks for `/slow`, and returns when the request waits at the gate.
    async fn hold_request(&self, address: SocketAddr) -> JoinHandle<String> {
        let request = tokio::task::spawn_blocking(move || get_once(address, "/slow"));
        self.entered.notified().await;
        request
    }
}

fn services(gate: &Gate) -> Services<Routes, Router> {
    let (_, health) = tonic_health::server::health_reporter();
    let thread = || async { std::thread::current().name().unwrap_or("unnamed").to_owned() };
    let wait = |gate: Gate| async move {
        gate.entered.notify_one();
        gate.open.notified().await;
        "finished"
    };
    let slow = gate.clone();
    let unread = gate.clone();
    let slow = move || wait(slow);
    let unread = move |body: Body| async move {
        let answer = wait(unread).await;
        drop(body);
        answer
    };
    let http = Router::new()
        .route("/hello", get(|| async { "hello" }))
        .route("/thread", get(thread))
        .route("/slow", get(slow))
        .route("/unread", post(unread));
    Services { grpc: Routes::new(health), http, short: None }
}

fn listen(url: &str) -> Listener {
    let url = Url::parse(url).expect("url");
    Listener::bind(&url, "listen-client-urls", false).expect("bind")
}

fn serve(url: &str, options: Options, gate: &Gate, permits: usize) -> (ServerHandle, Workers) {
    let workers = Workers::start(2, None).expect("workers");
    let limit = Arc::new(Semaphore::new(permits));
    let serving =
        start(vec![listen(url)], &services(gate), options, &workers, &limit).expect("start");
    (serving, workers)
}

fn serve_here(options: Options) -> (ServerHandle, Workers, SocketAddr) {
    let (serving, workers) = serve("http://127.0.0.1:0", options, &Gate::default(), 1000);
    let address = serving.addresses()[0];
    (serving, workers, address)
}

/// Sends `request` and reads until the server closes.
fn talk(address: SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("timeout");
    stream.write_all(request).expect("write");
    let mut answer = Vec::new();
    // A reset also counts as closing.
    let _reset = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

fn get_once(address: SocketAddr, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    talk(address, request.as_bytes())
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("join")
}

async fn check_health(address: SocketAddr) -> Result<i32, String> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
    let channel = endpoint.expect("endpoint").connect().await.map_err(|e| e.to_string())?;
    let reply = HealthClient::new(channel)
        .check(HealthCheckRequest::default())
        .await
        .map_err(|status| status.to_string())?;
    Ok(reply.into_inner().status)
}

async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !is_so() {
        assert!(Instant::now() < deadline, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Asks for `/hello` on an open connection and reads until the response is whole.
fn ask(stream: &mut TcpStream) -> String {
    stream.write_all(b"GET /hello HTTP/1.1\r\nhost: x\r\n\r\n").expect("write");
    let mut answer = Vec::new();
    let mut piece = [0; 512];
    while !answer.ends_with(b"hello") {
        match stream.read(&mut piece).expect("read") {
            0 => break,
            count => answer.extend(&piece[..count]),
        }
    }
    String::from_utf8_lossy(&answer).into_owned()
}

/// A frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("short");
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}
