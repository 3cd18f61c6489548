//! Whole members. Each has its own threads, disk and place in the network.

use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use kvd_api::health::Condition;
use kvd_archiver::Recovery;
use kvd_member::cluster::damage::repair;
use kvd_member::limits;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::health::Reporter;
use kvd_raft::disk::SimDisk;
use kvd_raft::{Status, wal};
use kvd_server::peers::peer_routes;
use kvd_server::serve::ClientPort;
use kvd_server::{Server, features};
use kvd_state::config::{AutoCompaction, Config, Join};
use kvd_state::datadir::snapshot::Restore;
use kvd_state::datadir::{damage, forced};
use kvd_telemetry::metrics::{DetailLevel, Metrics};
use kvd_tests::member::copy_dir;
use tower::util::MapRequest;

use crate::control::StoreFault;
use crate::dialer::{CLIENT_PORTS, SimDialer, peer_url};
use crate::ledger::Ledger;
use crate::logs::{self, Ids, Tear};
use crate::net::{Card, Listener, Net, Place, lock};
use crate::timers::Timers;
use crate::{control, operator, users};

/// Offset of the ports for the [`operator`].
pub const OPERATOR_PORTS: Place = 3_000;
/// Time between two scrubs. A scrub or a comparison that finds something in any run ends its member.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(10);
/// The election timeout of all members but an arbiter.
pub const ELECTION: Duration = Duration::from_secs(1);
/// Usual size of a log's files.
const SEGMENT_BYTES: u64 = 1 << 18;
/// Size of the file `member/reserve`.
const RESERVE_BYTES: u64 = 64 << 20;
/// Interval of pings to peers, and the longest time for an answer, as in `kvd`.
const PEER_KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(15));

/// Settings that are the same for all members but may differ between runs.
#[derive(Clone, Debug)]
pub struct Settings {
    pub snapshot_count: u64,
    pub catchup_entries: u64,
    pub wal_segment_bytes: u64,
    pub strict_reconfig_check: bool,
    pub quota_bytes: i64,
    pub corrupt_check_interval: Option<Duration>,
    pub store: kvd_mvcc::Options,
    pub backup: Option<kvd_archiver::Settings>,
    /// The members of the cluster that this one follows. Empty if there is none.
    pub followed: Vec<Place>,
    pub is_standby: bool,
    pub has_autopilot: bool,
    /// The threads of a member's runtime. `kvd` has one for consensus, and two on a large machine.
    pub threads: usize,
    pub timers: Timers,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            snapshot_count: 100,
            catchup_entries: 20,
            wal_segment_bytes: SEGMENT_BYTES,
            strict_reconfig_check: true,
            quota_bytes: 0,
            corrupt_check_interval: None,
            store: kvd_mvcc::Options {
                engine_cache_bytes: 1 << 20,
                ..kvd_mvcc::Options::default()
            },
            backup: None,
            followed: Vec::new(),
            is_standby: false,
            has_autopilot: false,
            threads: 2,
            timers: Timers::default(),
        }
    }
}

/// A machine. Its disk outlives its process.
pub struct Machine {
    pub number: Place,
    pub disk: SimDisk,
    /// Allows the process to end by itself, because its disk fails.
    pub may_end: bool,
    /// True once its log was damaged. That log is not compared with the others.
    pub is_damaged: bool,
    /// Allows the member to find damage, because its files were damaged, or several reads failed.
    pub may_find_damage: bool,
    /// The entries that a fault may have taken from its log.
    pub tear: Tear,
    /// The cluster that it joins. `None` for a founder.
    pub join: Option<Join>,
    pub forces_new_cluster: bool,
    folder: PathBuf,
    ids: Option<Ids>,
    lives: u32,
    process: Option<Process>,
}

/// The log and the store of a machine at an earlier time.
pub struct Backup {
    disk: SimDisk,
    data_dir: PathBuf,
}

struct Process {
    member: u32,
    report: Arc<Report>,
}

/// The state that a process reports, and the reason for which it ended.
#[derive(Default)]
struct Report {
    ids: Mutex<Option<Ids>>,
    status: Mutex<Option<Status>>,
    /// Set once it serves clients.
    member: OnceLock<Arc<MemberContext>>,
    backup: OnceLock<Arc<kvd_archiver::Backup>>,
    ended: Mutex<Option<String>>,
}

/// Everything that a process needs to start.
struct Start {
    number: Place,
    threads: usize,
    config: Config,
    features: features::Settings,
    net: Arc<Net>,
    card: Arc<Card>,
    ledger: Arc<Ledger>,
    report: Arc<Report>,
}

impl Machine {
    /// Returns a machine that is off and has an empty disk. The files of its store are in `folder`.
    pub fn new(number: Place, folder: &Path) -> Machine {
        Machine {
            number,
            disk: SimDisk::new(),
            may_end: false,
            is_damaged: false,
            may_find_damage: false,
            tear: Tear::None,
            join: None,
            forces_new_cluster: false,
            folder: folder.to_owned(),
            ids: None,
            lives: 0,
            process: None,
        }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.folder.join(format!("m{}", self.number))
    }

    /// Returns the directory of the store, which is on the real disk.
    pub fn store_dir(&self) -> PathBuf {
        self.data_dir().join("member").join("store")
    }

    fn wal_dir(&self) -> PathBuf {
        self.data_dir().join("member").join("wal")
    }

    /// Makes the reserve file a hole, which takes no time to write.
    fn set_reserve(&self, bytes: u64) -> Result<()> {
        let dir = self.data_dir().join("member");
        std::fs::create_dir_all(&dir)?;
        Ok(std::fs::File::create(dir.join("reserve"))?.set_len(bytes)?)
    }

    /// Starts the process.
    pub fn start(&mut self, world: &World, first: &[Place]) -> Result<()> {
        self.set_reserve(RESERVE_BYTES)?;
        control::set_drift(self.number, world.settings.timers.drift(self.number))?;
        let member = control::next_member();
        control::enter(member, self.number)?;
        let started = self.spawn(world, first, member);
        control::enter(0, 0)?;
        self.process = Some(Process { member, report: started? });
        Ok(())
    }

    fn spawn(&self, world: &World, first: &[Place], member: u32) -> Result<Arc<Report>> {
        let report = Arc::new(Report::default());
        let dialer = SimDialer::start(self.number, &world.net)?;
        let card = Arc::clone(&dialer.card);
        let mut autopilot = features::autopilot::Settings {
            enabled: world.settings.has_autopilot,
            ..Default::default()
        };
        autopilot.policy.stabilization = 3 * ELECTION;
        let start = Start {
            features: features::Settings {
                source: dialer
                    .source_cluster(&world.settings.followed, world.settings.is_standby)?,
                backup: world.settings.backup.clone(),
                autopilot,
            },
            number: self.number,
            threads: world.settings.threads,
            config: self.config(world, first, dialer),
            net: Arc::clone(&world.net),
            card,
            ledger: Arc::clone(&world.ledger),
            report: Arc::clone(&report),
        };
        std::thread::Builder::new().name(format!("m{}.{}", self.number, self.lives)).spawn(
            move || {
                let report = Arc::clone(&start.report);
                let net = Arc::clone(&start.net);
                let number = start.number;
                let reason = run(start).unwrap_or_else(|error| format!("{error:#}"));
                close_ports(&net, number, false);
                *lock(&report.ended) = Some(reason);
                control::kill(member)
            },
        )?;
        Ok(report)
    }

    fn config(&self, world: &World, first: &[Place], dialer: SimDialer) -> Config {
        let name = |place: &Place| format!("m{place}");
        let urls = |place: &Place| vec![peer_url(*place)];
        let settings = &world.settings;
        Config {
            name: name(&self.number),
            data_dir: self.data_dir(),
            wal_dir: None,
            peer_urls: urls(&self.number),
            client_urls: vec![format!("http://m{}:2379", self.number)],
            initial_cluster: BTreeMap::from_iter(first.iter().map(|it| (name(it), urls(it)))),
            initial_cluster_token: "simulation".into(),
            token_is_explicit: true,
            strict_reconfig_check: settings.strict_reconfig_check,
            learners_max: limits::LEARNERS_MAX,
            join: self.join.clone(),
            rejoins_by_itself: false,
            expects_peers: false,
            force_new_cluster: self.forces_new_cluster,
            force_bump_revision: 0,
            heartbeat_interval: settings.timers.heartbeat,
            election_timeout: settings.timers.election(self.number),
            pre_vote: true,
            snapshot_count: settings.snapshot_count,
            catchup_entries: settings.catchup_entries,
            quota_backend_bytes: settings.quota_bytes,
            disarms_no_space: true,
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            txn_ops_max: 128,
            memory_limit: u64::MAX,
            memory_available: u64::MAX,
            auto_finalize_after: None,
            auto_compaction: AutoCompaction::Off,
            auth: kvd_state::auth::Settings {
                by_certificate: true,
                token_lifetime: crate::tokens::LIFETIME,
                bcrypt_cost: 4,
                ..Default::default()
            },
            audit: Default::default(),
            v2_keys_visible: false,
            watch_progress_interval: Duration::from_secs(2),
            watchers_per_stream_max: limits::WATCHERS_PER_STREAM_MAX,
            leases_per_user_max: None,
            initial_corrupt_check: false,
            corrupt_check_interval: settings.corrupt_check_interval,
            compact_hash_check_interval: settings.corrupt_check_interval,
            scrub_interval: Some(SCRUB_INTERVAL),
            bootstrap_defrag_bytes: 0,
            wal_stall: Default::default(),
            wal_disk: Arc::new(self.disk.clone()),
            wal_segment_bytes: settings.wal_segment_bytes,
            dialer: Arc::new(dialer),
            store: settings.store.clone(),
            version: "simulated",
        }
    }

    /// Returns the member's ID, once it has one.
    pub fn id(&self) -> Option<u64> {
        self.ids().map(|(_, member)| member)
    }

    fn ids(&self) -> Option<Ids> {
        self.process.as_ref().and_then(|it| *lock(&it.report.ids)).or(self.ids)
    }

    /// Returns the last entry that was written to the log.
    pub fn last_entry(&self) -> Result<Option<wal::LogId>> {
        let ids = self.ids().context("the member has no IDs")?;
        Ok(logs::inspect(&self.disk, ids, &self.folder.join("log"), |_| {})?.last)
    }

    /// Reports whether a process was started and not killed since. It may have ended by itself.
    pub fn is_on(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the reason for which the process ended by itself.
    pub fn ended(&self) -> Option<String> {
        lock(&self.process.as_ref()?.report.ended).clone()
    }

    /// Returns the last status of consensus in this process.
    pub fn status(&self) -> Option<Status> {
        lock(&self.process.as_ref()?.report.status).clone()
    }

    /// Forgets the tear once the member runs on a good disk without doubt, so that it excuses no later one.
    pub fn forget_mended_tear(&mut self) {
        if !self.may_end && self.status().is_some_and(|it| it.doubt.is_none()) {
            self.tear = Tear::None;
        }
    }

    /// Returns the health conditions, or `None` if the member does not serve. It must not be paused.
    pub fn conditions(&self) -> Option<Vec<Condition>> {
        let member = self.process.as_ref()?.report.member.get()?;
        Some(control::with_clocks_of(self.number, || member.conditions()))
    }

    /// Returns the reason with which `/readyz` fails before it reads, if any. The member must not be paused.
    pub fn unready_reason(&self) -> Result<Option<String>> {
        let member = self.process.as_ref().and_then(|it| it.report.member.get());
        let member = member.context("it does not serve")?;
        Ok(control::with_clocks_of(self.number, || member.unready_reason()))
    }

    /// Returns the continuous backup, or `None` if the member does not serve.
    pub fn continuous_backup(&self) -> Option<Arc<kvd_archiver::Backup>> {
        self.process.as_ref()?.report.backup.get().cloned()
    }

    /// Returns `kvd_backup_age_seconds`, or `None` if the member does not serve. It must not be paused.
    pub fn backup_age(&self) -> Option<Duration> {
        let member = self.process.as_ref()?.report.member.get()?;
        let backup = self.continuous_backup()?;
        control::with_clocks_of(self.number, || backup.collect_metrics());
        Some(Duration::from_secs(member.metrics.backup_age.get().unsigned_abs()))
    }

    /// Reports whether a snapshot is arriving. The member must not be paused.
    pub fn is_receiving_snapshot(&self) -> bool {
        let member = self.process.as_ref().and_then(|it| it.report.member.get());
        member.is_some_and(|it| it.node.received_percent().is_some())
    }

    /// Reports whether the member has found damage that keeps it from starting.
    pub fn needs_repair(&self) -> bool {
        damage::unrepaired(&self.data_dir().join("member")).is_some()
    }

    /// Lets a member try again whose repairs have failed, as its error advises.
    ///
    /// Errors: it has no such file.
    pub fn forget_failed_repairs(&self) -> Result<()> {
        Ok(std::fs::remove_file(self.data_dir().join("member/damaged"))?)
    }

    /// Sets the fault of the real files for this process.
    pub fn set_store_fault(&self, fault: Option<(StoreFault, u32)>) -> Result<()> {
        self.process.as_ref().map_or(Ok(()), |process| control::set_disk(process.member, fault))
    }

    /// Ends the syncs of the log that hang.
    pub fn end_hang(&self) -> Result<()> {
        self.process.as_ref().map_or(Ok(()), |process| control::wake(process.member))
    }

    /// Stops all threads of the process for a while.
    pub fn pause(&self, time: Duration) -> Result<()> {
        match &self.process {
            Some(process) => control::pause(process.member, time),
            None => Ok(()),
        }
    }

    /// Kills the process. The disk keeps everything that was written.
    ///
    /// Errors: a file of the store cannot be copied, or the log contradicts another member's.
    pub fn kill(&mut self, world: &World) -> Result<()> {
        self.end(&world.net, false)?;
        self.disk = self.disk.kill_image(self.disk.event_count());
        self.read_log(world)
    }

    /// Cuts the power. The log loses all data that was not synced, or a part of it.
    pub fn cut_power(&mut self, world: &World, seed: u64) -> Result<()> {
        self.end(&world.net, true)?;
        let image = self.disk.crash_image(self.disk.event_count(), seed);
        self.tear = self.tear.max(Tear::between(&self.disk, &image, || self.last_entry()));
        self.disk = image;
        self.read_log(world)
    }

    /// Kills the process, and returns a copy of its log and store.
    pub fn back_up(&mut self, world: &World) -> Result<Backup> {
        self.kill(world)?;
        let data_dir = self.folder.join(format!("m{}.backup", self.number));
        copy_dir(&self.data_dir(), &data_dir)?;
        let disk = self.disk.kill_image(self.disk.event_count());
        Ok(Backup { disk, data_dir })
    }

    /// Kills the process, and replaces its log and store. Its log contradicts the ledger from then on.
    pub fn restore(&mut self, world: &World, backup: Backup) -> Result<()> {
        self.kill(world)?;
        std::fs::remove_dir_all(self.data_dir())?;
        std::fs::rename(backup.data_dir, self.data_dir())?;
        self.disk = backup.disk;
        Ok(())
    }

    /// Kills the process, and removes all its files.
    pub fn empty(&mut self, world: &World) -> Result<()> {
        self.kill(world)?;
        self.disk = SimDisk::new();
        self.is_damaged = false;
        Ok(std::fs::remove_dir_all(self.data_dir())?)
    }

    /// Makes the data of a single member from a continuous backup.
    pub async fn recover(&mut self, world: &World, recovery: Recovery) -> Result<()> {
        let config = self.config(world, &[self.number], SimDialer::start(self.number, &world.net)?);
        tokio::task::spawn_blocking(move || recovery.run(&config)).await??;
        self.adopt_restored_log()
    }

    /// Makes the data of one of the `founders` from a snapshot file, with the usual token.
    pub async fn restore_snapshot(
        &mut self,
        world: &World,
        founders: &[Place],
        snapshot: &Path,
    ) -> Result<()> {
        let config = self.config(world, founders, SimDialer::start(self.number, &world.net)?);
        let restore = Restore {
            snapshot: snapshot.to_owned(),
            skip_hash_check: false,
            data_dir: config.data_dir,
            wal_dir: None,
            name: config.name,
            initial_cluster: config.initial_cluster,
            token: config.initial_cluster_token,
            bump_revision: 0,
            engine: config.store.engine,
        };
        tokio::task::spawn_blocking(move || restore.run()).await??;
        self.adopt_restored_log()
    }

    /// Copies the log that a restore has written to real files onto the simulated disk.
    fn adopt_restored_log(&mut self) -> Result<()> {
        let mut log = BTreeMap::new();
        for path in kvd_tests::damage::files(&self.wal_dir())? {
            log.insert(path.clone(), std::fs::read(path)?);
        }
        self.disk = SimDisk::with_files(log);
        Ok(())
    }

    fn end(&mut self, net: &Net, is_off: bool) -> Result<()> {
        let process = self.process.take().context("it does not run")?;
        control::kill(process.member)?;
        self.ids = self.ids.or(*lock(&process.report.ids));
        close_ports(net, self.number, is_off);
        let old = self.folder.join("old");
        self.set_reserve(0)?;
        std::fs::rename(self.data_dir(), &old)?;
        self.lives += 1;
        // The killed process never runs again but still holds locks on its files, so they are
        // copied.
        copy_dir(&old, &self.data_dir())?;
        std::fs::remove_dir_all(&old)?;
        // The state of a killed process must not be dropped.
        std::mem::forget(process);
        Ok(())
    }

    fn read_log(&self, world: &World) -> Result<()> {
        if self.is_damaged {
            return Ok(());
        }
        // A member without IDs has committed nothing.
        let Some(ids) = self.ids else {
            return Ok(());
        };
        let folder = self.folder.join("log");
        let read = if world.ledger.has_amnesia() {
            logs::check_elections(&self.disk, ids, &folder)
        } else {
            lock(&world.ledger.committed).read(&self.disk, ids, &folder)
        };
        read.with_context(|| format!("the log of m{}", self.number))
    }
}

/// The parts that all machines share.
pub struct World {
    pub net: Arc<Net>,
    pub ledger: Arc<Ledger>,
    pub settings: Settings,
}

fn close_ports(net: &Net, number: Place, is_off: bool) {
    for ports in [0, CLIENT_PORTS, OPERATOR_PORTS] {
        net.gone(ports + number, is_off);
    }
}

/// Runs a process until it ends, and returns the reason.
fn run(mut start: Start) -> Result<String> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(start.threads)
        .enable_time()
        .build()?;
    // A process exits without waiting for its threads.
    ManuallyDrop::new(runtime).block_on(async move {
        damage::restore_files(&start.config)?;
        forced::resolve(&mut start.config)?;
        let metrics = Arc::new(Metrics::new(DetailLevel::Basic, "simulated"));
        if repair::is_needed(&start.config) {
            let port = start.net.listen(start.number, Arc::clone(&start.card));
            let serving = tokio::spawn(serve(port, repair::peer_routes(&start.config)?, None));
            repair::repair(&mut start.config, &metrics, &repair::Progress::default()).await?;
            serving.abort();
            start.net.gone(start.number, false);
        }
        let server = Server::start(start.config, start.features, metrics).await?;
        let member = server.member();
        *lock(&start.report.ids) = Some((member.cluster_id, member.member_id.0));
        // Simulated threads are never busy, so every other member pretends to be, and may cap its window.
        let is_busy = start.number % 2 == 1;
        member.requests.window.is_cpu_busy.get_or_init(|| Arc::new(is_busy.into()));
        forced::record(&member.config)?;
        let peers = peer_routes(member);
        let peer_port = start.net.listen(start.number, Arc::clone(&start.card));
        tokio::spawn(serve(peer_port, peers, Some(PEER_KEEPALIVE)));
        let operator_port =
            start.net.listen(OPERATOR_PORTS + start.number, Arc::clone(&start.card));
        tokio::spawn(operator::serve(operator_port, Arc::clone(server.features())));
        let mut status = server.node().status();
        let ledger = start.ledger;
        let observed = Arc::clone(member);
        let report = Arc::clone(&start.report);
        status.mark_changed();
        tokio::spawn(async move {
            while status.changed().await.is_ok() {
                let now = status.borrow_and_update().clone();
                ledger.observe(&observed, &now);
                *lock(&report.status) = Some(now);
            }
        });
        let net = start.net;
        let card = start.card;
        let place = CLIENT_PORTS + start.number;
        let clients =
            MapRequest::new(ClientPort::new(server.features(), None)?, users::add_certificate);
        tokio::select! {
            () = async {
                server.ready().await;
                start.report.backup.get_or_init(|| Arc::clone(&server.features().backup));
                start.report.member.get_or_init(|| Arc::clone(member));
                serve(net.listen(place, card), clients, None).await;
            } => Ok("the client port closed".to_owned()),
            ending = server.ended() => Ok(format!("{ending:?}")),
        }
    })
}

/// Serves connections forever.
async fn serve<S>(listener: Arc<Listener>, service: S, keepalive: Option<(Duration, Duration)>)
where
    S: tower::Service<
            http::Request<hyper::body::Incoming>,
            Response = http::Response<tonic::body::Body>,
            Error = std::convert::Infallible,
        > + Clone
        + Send
        + 'static,
    S::Future: Send + 'static,
{
    loop {
        let socket = listener.accept().await;
        let service = TowerToHyperService::new(service.clone());
        let mut builder = auto::Builder::new(TokioExecutor::new()).http2_only();
        let mut http2 = builder.http2();
        http2.timer(TokioTimer::new());
        if let Some((interval, timeout)) = keepalive {
            http2.keep_alive_interval(interval).keep_alive_timeout(timeout);
        }
        tokio::spawn(async move {
            // Only the client needs to know how a connection ends.
            drop(builder.serve_connection(TokioIo::new(socket), service).await);
        });
    }
}
