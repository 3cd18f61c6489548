//! The continuous backup under a rate limit, frequent compactions, and a destination that is slow or down.
//!
//! - Whenever a member reports an age, every write that was acknowledged before that time must be restorable.
//! - After each fault, the age must return to one interval and stay there, even during a full backup.
//!
//! Each check restores the newest state into memory, and compares its keys with the client's writes. The
//! general run also starts a cluster from a restore.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_backup::{
    Choice, Entry, History, ListedObject, Objects, Pages, Replay, Repository, Target,
};
use kvd_tests::requests;
use kvd_tests::workload::Way;
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::faults::{Fault, Kind};
use crate::member::Settings;
use crate::net::{Card, Net, Place};
use crate::{checks, clients, swarm};

const INTERVAL: Duration = Duration::from_secs(5);
/// The rate limit in bytes per second.
const RATE: u64 = 8 << 10;
/// The length of an outage and of a full backup. A compaction waits only 30 s for the backup.
const LONG: Duration = Duration::from_secs(40);
/// The age is in whole seconds, and a member needs up to 3 s to notice that it is cut off.
const TOLERANCE: Duration = Duration::from_secs(4);
const TICK: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct DestinationFaults {
    is_down: AtomicBool,
    delay_ms: AtomicU64,
}

#[derive(Debug)]
struct Destination {
    objects: Arc<dyn Objects>,
    faults: Arc<DestinationFaults>,
}

type Reply<'a, T> = BoxFuture<'a, kvd_backup::Result<T>>;

impl Destination {
    fn send<'a, T: 'a>(
        &'a self,
        request: impl FnOnce() -> Reply<'a, T> + Send + 'a,
    ) -> Reply<'a, T> {
        Box::pin(async move {
            sleep(Duration::from_millis(self.faults.delay_ms.load(Ordering::Relaxed))).await;
            if self.faults.is_down.load(Ordering::Relaxed) {
                return Err(kvd_backup::Error::Store {
                    destination: "the destination".to_owned(),
                    action: "connect".to_owned(),
                    problem: "it is down".to_owned(),
                });
            }
            request().await
        })
    }
}

impl Objects for Destination {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> Reply<'a, ()> {
        self.send(move || self.objects.put(name, body))
    }

    fn get<'a>(&'a self, name: &'a str) -> Reply<'a, Bytes> {
        self.send(move || self.objects.get(name))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<ListedObject>> {
        Box::pin(async move {
            let objects = self.send(move || self.objects.list(folder)).await?;
            // `host.c` gives all files one early time, which would make every revision look old.
            let written = kvd_base::clock::unix_seconds();
            Ok(objects.into_iter().map(|it| ListedObject { written, ..it }).collect())
        })
    }

    fn folders(&self) -> Reply<'_, Vec<String>> {
        self.send(move || self.objects.folders())
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> Reply<'a, ()> {
        self.send(move || self.objects.delete(names))
    }
}

struct Run {
    random: StdRng,
    cluster: Cluster,
    ways: Vec<Way>,
    /// The destination without its faults.
    repository: Repository,
    faults: Arc<DestinationFaults>,
    /// The member through which the client writes, or `None` while it is idle.
    writer: Option<usize>,
    /// Each write, and when it was acknowledged. No key is written twice.
    writes: Vec<(KeyValue, Instant)>,
    /// The content of each segment, by ID. Segments never change, so each is downloaded once.
    downloads: BTreeMap<u64, Vec<Entry>>,
    has_gap: bool,
}

/// Plays a run to its end, and returns its summary.
pub async fn play(members: Place, random: StdRng) -> Result<String> {
    let mut run = Run::start(members, random).await?;
    run.expect_recovery("the start").await?;
    for number in 0..LONG.as_secs() / 2 {
        let mut noise = vec![0; 2 * RATE as usize];
        run.random.fill_bytes(&mut noise);
        run.write(0, &format!("noise/{number}"), &noise).await?;
        run.tick().await?;
    }
    run.expect_recovery("writes above the rate limit").await?;

    run.faults.delay_ms.store(run.random.random_range(6_000..12_000), Ordering::Relaxed);
    run.observe(3 * INTERVAL).await?;
    run.faults.delay_ms.store(0, Ordering::Relaxed);
    run.expect_recovery("a slow destination").await?;

    run.faults.is_down.store(true, Ordering::Relaxed);
    run.observe(LONG).await?;
    if run.random.random() {
        let victim = run.random.random_range(0..run.ways.len());
        run.cluster.machines[victim].kill(&run.cluster.world)?;
        run.heal().await?;
    }
    run.faults.is_down.store(false, Ordering::Relaxed);
    run.expect_recovery("an outage").await?;
    ensure!(run.has_gap, "the outage has left no gap to close");

    if members > 1 {
        run.isolate_idle_member().await?;
    } else {
        let backup = run.cluster.machines[0].continuous_backup().context("it serves")?;
        let upload = tokio::spawn(async move { backup.upload_now().await });
        let age = run.observe(LONG + 2 * INTERVAL).await?;
        ensure!(age <= INTERVAL, "the age reaches {age:?} during a full backup");
        ensure!(upload.is_finished(), "the deltas starve a full backup");
        upload.await??;
    }
    Ok(format!("{} writes, {}", run.writes.len(), run.cluster.check_logs()?))
}

impl Run {
    async fn start(members: Place, mut random: StdRng) -> Result<Run> {
        let net = Net::new(random.random());
        let backup = swarm::backup_settings()?;
        let repository = backup.repository.clone();
        let faults = Arc::<DestinationFaults>::default();
        let mut settings = Settings { threads: 1, ..Settings::default() };
        settings.store.is_backed_up = true;
        settings.backup = Some(kvd_archiver::Settings {
            repository: repository.wrap_objects(|objects| {
                Arc::new(Destination { objects, faults: Arc::clone(&faults) })
            }),
            interval: INTERVAL,
            verify_interval: None,
            rate: RATE,
            ..backup
        });
        let cluster = Cluster::new(&net, 1..=members, settings);
        let ways = clients::ways(&net, &Card::start()?, &cluster.places());
        let mut run = Run {
            random,
            cluster,
            ways,
            repository,
            faults,
            writer: Some(0),
            writes: Vec::new(),
            downloads: BTreeMap::new(),
            has_gap: false,
        };
        run.heal().await?;
        Ok(run)
    }

    async fn heal(&mut self) -> Result<()> {
        self.cluster.heal(&mut self.random)?;
        checks::same_hashes(&self.ways).await?;
        Ok(())
    }

    /// The member has seen a complete backup, and sees neither the later writes nor their failed uploads.
    async fn isolate_idle_member(&mut self) -> Result<()> {
        self.writer = None;
        self.observe(INTERVAL).await?;
        let victim = self.random.random_range(0..self.ways.len());
        Fault::of(Kind::Isolated, victim).begin(&mut self.cluster, &mut self.random, LONG)?;
        self.faults.is_down.store(true, Ordering::Relaxed);
        self.observe(INTERVAL).await?;
        self.writer = Some((victim + 1) % self.ways.len());
        self.observe(2 * TOLERANCE).await?;
        self.faults.is_down.store(false, Ordering::Relaxed);
        self.heal().await?;
        self.expect_recovery("a partition").await
    }

    /// Errors: the age does not settle at one interval, although there was time for two full backups.
    async fn expect_recovery(&mut self, cause: &str) -> Result<()> {
        let end = Instant::now() + 3 * LONG;
        let mut fresh_since = Instant::now();
        while fresh_since.elapsed() < 2 * INTERVAL {
            let age = self.tick().await?;
            if age > INTERVAL {
                fresh_since = Instant::now();
                ensure!(fresh_since < end, "the age is {age:?}, long after {cause}");
            }
        }
        eprintln!("the backup has recovered from {cause}");
        Ok(())
    }

    /// Returns the highest age that a member reports during `time`.
    async fn observe(&mut self, time: Duration) -> Result<Duration> {
        let end = Instant::now() + time;
        let mut age = Duration::ZERO;
        while Instant::now() < end {
            age = age.max(self.tick().await?);
        }
        Ok(age)
    }

    async fn write(&mut self, through: usize, key: &str, value: &[u8]) -> Result<()> {
        let mut kv = KvClient::new(checks::connect(&self.ways[through]).await?);
        let header = kv.put(requests::put(key, value)).await?.into_inner().header;
        let revision = header.context("a header")?.revision;
        let pair = KeyValue {
            key: key.to_owned().into(),
            value: Bytes::copy_from_slice(value),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        };
        self.writes.push((pair, Instant::now()));
        if revision % 4 == 0 {
            kv.compact(CompactionRequest { revision, physical: false }).await?;
        }
        Ok(())
    }

    /// Writes, and checks the age that each member reports. Returns the highest one.
    async fn tick(&mut self) -> Result<Duration> {
        if let Some(through) = self.writer {
            self.write(through, &self.writes.len().to_string(), b"value").await?;
        }
        sleep(TICK.mul_f64(self.random.random_range(0.3..1.5))).await;
        let now = Instant::now();
        let ages =
            Option::<Vec<_>>::from_iter(self.cluster.machines.iter().map(|it| it.backup_age()));
        let ages = ages.context("a member does not serve")?;
        let pairs = self.restore().await?;
        ensure!(
            pairs.iter().eq(self.writes.iter().map(|(pair, _)| pair).take(pairs.len())),
            "a restore differs from the first {} writes",
            pairs.len()
        );
        if let Some((pair, time)) = self.writes.get(pairs.len()) {
            let revision = pair.mod_revision;
            let loss = now - *time;
            ensure!(
                ages.iter().all(|age| loss <= *age + TOLERANCE),
                "the members report the ages {ages:?}, but a restore lacks revision {revision} of {loss:?} ago"
            );
        }
        ages.into_iter().max().context("there are members")
    }

    /// Returns the pairs that a restore without options contains, in order of revision.
    ///
    /// Errors: it fails, although an earlier one succeeded.
    async fn restore(&mut self) -> Result<Vec<KeyValue>> {
        let is_first = self.downloads.is_empty();
        if is_first && self.repository.histories().await?.is_empty() {
            return Ok(Vec::new());
        }
        let history = History::open(&self.repository, Choice::default()).await?;
        let ranges = history.planner.ranges();
        if is_first && ranges.is_empty() {
            return Ok(Vec::new());
        }
        self.has_gap |= ranges.len() > 1;
        let plan = history
            .restore(Target::Newest, &Handle::current(), |it: &kvd_backup::Error| Some(it), Ok)?
            .output;
        let mut replay: Replay = Replay::new(&plan);
        let mut pairs = Vec::new();
        for stored in plan.segments {
            let id = stored.segment.id;
            if let btree_map::Entry::Vacant(slot) = self.downloads.entry(id) {
                let entries = slot.insert(Vec::new());
                let mut pages = Pages::new(&self.repository, &history.name, vec![stored]);
                while let Some(page) = pages.next().await? {
                    entries.extend(page);
                }
            }
            for (_, record) in self.downloads[&id].iter().filter_map(|it| replay.apply(it.clone()))
            {
                pairs.push(KeyValue::decode(record)?);
            }
        }
        Ok(pairs)
    }
}
