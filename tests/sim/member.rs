//! Whole members. Each has its own threads, disk and place in the network.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use kvd_client::Client;
use kvd_raft::disk::SimDisk;
use kvd_raft::{Connection, Dialer, Dialing, Role, wal};
use kvd_server::cluster::damage::repair;
use kvd_server::config::{AutoCompaction, Config};
use kvd_server::datadir::log_location::VOTE_COPY;
use kvd_server::features::migration::SourceCluster;
use kvd_server::serve::ClientPort;
use kvd_server::serve::peer_routes;
use kvd_server::telemetry::metrics::{Level, Metrics};
use kvd_server::{Server, features, limits};
use kvd_tests::member::copy_dir;

use crate::logs::{Committed, Ids};
use crate::net::{Card, Listener, Net, Place, Socket, lock};
use crate::{control, operator};

/// Offset of the client ports: the place of each is this plus the member's number.
pub const CLIENT_PORTS: Place = 1_000;
/// Offset of the ports for the [`operator`].
pub const OPERATOR_PORTS: Place = 3_000;
/// Time between two scrubs. A scrub or a comparison that finds something in any run ends its member.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(10);
/// Size of a log's files.
const SEGMENT_BYTES: u64 = 1 << 18;
/// Interval of pings to peers, and the longest time for an answer, as in `kvd`.
const PEER_KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(15));

/// Settings that are the same for all members but may differ between runs.
#[derive(Clone, Debug)]
pub struct Settings {
    pub heartbeat: Duration,
    pub election: Duration,
    pub snapshot_count: u64,
    pub catchup_entries: u64,
    pub progress_interval: Duration,
    /// The members of the cluster that this one follows. Empty if there is none.
    pub followed: Vec<Place>,
}

/// Leaders and committed entries of all members, and the violations of Raft among them.
#[derive(Default)]
pub struct Ledger {
    leaders: Mutex<HashMap<u64, u64>>,
    pub faults: Mutex<Vec<String>>,
    pub committed: Mutex<Committed>,
}

impl Ledger {
    fn leads(&self, term: u64, member: u64) {
        let first = *lock(&self.leaders).entry(term).or_insert(member);
        if first != member {
            let fault = format!("term {term} has two leaders: {first:x} and {member:x}");
            lock(&self.faults).push(fault);
        }
    }

    /// Returns the ID of the newest leader.
    pub fn leader(&self) -> Option<u64> {
        let leaders = lock(&self.leaders);
        leaders.iter().max().map(|(_, member)| *member)
    }

    /// Returns the number of terms that had a leader.
    pub fn terms(&self) -> usize {
        lock(&self.leaders).len()
    }
}

/// A machine. Its disk outlives its process.
pub struct Machine {
    pub number: Place,
    pub disk: SimDisk,
    /// Allows the process to end by itself, because its disk fails.
    pub may_end: bool,
    /// True from damage to its log until the member has repaired it.
    pub is_damaged: bool,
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

/// The IDs that a process reports, and the reason for which it ended.
#[derive(Default)]
struct Report {
    ids: Mutex<Option<Ids>>,
    ended: Mutex<Option<String>>,
}

/// Everything that a process needs to start.
struct Start {
    number: Place,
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
            folder: folder.to_owned(),
            ids: None,
            lives: 0,
            process: None,
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.folder.join(format!("m{}", self.number))
    }

    /// Returns the directory of the store, which is on the real disk.
    pub fn store_dir(&self) -> PathBuf {
        self.data_dir().join("member").join("store")
    }

    fn wal_dir(&self) -> PathBuf {
        self.data_dir().join("member").join("wal")
    }

    /// Returns the options that open the log while the machine is off.
    ///
    /// Errors: the member has never run.
    pub fn log_options(&self) -> Result<wal::Options> {
        let (cluster, member) = self.ids.context("the member has no IDs")?;
        Ok(wal::Options {
            disk: Arc::new(self.disk.clone()),
            vote_copy: Some(self.data_dir().join("member").join(VOTE_COPY)),
            segment_bytes: SEGMENT_BYTES,
            ..wal::Options::new(self.wal_dir(), cluster, member)
        })
    }

    /// Starts the process.
    ///
    /// Errors: no thread can be created.
    pub fn start(&mut self, world: &World, first: &[Place]) -> Result<()> {
        let member = control::next_member();
        control::enter(member)?;
        let started = self.spawn(world, first);
        control::enter(0)?;
        self.process = Some(Process {
            member,
            report: started?,
        });
        Ok(())
    }

    fn spawn(&self, world: &World, first: &[Place]) -> Result<Arc<Report>> {
        let card = Card::start()?;
        let report = Arc::new(Report::default());
        let dialer = SimDialer {
            from: self.number,
            net: Arc::clone(&world.net),
            card: Arc::clone(&card),
        };
        let start = Start {
            features: features::Settings {
                source: dialer.source_cluster(&world.settings.followed)?,
                ..features::Settings::default()
            },
            number: self.number,
            config: self.config(world, first, dialer),
            net: Arc::clone(&world.net),
            card,
            ledger: Arc::clone(&world.ledger),
            report: Arc::clone(&report),
        };
        std::thread::Builder::new()
            .name(format!("m{}.{}", self.number, self.lives))
            .spawn(move || {
                let report = Arc::clone(&start.report);
                let reason = run(start).unwrap_or_else(|error| format!("{error:#}"));
                *lock(&report.ended) = Some(reason);
            })?;
        Ok(report)
    }

    fn config(&self, world: &World, first: &[Place], dialer: SimDialer) -> Config {
        let name = |place: &Place| format!("m{place}");
        let urls = |place: &Place| vec![format!("http://m{place}:2380")];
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
            strict_reconfig_check: true,
            learners_max: limits::LEARNERS_MAX,
            join: None,
            rejoins_by_itself: false,
            force_new_cluster: false,
            force_bump_revision: 0,
            heartbeat_interval: settings.heartbeat,
            election_timeout: settings.election,
            pre_vote: true,
            snapshot_count: settings.snapshot_count,
            catchup_entries: settings.catchup_entries,
            quota_backend_bytes: 0,
            disarms_no_space: true,
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            txn_ops_max: 128,
            memory_limit: u64::MAX,
            memory_available: u64::MAX,
            auto_finalize_after: None,
            auto_compaction: AutoCompaction::Off,
            auth: Default::default(),
            audit: Default::default(),
            v2_keys_visible: false,
            watch_progress_interval: settings.progress_interval,
            watchers_per_stream_max: limits::WATCHERS_PER_STREAM_MAX,
            initial_corrupt_check: false,
            corrupt_check_interval: None,
            compact_hash_check_interval: None,
            scrub_interval: Some(SCRUB_INTERVAL),
            bootstrap_defrag_bytes: 0,
            wal_stall: Default::default(),
            wal_disk: Arc::new(self.disk.clone()),
            wal_segment_bytes: SEGMENT_BYTES,
            dialer: Arc::new(dialer),
            store: kvd_mvcc::Options {
                engine_cache_bytes: 1 << 20,
                ..kvd_mvcc::Options::default()
            },
            version: "simulated",
        }
    }

    /// Returns the member's ID, once it has one.
    pub fn id(&self) -> Option<u64> {
        let report = |process: &Process| *lock(&process.report.ids);
        let ids = self.process.as_ref().and_then(report).or(self.ids);
        ids.map(|(_, member)| member)
    }

    /// Reports whether a process was started and not killed since. It may have ended by itself.
    pub fn is_on(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the reason for which the process ended by itself.
    pub fn ended(&self) -> Option<String> {
        lock(&self.process.as_ref()?.report.ended).clone()
    }

    /// Stops all threads of the process for a while.
    ///
    /// Errors: the simulated clock is not loaded.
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
    ///
    /// Errors: as [`Machine::kill`].
    pub fn cut_power(&mut self, world: &World, seed: u64) -> Result<()> {
        self.end(&world.net, true)?;
        self.disk = self.disk.crash_image(self.disk.event_count(), seed);
        self.read_log(world)
    }

    /// Kills the process, and returns a copy of its log and store.
    ///
    /// Errors: as [`Machine::kill`].
    pub fn back_up(&mut self, world: &World) -> Result<Backup> {
        self.kill(world)?;
        let data_dir = self.folder.join(format!("m{}.backup", self.number));
        copy_dir(&self.data_dir(), &data_dir)?;
        let disk = self.disk.kill_image(self.disk.event_count());
        Ok(Backup { disk, data_dir })
    }

    /// Kills the process, and replaces its log and store. Its log contradicts the ledger from then on.
    ///
    /// Errors: as [`Machine::kill`].
    pub fn restore(&mut self, world: &World, backup: Backup) -> Result<()> {
        self.kill(world)?;
        std::fs::remove_dir_all(self.data_dir())?;
        std::fs::rename(backup.data_dir, self.data_dir())?;
        self.disk = backup.disk;
        Ok(())
    }

    fn end(&mut self, net: &Net, is_off: bool) -> Result<()> {
        let process = self.process.take().context("it does not run")?;
        control::kill(process.member)?;
        self.ids = self.ids.or(*lock(&process.report.ids));
        for ports in [0, CLIENT_PORTS, OPERATOR_PORTS] {
            net.gone(ports + self.number, is_off);
        }
        let old = self.folder.join("old");
        std::fs::rename(self.data_dir(), &old)?;
        self.lives += 1;
        // The killed process never runs again but still holds locks on its files, so they are
        // copied.
        copy_dir(&old, &self.data_dir())?;
        std::fs::remove_dir_all(&old)?;
        Ok(())
    }

    fn read_log(&self, world: &World) -> Result<()> {
        // A member without IDs has committed nothing.
        let Some(ids) = self.ids.filter(|_| !self.is_damaged) else {
            return Ok(());
        };
        let folder = self.folder.join("log");
        let mut committed = lock(&world.ledger.committed);
        let read = committed.read(&self.disk, ids, &folder);
        read.with_context(|| format!("the log of m{}", self.number))
    }
}

/// The parts that all machines share.
pub struct World {
    pub net: Arc<Net>,
    pub ledger: Arc<Ledger>,
    pub settings: Settings,
}

/// Runs a process until it ends, and returns the reason.
fn run(mut start: Start) -> Result<String> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_time()
        .build()?;
    runtime.block_on(async move {
        let metrics = Arc::new(Metrics::new(Level::Basic, "simulated"));
        if repair::is_needed(&start.config) {
            let port = start.net.listen(start.number, Arc::clone(&start.card));
            let serving = tokio::spawn(serve(port, repair::peer_routes(&start.config)?, None));
            repair::repair(&mut start.config, &metrics, &repair::Progress::default()).await?;
            serving.abort();
            start.net.gone(start.number, false);
        }
        let server = Server::start(start.config, start.features, metrics).await?;
        let member = server.member();
        *lock(&start.report.ids) = Some((member.cluster_id, member.member_id));
        let peers = peer_routes(member);
        let peer_port = start.net.listen(start.number, Arc::clone(&start.card));
        tokio::spawn(serve(peer_port, peers, Some(PEER_KEEPALIVE)));
        let operator_port = start
            .net
            .listen(OPERATOR_PORTS + start.number, Arc::clone(&start.card));
        tokio::spawn(operator::serve(
            operator_port,
            Arc::clone(server.features()),
        ));
        let mut status = server.node().status();
        let ledger = start.ledger;
        let id = member.member_id;
        tokio::spawn(async move {
            while status.changed().await.is_ok() {
                let now = status.borrow_and_update().clone();
                if now.role == Role::Leader {
                    ledger.leads(now.term, id);
                }
            }
        });
        let net = start.net;
        let card = start.card;
        let place = CLIENT_PORTS + start.number;
        let clients = ClientPort::new(server.features(), None)?;
        tokio::select! {
            () = async {
                server.ready().await;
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
            http2
                .keep_alive_interval(interval)
                .keep_alive_timeout(timeout);
        }
        tokio::spawn(async move {
            // Only the client needs to know how a connection ends.
            drop(
                builder
                    .serve_connection(TokioIo::new(socket), service)
                    .await,
            );
        });
    }
}

#[derive(Clone)]
struct SimDialer {
    from: Place,
    net: Arc<Net>,
    card: Arc<Card>,
}

impl SimDialer {
    /// Connects to one of the `ports` of the member that `url` names.
    async fn connect(self, url: String, ports: Place) -> std::io::Result<Socket> {
        let host = url.strip_prefix("http://m");
        let place: Option<Place> = host.and_then(|host| host.split(':').next()?.parse().ok());
        let port = ports + place.ok_or(std::io::ErrorKind::InvalidInput)?;
        self.net.connect((self.from, port), self.card).await
    }

    /// Returns the cluster of the members at `places`, or `None` if there are none.
    fn source_cluster(&self, places: &[Place]) -> Result<Option<SourceCluster>> {
        if places.is_empty() {
            return Ok(None);
        }
        let dialer = self.clone();
        let builder = Client::builder(places.iter().map(|place| format!("http://m{place}:2379")))
            .connector(move |to| dialer.clone().connect(to.as_str().to_owned(), CLIENT_PORTS));
        Ok(Some(SourceCluster::new(builder, None, false)?))
    }
}

impl Dialer for SimDialer {
    fn dial(&self, _: u64, mut urls: Vec<String>) -> Dialing {
        let connecting = self.clone().connect(urls.pop().unwrap_or_default(), 0);
        Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Connection>) })
    }
}
