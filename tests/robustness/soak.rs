//! Everything at once for a long time: puts, lists, watches, compaction and restarts over many keys.
//! `make soak` runs an hour with a million keys and a release build.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use kvd_base::seed::env_number;
use kvd_client::{Client, Error, GetOptions, PutOptions, WatchOptions};
use kvd_tests::cluster::Cluster;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

const WRITERS: usize = 8;
/// Pause of a writer between two puts.
const PAUSE: Duration = Duration::from_millis(20);
const VALUE_BYTES: usize = 256;
const PAGE: i64 = 1_000;
/// Number of parts of a run, each with its own figures. In each, one member is restarted.
const PARTS: usize = 12;
/// Runs of this length must end with the memory and the latency of their middle.
const LONG: Duration = Duration::from_secs(600);

fn key(number: u64) -> String {
    format!("soak/{:02}/{number:07}", number % 16)
}

/// The state that the clients share.
struct Load {
    client: Client,
    keys: u64,
    stop: AtomicBool,
    /// Revision of the newest acknowledged put.
    newest: AtomicU64,
    /// The time that each put took since the last report.
    took: Mutex<Vec<Duration>>,
    /// Puts whose connection broke before the answer.
    unknown: AtomicU64,
}

impl Load {
    fn runs(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    async fn put(&self, number: u64, value: &str) -> Result<()> {
        let started = Instant::now();
        match self.client.put(key(number), value, PutOptions::new()).await {
            Ok(response) => {
                let revision = response.header.unwrap_or_default().revision.try_into()?;
                self.newest.fetch_max(revision, Ordering::Relaxed);
                self.took.lock().push(started.elapsed());
            }
            // The member was stopped.
            Err(Error::ConnectionLost { .. }) => {
                self.unknown.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => bail!("a put was refused: {error}"),
        }
        Ok(())
    }

    async fn write(self: Arc<Self>, writer: usize) -> Result<()> {
        let mut random = StdRng::seed_from_u64(writer as u64);
        let value = "v".repeat(VALUE_BYTES);
        while self.runs() {
            self.put(random.random_range(0..self.keys), &value).await?;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Lists all keys in pages, and then with one request, again after each pause.
    async fn list(self: Arc<Self>, pause: Duration) -> Result<()> {
        while self.runs() {
            let mut from = key(0);
            let mut listed = 0;
            while self.runs() {
                let options = GetOptions::new().range("soak0").limit(PAGE);
                let page = self.client.get(&from, options).await?;
                listed += page.kvs.len() as u64;
                match page.kvs.last() {
                    Some(last) if page.more => from = String::from_utf8(last.key.to_vec())? + "\0",
                    _ => break,
                }
            }
            ensure!(!self.runs() || listed == self.keys, "{listed} keys are listed");
            // The client is not optimised, and needs long for a million pairs.
            let patient = self.client.with_timeout(Duration::from_secs(120));
            let whole = patient.get("soak/", GetOptions::new().prefix()).await?;
            ensure!(whole.kvs.len() as u64 == self.keys, "{} keys", whole.kvs.len());
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    /// Watches a sixteenth of the keys. Returns the number of events.
    async fn watch(self: Arc<Self>, part: usize) -> Result<u64> {
        let prefix = format!("soak/{part:02}/");
        let mut watch = self.client.watch(prefix, WatchOptions::new().prefix()).await?;
        let mut events = 0;
        let mut last = 0;
        loop {
            let patience = Duration::from_secs(1);
            let Ok(response) = tokio::time::timeout(patience, watch.next()).await else {
                if self.runs() {
                    continue;
                }
                return Ok(events);
            };
            for event in response?.events {
                let revision = event.kv.map_or(0, |kv| kv.mod_revision);
                ensure!(revision > last, "revision {revision} after {last}");
                last = revision;
                events += 1;
            }
        }
    }
}

/// The figures of one part of a run.
#[derive(Debug)]
struct Part {
    puts: usize,
    p99: Duration,
    /// The largest resident memory of a member, in MiB.
    memory: f64,
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_at_once_stays_flat() -> Result<()> {
    let keys = env_number("KVD_SOAK_KEYS").unwrap_or(20_000);
    let time = Duration::from_secs(env_number("KVD_SOAK_SECONDS").unwrap_or(12));
    let mut cluster = Cluster::start(3, &["--quota-backend-bytes=8589934592"]).await?;
    let urls: Vec<String> = cluster.members.iter().map(|m| m.client_url()).collect();
    let load = Arc::new(Load {
        client: Client::builder(urls).build()?,
        keys,
        stop: AtomicBool::new(false),
        newest: AtomicU64::new(0),
        took: Mutex::default(),
        unknown: AtomicU64::new(0),
    });
    let value = "v".repeat(VALUE_BYTES);
    let fillers = (0..64).map(|first| {
        let load = &load;
        let value = &value;
        async move {
            for number in (first..keys).step_by(64) {
                load.put(number, value).await?;
            }
            anyhow::Ok(())
        }
    });
    futures_util::future::try_join_all(fillers).await?;
    let watchers: Vec<_> = (0..16).map(|part| tokio::spawn(load.clone().watch(part))).collect();
    let mut others: Vec<_> = (0..WRITERS).map(|w| tokio::spawn(load.clone().write(w))).collect();
    others.push(tokio::spawn(load.clone().list(time / 60)));

    let mut parts = Vec::new();
    for part in 0..PARTS {
        load.took.lock().clear();
        tokio::time::sleep(time / PARTS as u32 / 2).await;
        let member = &mut cluster.members[part % 3];
        member.terminate(Duration::from_secs(60)).await?;
        cluster.restart(part % 3).await?;
        let newest = i64::try_from(load.newest.load(Ordering::Relaxed))?;
        load.client.compact(newest, false).await?;
        tokio::time::sleep(time / PARTS as u32 / 2).await;
        let mut took = std::mem::take(&mut *load.took.lock());
        took.sort_unstable();
        ensure!(!took.is_empty(), "no put was answered in part {part}");
        let mut memory: f64 = 0.0;
        for member in &cluster.members {
            memory =
                memory.max(member.metric("process_resident_memory_bytes")? / f64::from(1 << 20));
        }
        let puts = took.len();
        let p99 = took[took.len() * 99 / 100];
        parts.push(Part { puts, p99, memory });
        println!("{:?}", parts.last());
        if let Some(ended) = others.iter().position(JoinHandle::is_finished) {
            others.swap_remove(ended).await??;
            bail!("a client has ended early");
        }
    }
    load.stop.store(true, Ordering::Relaxed);
    for task in others {
        task.await??;
    }
    let mut events = 0;
    for watcher in watchers {
        events += watcher.await??;
    }
    let unknown = load.unknown.load(Ordering::Relaxed);
    println!("{events} events, {unknown} puts without an answer");
    let written = parts.iter().map(|part| part.puts as u64).sum::<u64>();
    ensure!(events >= written, "{events} events of {written} puts");
    ensure!(unknown <= (WRITERS * PARTS) as u64, "{unknown} puts had no answer");
    cluster.equal_hashes(Duration::from_secs(60)).await?;
    if time >= LONG {
        let mean = |parts: &[Part], figure: fn(&Part) -> f64| {
            parts.iter().map(figure).sum::<f64>() / parts.len() as f64
        };
        let middle = &parts[PARTS / 3..PARTS * 2 / 3];
        let end = &parts[PARTS * 2 / 3..];
        for (name, figure, most) in [
            ("memory", (|part| part.memory) as fn(&Part) -> f64, 1.15),
            ("p99", |part| part.p99.as_secs_f64(), 1.5),
        ] {
            let middle = mean(middle, figure);
            let end = mean(end, figure);
            ensure!(end <= middle * most, "the {name} grew from {middle} to {end}");
        }
    }
    Ok(())
}
