//! Clusters in one process. Each member has its own runtime, log and listener, so a test can kill
//! and restart it at any moment.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::disk::{Disk, RealDisk};
use kvd_raft::{Change, Error, Events, Member, NoEvents, Node, Options, ProposeFailure, Status};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::transport::server::TcpIncoming;

use crate::net::Net;
use crate::toy::{Toy, ToyState};

pub(crate) const CLUSTER_ID: u64 = 0xc1;
/// Long enough for a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(40);
pub(crate) const ELECTION: Duration = Duration::from_millis(1000);

/// Waits until `condition` returns a value.
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "still not: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Settings that differ between tests.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) cluster_id: u64,
    pub(crate) election: Duration,
    pub(crate) pre_vote: bool,
    pub(crate) snapshot_count: u64,
    pub(crate) catchup_entries: u64,
    pub(crate) segments_max: usize,
    pub(crate) queue_max: usize,
    pub(crate) force_new_cluster: bool,
    pub(crate) was_recovered: bool,
    pub(crate) protocol_level: u32,
    pub(crate) events: Arc<dyn Events>,
    pub(crate) free_bytes: fn(&Path) -> Option<u64>,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            cluster_id: CLUSTER_ID,
            events: Arc::new(NoEvents),
            election: ELECTION,
            pre_vote: true,
            snapshot_count: 10_000,
            catchup_entries: 5_000,
            segments_max: usize::MAX,
            queue_max: 10_000,
            force_new_cluster: false,
            was_recovered: false,
            protocol_level: kvd_api::PROTOCOL_LEVEL,
            free_bytes: |_| None,
        }
    }
}

pub(crate) struct TestMember {
    pub(crate) id: MemberId,
    pub(crate) setup: Setup,
    pub(crate) state: Arc<ToyState>,
    pub(crate) failures: Arc<Mutex<Vec<(u64, ProposeFailure)>>>,
    /// The disk under the log.
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    net: Arc<Net>,
    running: Option<(Runtime, Node)>,
}

impl TestMember {
    pub(crate) fn new(id: MemberId, dir: PathBuf, net: Arc<Net>, setup: Setup) -> TestMember {
        TestMember {
            id,
            setup,
            state: Arc::default(),
            failures: Arc::default(),
            disk: Arc::new(RealDisk::default()),
            dir,
            net,
            running: None,
        }
    }

    fn options(&self) -> Options {
        let failures = self.failures.clone();
        let level = self.setup.protocol_level;
        Options {
            member_id: self.id,
            cluster_id: self.setup.cluster_id,
            wal_dir: self.dir.join("wal"),
            vote_copy: self.dir.join("vote-copy"),
            has_begun: self.dir.join("snapshots").exists(),
            known_peers: Vec::from_iter(
                (1..=3).filter(|id| *id != self.id.0).map(|id| member(id, true)),
            ),
            snapshot_dir: self.dir.join("snapshots"),
            heartbeat: HEARTBEAT,
            election: self.setup.election,
            pre_vote: self.setup.pre_vote,
            snapshot_count: self.setup.snapshot_count,
            catchup_entries: self.setup.catchup_entries,
            segment_bytes: 1 << 20,
            segments_max: self.setup.segments_max,
            batch_commands_max: 1_024,
            batch_bytes_max: 1 << 20,
            inflight_max: 16,
            queue_max: self.setup.queue_max,
            is_abandoned: Arc::new(|_, _| false),
            on_failed: Arc::new(move |ids, failure| {
                failures.lock().extend(ids.iter().map(|id| (*id, failure)));
            }),
            purgeable_index: self.state.purgeable.clone(),
            free_bytes: self.setup.free_bytes,
            space_is_tight: Arc::default(),
            space_is_short: Arc::default(),
            disk_watch: kvd_base::disk_calls::DiskWatch::new(Vec::new()),
            force_new_cluster: self.setup.force_new_cluster.then(|| member(self.id.0, true)),
            was_recovered: self.setup.was_recovered,
            origin: None,
            incarnation: Arc::new(|| None),
            protocol_level: Arc::new(move || level),
            has_started: Arc::new(|_| false),
            is_removed: {
                let state = self.state.clone();
                Arc::new(move |id| state.removed.lock().contains(&id))
            },
            stall: Default::default(),
            events: self.setup.events.clone(),
            disk: self.disk.clone(),
            dialer: self.net.dialer(self.id),
        }
    }

    pub(crate) fn start(&mut self, bootstrap: Option<Vec<Member>>) {
        assert!(self.running.is_none(), "already running");
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("a runtime");
        let options = self.options();
        let toy = Toy(self.state.clone());
        // The lock of a killed member's log is released when its last thread has ended.
        let node = eventually("the member starts", || {
            let options = options.clone();
            let toy = Toy(toy.0.clone());
            match runtime.block_on(Node::start(options, toy, bootstrap.clone())) {
                Ok(node) => Some(node),
                Err(Error::Wal(kvd_raft::wal::Error::Locked { .. })) => None,
                Err(error) => panic!("cannot start: {error}"),
            }
        });
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
        self.net.listens(self.id, listener.local_addr().expect("bound"));
        let service = node.routes();
        runtime.spawn(async move {
            let server = tonic::transport::Server::builder().add_routes(service);
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            server.serve_with_incoming(incoming).await
        });
        self.running = Some((runtime, node));
    }

    /// Ends the member as `kill -9` would. None of its tasks runs any further.
    pub(crate) fn kill(&mut self) {
        let (runtime, node) = self.running.take().expect("running");
        self.net.gone(self.id);
        runtime.shutdown_background();
        drop(node);
    }

    /// Copies the log, as a backup of the disk would.
    pub(crate) fn copy_log(&self) -> TempDir {
        let copy = tempfile::tempdir().expect("a temporary folder");
        copy_files(&self.dir.join("wal"), copy.path());
        copy
    }

    /// Replaces the disk by an older one: log and content.
    pub(crate) fn restore(&mut self, log: &TempDir) {
        let wal = self.dir.join("wal");
        let replaced = tempfile::tempdir_in(&self.dir).expect("a temporary folder").keep();
        std::fs::rename(&wal, replaced).expect("moved");
        std::fs::create_dir(&wal).expect("made");
        copy_files(log.path(), &wal);
        // A new file, because the threads of a killed member may still write to the old one.
        let vote_copy = self.dir.join("vote-copy");
        std::fs::remove_file(&vote_copy).expect("removed");
        std::fs::copy(wal.join("vote"), vote_copy).expect("copied");
        self.state = Arc::default();
    }

    pub(crate) fn shutdown(&mut self) {
        let (runtime, node) = self.running.take().expect("running");
        self.net.gone(self.id);
        runtime.block_on(node.shutdown()).expect("a clean end");
        drop(node);
        runtime.shutdown_background();
    }

    /// Number of files in the folder for received snapshots.
    pub(crate) fn received_files(&self) -> usize {
        std::fs::read_dir(self.dir.join("snapshots")).expect("made at start").count()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn node(&self) -> &Node {
        &self.running.as_ref().expect("running").1
    }

    pub(crate) fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.running.as_ref().expect("running").0.block_on(future)
    }

    pub(crate) fn status(&self) -> Status {
        self.node().current_status()
    }

    /// Changes the membership, after earlier changes are complete.
    #[track_caller]
    pub(crate) fn change(&self, change: Change) -> Result<LogIndex, Error> {
        eventually("the membership may change", || {
            let changed = self
                .node()
                .basis()
                .and_then(|basis| self.wait(self.node().change(&basis, change.clone())));
            match changed {
                Err(Error::Superseded) => None,
                other => Some(other),
            }
        })
    }

    pub(crate) fn propose(&self, id: u64, command: &[u8]) {
        let deadline = Instant::now() + DEADLINE;
        let command = Bytes::copy_from_slice(command);
        self.node().propose(id, command, deadline).expect("queued");
    }

    /// Proposes a command and waits until it is applied here.
    #[track_caller]
    pub(crate) fn write(&self, id: u64) {
        self.propose(id, format!("command {id}").as_bytes());
        eventually("the command is applied", || self.state.has(id).then_some(()));
    }
}

fn copy_files(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).expect("a folder") {
        let name = entry.expect("an entry").file_name();
        std::fs::copy(from.join(&name), to.join(&name)).expect("copied");
    }
}

pub(crate) struct Cluster {
    pub(crate) members: Vec<TestMember>,
    pub(crate) net: Arc<Net>,
    next_id: AtomicU64,
    dir: TempDir,
}

impl Cluster {
    /// Starts members 1 to `size`.
    pub(crate) fn start(size: u64, setup: Setup) -> Cluster {
        let mut cluster = Cluster::prepare(size, setup);
        cluster.begin();
        cluster
    }

    /// Starts all members as a new cluster.
    pub(crate) fn begin(&mut self) {
        let bootstrap: Vec<Member> = self.members.iter().map(|it| member(it.id.0, true)).collect();
        for member in &mut self.members {
            member.start(Some(bootstrap.clone()));
        }
    }

    /// Starts the prepared members. Only the first one knows the membership, so it wins the election.
    pub(crate) fn begin_with_first_as_leader(&mut self) {
        let founders = Vec::from_iter(self.members.iter().map(|it| member(it.id.0, true)));
        for other in &mut self.members[1..] {
            other.start(None);
        }
        self.members[0].start(Some(founders));
    }

    /// Creates members without starting them.
    pub(crate) fn prepare(size: u64, setup: Setup) -> Cluster {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let net = Arc::new(Net::default());
        let mut cluster = Cluster { members: Vec::new(), net, next_id: AtomicU64::new(1_000), dir };
        for _ in 0..size {
            cluster.prepare_member(setup.clone());
        }
        cluster
    }

    /// Adds a member without starting it. Returns its index.
    pub(crate) fn prepare_member(&mut self, setup: Setup) -> usize {
        let id = MemberId(self.members.len() as u64 + 1);
        let dir = self.dir.path().join(id.to_string());
        self.members.push(TestMember::new(id, dir, self.net.clone(), setup));
        self.members.len() - 1
    }

    pub(crate) fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &TestMember> {
        self.members.iter().filter(|member| member.is_running())
    }

    /// Waits until all running members agree on a running leader. Returns its index.
    #[track_caller]
    pub(crate) fn leader(&self) -> usize {
        self.leader_of(&(0..self.members.len()).collect::<Vec<_>>())
    }

    /// Waits until the running members among `places` agree on a leader among them.
    #[track_caller]
    pub(crate) fn leader_of(&self, places: &[usize]) -> usize {
        eventually("there is one leader", || {
            let members = places.iter().map(|place| &self.members[*place]);
            let running: Vec<_> = members.filter(|member| member.is_running()).collect();
            let leader = running.first()?.status().leader?;
            let agreed = running.iter().all(|member| member.status().leader == Some(leader));
            let place = self.members.iter().position(|member| member.id == leader)?;
            let there = agreed && places.contains(&place) && self.members[place].is_running();
            there.then_some(place)
        })
    }

    /// Returns the index of a running member that does not lead.
    pub(crate) fn follower(&self) -> usize {
        let leader = self.leader();
        let is_follower = |place: &usize| *place != leader && self.members[*place].is_running();
        (0..self.members.len()).find(is_follower).expect("a follower")
    }

    /// Waits until all running members have applied the same commands, `count` or more.
    #[track_caller]
    pub(crate) fn converge(&self, count: usize) -> Vec<u64> {
        eventually("all members have the same content", || {
            let mut running = self.running();
            let ids = running.next()?.state.ids();
            (ids.len() >= count && running.all(|member| member.state.ids() == ids)).then_some(ids)
        })
    }
}

pub(crate) fn member(id: u64, voter: bool) -> Member {
    let peer_urls = vec![format!("http://member-{id}:2380")];
    Member { id: MemberId(id), name: format!("m{id}"), peer_urls, voter }
}
