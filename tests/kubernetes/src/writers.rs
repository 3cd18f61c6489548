//! Clients that write all the time. A failed request is not tried again, but noted.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::kube;

/// Time between two writes of a client.
const PAUSE: Duration = Duration::from_millis(100);
/// Most time for a connection, and for an answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pairs in one answer when all are read back.
const PAGE: usize = 5_000;

/// The clients: half of them keep their connection, the others make a new one for every write.
#[derive(Debug)]
pub struct Writers {
    service: String,
    name: String,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Written>>,
}

/// The results of one client.
#[derive(Debug, Default)]
struct Written {
    acknowledged: Vec<String>,
    failures: Vec<String>,
    longest_pause: Duration,
}

/// The results of all clients.
#[derive(Debug)]
pub struct Report {
    /// Number of acknowledged writes, all of which were read back.
    pub acknowledged: usize,
    /// Failed requests.
    pub failures: Vec<String>,
    /// Longest time in which one client had no write acknowledged.
    pub longest_pause: Duration,
}

impl Writers {
    /// Starts clients of the Service at `service`, `HOST:PORT`. `name` begins their keys.
    pub fn start(service: &str, name: &str) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let clients = (0..4).map(|number| {
            let service = service.to_owned();
            let stop = Arc::clone(&stop);
            let prefix = format!("{name}/{number}/");
            std::thread::spawn(move || write_until(&stop, &service, &prefix, number % 2 == 0))
        });
        Writers {
            service: service.to_owned(),
            name: name.to_owned(),
            clients: clients.collect(),
            stop,
        }
    }

    /// Stops the clients and reads back what was acknowledged.
    ///
    /// Fails if an acknowledged write is missing, or if no write was acknowledged.
    pub fn finish(self) -> Result<Report> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Written::default();
        for client in self.clients {
            let written = client.join().ok().context("a client panicked")?;
            all.acknowledged.extend(written.acknowledged);
            all.failures.extend(written.failures);
            all.longest_pause = all.longest_pause.max(written.longest_pause);
        }
        let stored = kube::until(Duration::from_secs(20), || read(&self.service, &self.name))?;
        let lost: Vec<&String> =
            all.acknowledged.iter().filter(|key| stored.binary_search(key).is_err()).collect();
        ensure!(lost.is_empty(), "{} acknowledged writes are lost: {lost:?}", lost.len());
        ensure!(!all.acknowledged.is_empty(), "no write was acknowledged: {:?}", all.failures);
        Ok(Report {
            acknowledged: all.acknowledged.len(),
            failures: all.failures,
            longest_pause: all.longest_pause,
        })
    }
}

fn write_until(stop: &AtomicBool, service: &str, prefix: &str, keeps: bool) -> Written {
    let mut written = Written::default();
    let mut connection = None;
    let mut last = Instant::now();
    for number in 0_u32.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{prefix}{number:06}");
        let began = Instant::now();
        match put(service, &mut connection, &key) {
            Ok(()) => {
                written.acknowledged.push(key);
                written.longest_pause = written.longest_pause.max(last.elapsed());
                last = Instant::now();
            }
            Err(why) => {
                connection = None;
                let took = began.elapsed();
                written.failures.push(format!("{key} after {took:?}: {why:#}"));
            }
        }
        if !keeps {
            connection = None;
        }
        std::thread::sleep(PAUSE);
    }
    written
}

/// Writes one key over `connection`, or over a new one if there is none.
fn put(service: &str, connection: &mut Option<BufReader<TcpStream>>, key: &str) -> Result<()> {
    let mut stream = match connection.take() {
        Some(stream) => stream,
        None => {
            let address: SocketAddr = service.parse()?;
            let stream =
                TcpStream::connect_timeout(&address, REQUEST_TIMEOUT).context("connecting")?;
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            stream.set_nodelay(true)?;
            BufReader::new(stream)
        }
    };
    let body = json!({"key": STANDARD.encode(key), "value": STANDARD.encode("x")}).to_string();
    let request = format!(
        "POST /v3/kv/put HTTP/1.1\r\nHost: {service}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.get_mut().write_all(request.as_bytes()).context("sending")?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(
            stream.read_line(&mut head).context("reading the answer")? > 0,
            "the connection was closed before the answer"
        );
    }
    let head = head.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    let mut answer = vec![0; length.context("a length")?.trim().parse()?];
    stream.read_exact(&mut answer)?;
    ensure!(head.starts_with("http/1.1 200"), "{}", String::from_utf8_lossy(&answer));
    if !head.contains("connection: close") {
        *connection = Some(stream);
    }
    Ok(())
}

/// Returns the keys that begin with `name`, sorted.
fn read(service: &str, name: &str) -> Result<Vec<String>> {
    let mut keys: Vec<String> = Vec::new();
    loop {
        let from = keys.last().map_or_else(|| format!("{name}/"), |key| format!("{key}\0"));
        let question = json!({
            "key": STANDARD.encode(from),
            "range_end": STANDARD.encode(format!("{name}0")),
            "limit": PAGE,
            "keys_only": true,
        });
        let answer = kube::call(service, "/v3/kv/range", &question)?;
        let pairs = answer["kvs"].as_array().map_or(&[] as &[Value], Vec::as_slice);
        for pair in pairs {
            let key = STANDARD.decode(pair["key"].as_str().context("a key")?)?;
            keys.push(String::from_utf8(key)?);
        }
        if answer["more"] != json!(true) {
            return Ok(keys);
        }
    }
}
