//! The costs of maintaining a large store: starts, compactions, a snapshot, a join, and deleting it all.

use std::fmt;
use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use kvd_client::{Client, DeleteOptions, GetOptions, Op, PutOptions, Txn};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::{interval, sleep};

use crate::servers::{Cluster, Kind, Start};

/// Rate of the puts beside a join and of the overwrites, and the clients that share it.
const PUTS_PER_SECOND: u32 = 1000;
const WRITERS: u32 = 50;
/// Time between two compactions, as in Kubernetes.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
/// Number of records that a small compaction removes. They are spread over the whole store.
const FEW_RECORDS: usize = 1000;
const OPERATION_TIMEOUT: Duration = Duration::from_secs(3600);

/// The size of the store, and the steps that are optional.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Size {
    /// Keys of the workloads `store`, `take-over` and `scale`.
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: usize,
    /// Bytes of a value in the workload `scale`.
    #[arg(long, default_value_t = 2000)]
    value_bytes: usize,
    /// Minutes for which the workload `scale` overwrites keys, with a compaction every five.
    #[arg(long, default_value_t = 0)]
    overwrite_minutes: u64,
    /// Leaves the join out of the workload `scale`. It needs three times the data on the disk.
    #[arg(long)]
    no_join: bool,
    /// Makes no puts during that join, so that its CPU time is that of the transfer alone.
    #[arg(long)]
    quiet_join: bool,
}

/// The costs of one step for the first member.
#[derive(Clone, Debug, Serialize)]
pub struct Step {
    server: &'static str,
    name: &'static str,
    seconds: f64,
    cpu_seconds: f64,
    memory_bytes: u64,
    /// The peak since the member's last start.
    peak_bytes: u64,
    /// The data directory at the end of the step.
    disk_bytes: u64,
    remark: String,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory = self.memory_bytes >> 20;
        let peak = self.peak_bytes >> 20;
        let disk = self.disk_bytes >> 20;
        write!(f, "scale, {}, {}: {:.2} s, ", self.server, self.name, self.seconds)?;
        write!(f, "{:.2} s CPU, {memory} MiB of memory (peak {peak}), ", self.cpu_seconds)?;
        write!(f, "{disk} MiB on disk{}", self.remark)
    }
}

/// A filled member and its steps so far.
struct Run {
    server: &'static str,
    cluster: Cluster,
    client: Client,
    size: Size,
    /// Bytes that do not compress. Values are parts of them.
    noise: Vec<u8>,
    steps: Vec<Step>,
}

/// Returns a key of 44 bytes. Neighbours in time are in different folders.
fn key(number: usize) -> String {
    let folder = number * 7919 % 5000;
    format!("/registry/pods/space-{folder:04}/pod-{number:014}")
}

/// Fills one member, and measures each step.
pub async fn measure(kind: &Kind, start: Start<'_>, size: Size) -> Result<Vec<Step>> {
    let cluster = Cluster::start(kind, start).await?;
    let mut noise = vec![0; size.value_bytes + (16 << 20)];
    SmallRng::seed_from_u64(1).fill_bytes(&mut noise);
    let mut run = Run {
        server: kind.name(),
        client: Client::builder(cluster.urls()).request_timeout(OPERATION_TIMEOUT).build()?,
        cluster,
        size,
        noise,
        steps: Vec::new(),
    };
    run.step("fill", async |run| run.put_all(0..size.keys).await).await?;
    for (name, signal) in [("start", Signal::TERM), ("start after a kill", Signal::KILL)] {
        run.client.set("small", "1").await?;
        let took = run.cluster.restart(signal).await?;
        run.note(name, took, 0.0, String::new())?;
    }
    run.step("first compaction", async |run| run.compact().await).await?;
    run.put_all((0..size.keys).step_by(size.keys.div_ceil(FEW_RECORDS).max(1))).await?;
    run.step("compaction of a few records", async |run| run.compact().await).await?;
    run.step("snapshot", async |run| run.snapshot().await).await?;
    if !size.no_join {
        run.step("join", async |run| run.join(kind).await).await?;
    }
    if size.overwrite_minutes > 0 {
        run.step("overwrites", async |run| run.overwrite().await).await?;
    }
    run.step("all deleted", async |run| run.delete_all().await).await?;
    let took = run.cluster.restart(Signal::KILL).await?;
    run.note("start after the deletion", took, 0.0, String::new())?;
    run.step("all compacted", async |run| run.reclaim().await).await?;
    Ok(run.steps)
}

impl Run {
    async fn step(
        &mut self,
        name: &'static str,
        work: impl AsyncFnOnce(&Run) -> Result<String>,
    ) -> Result<()> {
        let started = Instant::now();
        let cpu_before = self.cluster.cpu_seconds()?;
        let remark = work(self).await.context(name)?;
        self.note(name, started.elapsed(), cpu_before, remark)
    }

    fn note(
        &mut self,
        name: &'static str,
        took: Duration,
        cpu_before: f64,
        remark: String,
    ) -> Result<()> {
        let step = Step {
            server: self.server,
            name,
            seconds: took.as_secs_f64(),
            cpu_seconds: self.cluster.cpu_seconds()? - cpu_before,
            peak_bytes: self.cluster.peak_memory()?,
            memory_bytes: self.cluster.memory()?,
            disk_bytes: self.cluster.disk_bytes(),
            remark,
        };
        eprintln!("{step}");
        self.steps.push(step);
        Ok(())
    }

    fn value(&self, number: usize) -> &[u8] {
        let length = self.size.value_bytes;
        &self.noise[number * length % (self.noise.len() - length)..][..length]
    }

    /// Puts the keys with these `numbers`.
    async fn put_all(&self, numbers: impl Iterator<Item = usize>) -> Result<String> {
        let each = (1_000_000 / (self.size.value_bytes + 60)).clamp(1, 128);
        let txns = stream::iter(numbers).chunks(each).map(|numbers| {
            let puts =
                numbers.into_iter().map(|it| Op::put(key(it), self.value(it), PutOptions::new()));
            self.client.txn(Txn::new().and_then(puts))
        });
        let answers = txns.buffer_unordered(4);
        answers.try_for_each(async |_| Ok(())).await?;
        Ok(String::new())
    }

    async fn revision(&self) -> Result<i64> {
        Ok(self.client.any_status().await?.header.unwrap_or_default().revision)
    }

    async fn compact(&self) -> Result<String> {
        self.client.compact(self.revision().await?, true).await?;
        Ok(String::new())
    }

    async fn snapshot(&self) -> Result<String> {
        let started = Instant::now();
        let mut snapshot = self.client.snapshot().await?;
        let first = started.elapsed().as_secs_f64();
        while snapshot.next().await?.is_some() {}
        Ok(format!("; the first byte after {first:.2} s"))
    }

    /// Adds a learner under load, waits until it has caught up, and removes it.
    async fn join(&self, kind: &Kind) -> Result<String> {
        let (ports, peer_url) = self.cluster.next_member()?;
        let added = self.client.member_add(vec![peer_url], true).await?;
        let learner = self.cluster.join(kind, ports)?;
        let reader = Client::builder(learner.urls()).build()?;
        let caught_up = async {
            loop {
                let newest = self.revision().await?;
                sleep(Duration::from_secs(1)).await;
                // It refuses reads while it installs the snapshot.
                let read = reader.get("small", GetOptions::new().serializable()).await;
                if read.is_ok_and(|it| it.header.unwrap_or_default().revision >= newest) {
                    return Ok(());
                }
            }
        };
        let remark = if self.size.quiet_join {
            tokio::time::timeout(OPERATION_TIMEOUT, caught_up).await??;
            String::new()
        } else {
            let puts = self.beside_puts(|_| ("small".to_owned(), &self.noise[..100]), caught_up);
            tokio::time::timeout(OPERATION_TIMEOUT, puts).await??
        };
        let cpu_seconds = learner.cpu_seconds()?;
        self.client.member_remove(added.member.context("the learner")?.id).await?;
        Ok(format!("{remark}; the new member took {cpu_seconds:.2} s CPU"))
    }

    /// Overwrites random keys. Like an API server, it compacts to the revision that it saw the time before.
    async fn overwrite(&self) -> Result<String> {
        let mut peak = 0;
        let mut left = u64::MAX;
        let compactions = async {
            let mut previous = self.revision().await?;
            for _ in 0..self.size.overwrite_minutes * 60 / COMPACTION_INTERVAL.as_secs() {
                for _ in 0..COMPACTION_INTERVAL.as_secs() {
                    sleep(Duration::from_secs(1)).await;
                    peak = peak.max(self.cluster.disk_bytes());
                }
                let compacted = std::mem::replace(&mut previous, self.revision().await?);
                self.client.compact(compacted, true).await?;
                left = left.min(self.client.any_status().await?.db_size_in_use.unsigned_abs());
            }
            Ok(())
        };
        self.client.set("small", "1").await?;
        let any = |random: &mut SmallRng| {
            let number = random.random_range(0..self.size.keys);
            (key(number), self.value(random.random_range(0..self.size.keys)))
        };
        let remark = self.beside_puts(any, compactions).await?;
        let ratio = peak as f64 / left as f64;
        let peak = peak >> 20;
        Ok(format!(
            "{remark}; at most {peak} MiB on disk, {ratio:.2} times the least that a compaction left"
        ))
    }

    /// Makes the puts that `choose` returns until `work` ends. Returns their rate and latency as text.
    async fn beside_puts<'a>(
        &'a self,
        choose: impl Fn(&mut SmallRng) -> (String, &'a [u8]),
        work: impl Future<Output = Result<()>>,
    ) -> Result<String> {
        let started = Instant::now();
        let times = std::cell::RefCell::new(Vec::new());
        let writer = async |number: u32| -> Result<()> {
            let mut random = SmallRng::seed_from_u64(number.into());
            sleep(Duration::from_secs(1) * number / PUTS_PER_SECOND).await;
            // After a stall it catches up, so that a slow server gets no lighter load.
            let mut ticks = interval(Duration::from_secs(1) * WRITERS / PUTS_PER_SECOND);
            loop {
                ticks.tick().await;
                let (key, value) = choose(&mut random);
                let sent = Instant::now();
                self.client.set(key, value).await?;
                times.borrow_mut().push(sent.elapsed());
            }
        };
        tokio::select! {
            failed = try_join_all((0..WRITERS).map(writer)) => drop(failed?),
            done = work => done?,
        }
        let mut times = times.into_inner();
        times.sort_unstable();
        let rate = times.len() as f64 / started.elapsed().as_secs_f64();
        let p99 = times.get(times.len() * 99 / 100).context("no put has ended")?;
        let p99 = p99.as_millis();
        let longest = times[times.len() - 1].as_millis();
        Ok(format!("; {rate:.0} puts a second, p99 {p99} ms, longest {longest} ms"))
    }

    /// Deletes all keys with one request. The member may need longer than its own request timeout.
    async fn delete_all(&self) -> Result<String> {
        let before = self.revision().await?;
        let deletion = self.client.delete("/registry/", DeleteOptions::new().prefix()).await;
        let applied = async {
            while self.revision().await? == before {
                sleep(Duration::from_millis(100)).await;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(OPERATION_TIMEOUT, applied).await??;
        Ok(deletion
            .map_or_else(|error| format!("; the request failed: {error}"), |_| String::new()))
    }

    /// Compacts the deleted keys, and waits until the disk has not shrunk for 10 s.
    async fn reclaim(&self) -> Result<String> {
        self.client.set("small", "2").await?;
        self.compact().await?;
        let mut least = u64::MAX;
        while self.cluster.disk_bytes() < least {
            least = self.cluster.disk_bytes();
            sleep(Duration::from_secs(10)).await;
        }
        Ok(String::new())
    }
}
