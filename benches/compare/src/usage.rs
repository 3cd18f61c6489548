//! Measures what the servers spend while a load runs.
//!
//! A load counts its operations in a [`Tally`]. Times, context switches and memory come from a first
//! window. System calls are counted in a second, short one, because `strace` slows the servers.

use std::fmt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use crate::servers::{Cluster, process_cpu_seconds, thread_seconds};

/// Time in which system calls are counted.
const TRACED: Duration = Duration::from_secs(1);
/// Longest time until `strace` has found all threads.
const ATTACHING: Duration = Duration::from_secs(10);

/// The operations of a load. All its clients share it.
#[derive(Debug, Default)]
pub struct Tally {
    is_timed: AtomicBool,
    operations: AtomicU64,
}

impl Tally {
    /// Counts an operation. Its time joins `latencies` during the timed window.
    pub fn add(&self, latencies: &mut Histogram<u64>, micros: u64) -> Result<()> {
        self.operations.fetch_add(1, Ordering::Relaxed);
        if self.is_timed.load(Ordering::Relaxed) {
            latencies.record(micros)?;
        }
        Ok(())
    }
}

/// The result of one measurement.
#[derive(Clone, Debug, Serialize)]
pub struct Measured {
    /// Operations in a second.
    pub per_second: f64,
    /// Median latency in microseconds.
    pub p50_us: u64,
    /// 99th percentile in microseconds.
    pub p99_us: u64,
    /// Longest in microseconds.
    pub max_us: u64,
    /// Server CPU microseconds an operation, over all members.
    pub cpu_us: f64,
    /// Context switches an operation, over all members.
    pub switches: f64,
    /// System calls an operation, over all members. `None` if `strace` cannot count them.
    pub system_calls: Option<f64>,
    /// Resident bytes of all members at the end.
    pub memory: u64,
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.0}/s, {:.1} us CPU, {:.1} switches, {:.1} system calls, p50 {} us, p99 {} us, \
             max {} us, {} MiB",
            self.per_second,
            self.cpu_us,
            self.switches,
            self.system_calls.unwrap_or(f64::NAN),
            self.p50_us,
            self.p99_us,
            self.max_us,
            self.memory / 1024 / 1024
        )
    }
}

/// The spending of all members in the two windows.
pub struct Usage {
    elapsed: Duration,
    cpu_seconds: f64,
    switches: u64,
    memory: u64,
    traced: Option<Traced>,
}

struct Traced {
    elapsed: Duration,
    operations: u64,
    system_calls: u64,
}

impl Usage {
    /// Measures for `length`, then counts system calls.
    pub async fn measure(cluster: &Cluster, tally: &Tally, length: Duration) -> Result<Usage> {
        let cpu_before = cluster.cpu_seconds()?;
        let switches_before = cluster.switches()?;
        let start = Instant::now();
        tally.is_timed.store(true, Ordering::Relaxed);
        tokio::time::sleep(length).await;
        tally.is_timed.store(false, Ordering::Relaxed);
        Ok(Usage {
            elapsed: start.elapsed(),
            cpu_seconds: cluster.cpu_seconds()? - cpu_before,
            switches: cluster.switches()?.saturating_sub(switches_before),
            memory: cluster.memory()?,
            traced: trace(&cluster.process_ids(), tally)
                .await
                .inspect_err(|error| eprintln!("system calls are not counted: {error:#}"))
                .ok(),
        })
    }

    /// Divides the spending by the operations whose latencies were recorded.
    pub fn by_operation(&self, latencies: &Histogram<u64>) -> Measured {
        let traced = self.traced.as_ref().map_or(0, |traced| traced.operations);
        Measured {
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
            max_us: latencies.max(),
            ..self.divided(latencies.len() as f64, traced as f64)
        }
    }

    /// Divides the spending by the seconds of each of `members` members.
    pub fn by_second(&self, members: usize) -> Measured {
        let seconds = |elapsed: Duration| members as f64 * elapsed.as_secs_f64();
        let traced = self.traced.as_ref().map(|traced| traced.elapsed);
        self.divided(seconds(self.elapsed), seconds(traced.unwrap_or_default()))
    }

    fn divided(&self, operations: f64, traced_operations: f64) -> Measured {
        let operations = operations.max(1.0);
        let calls = |traced: &Traced| traced.system_calls as f64 / traced_operations.max(1.0);
        Measured {
            per_second: operations / self.elapsed.as_secs_f64(),
            p50_us: 0,
            p99_us: 0,
            max_us: 0,
            cpu_us: self.cpu_seconds * 1e6 / operations,
            switches: self.switches as f64 / operations,
            system_calls: self.traced.as_ref().map(calls),
            memory: self.memory,
        }
    }
}

/// The CPU time of the leader's threads and of the generator.
pub struct CpuUsage {
    pub elapsed: Duration,
    /// The total of the threads that ran kvd's consensus, one after another. It is 0 for etcd.
    pub consensus_seconds: f64,
    /// The time of consensus or of any other single thread, whichever is greater.
    pub busiest_thread_seconds: f64,
    pub generator_seconds: f64,
}

/// Runs `work` and measures the generator and the process `leader`. Samples every second, because consensus
/// may move to another thread, and the earlier thread then exits.
pub async fn with_cpu_usage<T>(
    leader: u32,
    work: impl Future<Output = T>,
) -> Result<(T, CpuUsage)> {
    let start = Instant::now();
    let generator_before = process_cpu_seconds(std::process::id())?;
    let before = thread_seconds(leader)?;
    let mut threads = before.clone();
    let mut work = std::pin::pin!(work);
    let output = loop {
        let outcome = tokio::time::timeout(Duration::from_secs(1), &mut work).await;
        // The caller reports a leader that has exited.
        threads.extend(thread_seconds(leader).unwrap_or_default());
        if let Ok(output) = outcome {
            break output;
        }
    };
    let mut consensus_seconds = 0.0;
    let mut busiest_thread_seconds = 0.0_f64;
    for (thread, seconds) in &threads {
        let seconds = seconds - before.get(thread).unwrap_or(&0.0);
        if thread.is_consensus {
            consensus_seconds += seconds;
        }
        busiest_thread_seconds = busiest_thread_seconds.max(seconds).max(consensus_seconds);
    }
    let generator_seconds = process_cpu_seconds(std::process::id())? - generator_before;
    let elapsed = start.elapsed();
    Ok((output, CpuUsage { elapsed, consensus_seconds, busiest_thread_seconds, generator_seconds }))
}

/// Returns a percentile below 100 in milliseconds, or infinity if there are no latencies.
pub fn percentile_ms(latencies: &mut [Duration], percent: usize) -> f64 {
    latencies.sort_unstable();
    let latency = latencies.get(latencies.len() * percent / 100);
    latency.map_or(f64::INFINITY, |it| it.as_secs_f64() * 1e3)
}

/// Counts the system calls of `processes` for a second.
async fn trace(processes: &[u32], tally: &Tally) -> Result<Traced> {
    let summary = tempfile::NamedTempFile::new()?;
    let mut command = Command::new("strace");
    command.args(["-f", "-c", "-o"]).arg(summary.path());
    for id in processes {
        command.arg("-p").arg(id.to_string());
    }
    let command = command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut strace = command.spawn().context("strace is missing")?;
    let end = Instant::now() + ATTACHING;
    while !is_traced(processes)? {
        let attaches = Instant::now() < end && strace.try_wait()?.is_none();
        ensure!(attaches, "strace may not trace the servers");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let start = Instant::now();
    let before = tally.operations.load(Ordering::Relaxed);
    tokio::time::sleep(TRACED).await;
    let operations = tally.operations.load(Ordering::Relaxed) - before;
    let elapsed = start.elapsed();
    let id = Pid::from_raw(i32::try_from(strace.id())?).context("a process ID")?;
    kill_process(id, Signal::INT)?;
    strace.wait()?;
    Ok(Traced { elapsed, operations, system_calls: total_calls(summary.path())? })
}

/// Returns true if another process traces each of `processes`.
fn is_traced(processes: &[u32]) -> Result<bool> {
    for id in processes {
        let status = std::fs::read_to_string(format!("/proc/{id}/status"))?;
        if status.lines().any(|line| line == "TracerPid:\t0") {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reads the last line of a summary: share, seconds, microseconds a call, calls, perhaps errors, `total`.
fn total_calls(summary: &Path) -> Result<u64> {
    let text = std::fs::read_to_string(summary)?;
    let total = text.lines().find(|line| line.ends_with(" total"));
    let calls = total.and_then(|line| line.split_whitespace().nth(3));
    Ok(calls.context("strace printed no total")?.parse()?)
}
