//! check perf: tests whether the cluster keeps up with a load of puts.
//!
//! For one minute, clients on separate connections put 1 KiB values under random 256-byte keys at a fixed
//! rate. The keys are then deleted. Source: etcd `etcdctl/ctlv3/command/check.go`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use kvd_base::go::quote::quote;
use kvd_base::token_bucket::TokenBucket;
use kvd_client::{Client, DeleteOptions, GetOptions, PutOptions};
use rand::RngExt;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::Session;
use crate::args::{Globals, PerfArgs};
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 1024;
/// Time limit for deleting the check's keys, and again for compacting them.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the load generator queues keys for the clients to put. A shorter interval would be below
/// the timer's precision.
const KEY_DISPATCH_INTERVAL: Duration = Duration::from_millis(2);

/// A workload that the cluster must sustain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Workload {
    /// Puts per second.
    rate: u64,
    clients: usize,
    duration: Duration,
}

impl Workload {
    fn from_name(name: &str) -> Result<Workload, Failure> {
        let (rate, clients) = match name {
            "s" | "small" => (150, 50),
            "m" | "medium" => (1_000, 200),
            "l" | "large" => (8_000, 500),
            "xl" | "xLarge" => (15_000, 1_000),
            _ => return Err(Failure::bad_feature(format!("unknown load option {name}"))),
        };
        Ok(Workload { rate, clients, duration: Duration::from_secs(60) })
    }
}

pub(crate) async fn perf(globals: &Globals, args: &PerfArgs, to: &mut Streams<'_>) -> Outcome {
    let load = Workload::from_name(&args.load)?;
    let session = Session::open(globals, to).await?;
    let first = session.client.clone();
    let options = GetOptions::new().prefix().limit(1);
    if !first.get(args.prefix.clone(), options).await?.kvs.is_empty() {
        let message = format!(
            "prefix {} has keys. Delete with 'kvctl del --prefix {}' first",
            quote(args.prefix.as_bytes()),
            kvd_base::escape::shell_word(&args.prefix)
        );
        return Err(Failure::invalid_input(message));
    }
    let mut clients = vec![first.clone()];
    while clients.len() < load.clients {
        clients.push(session.new_client(globals, session.endpoints())?);
    }
    let measurements = run_workload(clients, load, &args.prefix).await;
    clean_up(&first, args, to).await?;
    print_verdict(&measurements, load, to)
}

/// The results of the puts.
#[derive(Debug, Default)]
struct Measurements {
    latencies: Vec<f64>,
    errors: BTreeMap<String, usize>,
    elapsed_seconds: f64,
}

impl Measurements {
    fn puts_per_second(&self) -> f64 {
        if self.elapsed_seconds > 0.0 {
            self.latencies.len() as f64 / self.elapsed_seconds
        } else {
            0.0
        }
    }

    fn max_latency_seconds(&self) -> f64 {
        self.latencies.iter().copied().fold(0.0, f64::max)
    }

    fn latency_stddev_seconds(&self) -> f64 {
        let count = self.latencies.len().max(1) as f64;
        let mean = self.latencies.iter().sum::<f64>() / count;
        let squares: f64 = self.latencies.iter().map(|one| (one - mean).powi(2)).sum();
        (squares / count).sqrt()
    }
}

/// Runs the workload until its time is up or the user interrupts it.
async fn run_workload(clients: Vec<Client>, load: Workload, prefix: &str) -> Measurements {
    let (keys, queue) = mpsc::channel::<Vec<u8>>(clients.len());
    let queue = Arc::new(Mutex::new(queue));
    let started = Instant::now();
    let mut workers = JoinSet::new();
    for client in clients {
        workers.spawn(put_queued_keys(client, Arc::clone(&queue)));
    }
    let bar = ProgressBar::new(load.duration.as_secs()).with_style(progress_bar_style());
    queue_random_keys(keys, load, prefix, &bar).await;
    bar.finish();
    if !bar.is_hidden() {
        // The progress bar does not end its line, so add a newline before the results are printed.
        eprintln!();
    }
    let mut measurements = Measurements::default();
    while let Some(worker) = workers.join_next().await {
        match worker {
            Ok(one) => {
                measurements.latencies.extend(one.latencies);
                for (error, count) in one.errors {
                    *measurements.errors.entry(error).or_default() += count;
                }
            }
            Err(err) => *measurements.errors.entry(err.to_string()).or_default() += 1,
        }
    }
    measurements.elapsed_seconds = started.elapsed().as_secs_f64();
    measurements
}

pub(crate) fn progress_bar_style() -> ProgressStyle {
    // Fall back to the default style if the template is invalid, because only the appearance is affected.
    ProgressStyle::with_template("{pos} / {len} [{bar:40}] {percent}% {elapsed}")
        .unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// Puts each key from the queue, until the queue is closed and empty.
async fn put_queued_keys(
    client: Client,
    queue: Arc<Mutex<mpsc::Receiver<Vec<u8>>>>,
) -> Measurements {
    let mut measurements = Measurements::default();
    let value = vec![0; VALUE_BYTES];
    loop {
        let next = queue.lock().await.recv().await;
        let Some(key) = next else { return measurements };
        let started = Instant::now();
        match client.put(key, value.clone(), PutOptions::new()).await {
            Ok(_) => measurements.latencies.push(started.elapsed().as_secs_f64()),
            Err(err) => {
                *measurements.errors.entry(failure::etcdctl_error_text(&err)).or_default() += 1
            }
        }
    }
}

/// Queues random keys for the clients at the workload's rate. If the cluster falls behind, there is no burst
/// to catch up.
async fn queue_random_keys(
    keys: mpsc::Sender<Vec<u8>>,
    load: Workload,
    prefix: &str,
    bar: &ProgressBar,
) {
    let started = Instant::now();
    let end = started + load.duration;
    let mut ticks = interval(KEY_DISPATCH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    let mut bucket = TokenBucket::new(load.rate, 10 * KEY_DISPATCH_INTERVAL);
    loop {
        tokio::select! {
            _ = &mut interrupted => return,
            _ = ticks.tick() => {}
        }
        let now = Instant::now();
        if now >= end {
            return;
        }
        bar.set_position(started.elapsed().as_secs());
        while bucket.delay(now.into_std()).is_zero() {
            tokio::select! {
                _ = &mut interrupted => return,
                () = tokio::time::sleep_until(end) => return,
                sent = keys.send(random_key(prefix, KEY_BYTES)) => if sent.is_err() { return },
            }
            bucket.charge(1, now.into_std());
        }
    }
}

/// Makes a key whose first bytes after the prefix are random.
pub(crate) fn random_key(prefix: &str, length: usize) -> Vec<u8> {
    let mut key = prefix.as_bytes().to_vec();
    let start = key.len();
    key.resize(start + length, 0);
    rand::rng().fill(&mut key[start..start + 8]);
    key
}

async fn clean_up(client: &Client, args: &PerfArgs, to: &mut Streams<'_>) -> Outcome {
    let client = client.with_timeout(CLEANUP_TIMEOUT);
    let deleted = match client.delete(args.prefix.clone(), DeleteOptions::new().prefix()).await {
        Ok(deleted) => deleted,
        Err(err) => {
            let why = failure::etcdctl_error_text(&err);
            writeln!(to.out, "FAIL: Cleanup failed during key deletion: ERROR({why})")?;
            return Ok(());
        }
    };
    if args.auto_compact {
        let revision = deleted.header.map_or(0, |header| header.revision);
        compact(&client, revision, to).await?;
    }
    if args.auto_defrag {
        defragment(&client, to).await?;
    }
    Ok(())
}

/// Compacts the history up to `revision`, and waits until it is gone from the disk.
pub(crate) async fn compact(client: &Client, revision: i64, to: &mut Streams<'_>) -> Outcome {
    writeln!(to.out, "Compacting with revision {revision}")?;
    client.with_timeout(CLEANUP_TIMEOUT).compact(revision, true).await?;
    writeln!(to.out, "Compacted with revision {revision}")?;
    Ok(())
}

pub(crate) async fn defragment(client: &Client, to: &mut Streams<'_>) -> Outcome {
    let client = client.with_timeout(CLEANUP_TIMEOUT);
    for endpoint in client.endpoints() {
        let quoted = quote(endpoint.as_bytes());
        writeln!(to.out, "Defragmenting {quoted}")?;
        client.defragment(endpoint).await?;
        writeln!(to.out, "Defragmented {quoted}")?;
    }
    Ok(())
}

fn print_verdict(measurements: &Measurements, load: Workload, to: &mut Streams<'_>) -> Outcome {
    let mut passed = measurements.errors.is_empty();
    if !passed {
        writeln!(to.out, "FAIL: too many errors")?;
        for (error, count) in &measurements.errors {
            writeln!(to.out, "FAIL: ERROR({error}) -> {count}")?;
        }
    }
    let rate = measurements.puts_per_second();
    let rounded_rate = rate as u64 + 1;
    if rate / load.rate as f64 <= 0.9 {
        writeln!(to.out, "FAIL: Throughput too low: {rounded_rate} writes/s")?;
        passed = false;
    } else {
        writeln!(to.out, "PASS: Throughput is {rounded_rate} writes/s")?;
    }
    let slowest = measurements.max_latency_seconds();
    if slowest > 0.5 {
        writeln!(to.out, "Slowest request took too long: {slowest:.6}s")?;
        passed = false;
    } else {
        writeln!(to.out, "PASS: Slowest request took {slowest:.6}s")?;
    }
    let deviation = measurements.latency_stddev_seconds();
    if deviation > 0.1 {
        writeln!(to.out, "Stddev too high: {deviation:.6}s")?;
        passed = false;
    } else {
        writeln!(to.out, "PASS: Stddev is {deviation:.6}s")?;
    }
    writeln!(to.out, "{}", if passed { "PASS" } else { "FAIL" })?;
    if passed { Ok(()) } else { Err(Failure::silent(failure::ERROR)) }
}

#[cfg(test)]
mod tests;
