//! Restores and forces a cluster, keeping its ID, while the members of earlier clusters return at random.
//!
//! Before each recovery, the old cluster gains a member that the recovered one never knows, raises its term
//! and purges its log. Its members could then win elections and send snapshots. The recovered members must
//! keep running, and have exactly the recovered keys and those that they have acknowledged since.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::cluster_client::ClusterClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberListResponse, MemberRemoveRequest,
    MoveLeaderRequest, RangeRequest, SnapshotRequest,
};
use kvd_base::ids::MemberId;
use kvd_raft::{Bug, Role};
use kvd_state::config::Join;
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use crate::checks::{AGREEMENT, PROGRESS};
use crate::clients;
use crate::cluster::{Cluster, FOLDER};
use crate::dialer::peer_url;
use crate::member::{ELECTION, Machine, Settings};
use crate::net::{Card, Net, Place};

/// Enough machines for every joiner of a run to have its own.
const MACHINES: Place = 24;
const ROUNDS: usize = 2;
/// Number of rounds in which a planted bug must be found.
const ROUNDS_MAX: usize = 4;
/// Number of random steps after a recovery.
const STEPS: usize = 12;
const TICK: Duration = Duration::from_millis(250);
const HARMED: &str = "the recovered cluster is harmed";

#[derive(Clone, Copy, Debug)]
enum Recovery {
    /// Restores a snapshot on a majority of the founders, with the old token.
    Restore,
    Force,
}

struct Run {
    random: StdRng,
    cluster: Cluster,
    ways: Vec<Way>,
    founders: Vec<Place>,
    /// The machines of the current cluster.
    members: Vec<usize>,
    /// The machines that have the data of an earlier cluster.
    old_members: BTreeSet<usize>,
    next_machine: usize,
    /// The keys under `kept/` that the current cluster must have.
    keys: BTreeSet<Bytes>,
}

/// Plays recoveries of random kinds, and returns the summary.
pub async fn play(mut random: StdRng) -> Result<String> {
    let founder_count = if random.random() { 1 } else { 3 };
    let mut run = Run::start(random, founder_count)?;
    let mut recoveries = Vec::new();
    for _ in 0..ROUNDS {
        let recovery = if run.random.random() { Recovery::Restore } else { Recovery::Force };
        run.round(recovery).await.with_context(|| format!("{recovery:?} after {recoveries:?}"))?;
        recoveries.push(recovery);
    }
    Ok(format!("{founder_count} founders, {recoveries:?}, {} keys", run.keys.len()))
}

/// Fails unless an old member harms a cluster whose members ignore their incarnation.
pub async fn play_without_incarnations(random: StdRng) -> Result<String> {
    Bug::IgnoredIncarnation.plant();
    let mut run = Run::start(random, 1)?;
    for _ in 0..ROUNDS_MAX {
        match run.round(Recovery::Restore).await {
            Err(error) if format!("{error:#}").contains(HARMED) => return Ok(format!("{error:#}")),
            other => other?,
        }
    }
    bail!("no old member has done any harm")
}

/// Repeats `attempt` until it succeeds.
async fn until<T>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + AGREEMENT;
    loop {
        match timeout(PROGRESS, attempt()).await.unwrap_or_else(|late| Err(late.into())) {
            Err(_) if Instant::now() < end => sleep(TICK).await,
            outcome => return outcome.with_context(|| format!("waiting for {what}")),
        }
    }
}

impl Run {
    fn start(mut random: StdRng, founder_count: usize) -> Result<Run> {
        let net = Net::new(random.random());
        let settings = Settings {
            snapshot_count: 10,
            catchup_entries: 2,
            strict_reconfig_check: false,
            ..Settings::default()
        };
        let cluster = Cluster::new(&net, 1..=MACHINES, settings);
        // The old and the recovered cluster reuse terms and indexes.
        cluster.world.ledger.allow_amnesia();
        let mut run = Run {
            random,
            ways: clients::ways(&net, &Card::start()?, &cluster.places()),
            founders: cluster.places()[..founder_count].to_vec(),
            cluster,
            members: (0..founder_count).collect(),
            old_members: BTreeSet::new(),
            next_machine: founder_count,
            keys: BTreeSet::new(),
        };
        (0..founder_count).try_for_each(|one| run.start_machine(one))?;
        Ok(run)
    }

    fn start_machine(&mut self, one: usize) -> Result<()> {
        self.cluster.machines[one].start(&self.cluster.world, &self.founders)
    }

    fn kill(&mut self, one: usize) -> Result<()> {
        let machine = &mut self.cluster.machines[one];
        if machine.is_on() { machine.kill(&self.cluster.world) } else { Ok(()) }
    }

    async fn round(&mut self, recovery: Recovery) -> Result<()> {
        self.remove_absent_members().await?;
        while self.members.len() < 3 {
            self.join().await?;
        }
        self.write_kept_key().await?;
        self.check_members().await?;
        let snapshot = self.save_snapshot().await?;
        let survivor = *self.members.choose(&mut self.random).context("a member")?;
        if matches!(recovery, Recovery::Force) {
            self.kill(survivor)?;
            self.members.retain(|one| *one != survivor);
        }
        self.go_astray(recovery).await?;
        (0..self.next_machine).try_for_each(|one| self.kill(one))?;
        self.old_members.extend(self.members.drain(..));

        eprintln!("{recovery:?}");
        match recovery {
            Recovery::Restore => self.restore(&snapshot).await?,
            Recovery::Force => {
                self.cluster.machines[survivor].forces_new_cluster = true;
                self.start_machine(survivor)?;
                self.cluster.machines[survivor].forces_new_cluster = false;
                self.members.push(survivor);
            }
        }
        self.write_kept_key().await?;
        if self.members.len() == 1 && self.random.random() {
            self.join().await?;
        }
        for _ in 0..STEPS {
            self.step().await?;
        }
        self.check_members().await?;
        self.old_members.clone().into_iter().try_for_each(|one| self.kill(one))
    }

    /// Does everything in the old cluster that the recovery discards.
    async fn go_astray(&mut self, recovery: Recovery) -> Result<()> {
        self.join().await?;
        if matches!(recovery, Recovery::Restore) {
            // With three voters, any two can elect a leader.
            let removed = self.members.remove(self.random.random_range(1..3));
            self.kill(removed)?;
            self.old_members.insert(removed);
            self.remove_absent_members().await?;
        }
        for successor in self.members.repeat(2) {
            until("a new leader", async || self.move_leader(successor).await).await?;
        }
        let status = |one: usize| self.cluster.machines[one].status().context("a status");
        let last_index = status(self.members[0])?.last_index;
        until("a purged log", async || {
            self.put("kept/discarded").await?;
            for &one in &self.members {
                ensure!(status(one)?.purged_index > last_index);
            }
            Ok(())
        })
        .await
    }

    async fn restore(&mut self, snapshot: &Path) -> Result<()> {
        for one in 0..=self.founders.len() / 2 {
            let machine = &mut self.cluster.machines[one];
            std::fs::remove_dir_all(machine.data_dir())?;
            *machine = Machine::new(machine.number, Path::new(FOLDER));
            machine.restore_snapshot(&self.cluster.world, &self.founders, snapshot).await?;
            self.start_machine(one)?;
            self.old_members.remove(&one);
            self.members.push(one);
        }
        // The founders of the first releases have no origin.
        for &one in &self.old_members {
            let origin = self.cluster.machines[one].data_dir().join("member/origin");
            if origin.exists() && self.random.random() {
                std::fs::remove_file(origin)?;
            }
        }
        Ok(())
    }

    /// Starts some old members, may restart a recovered member, and writes.
    async fn step(&mut self) -> Result<()> {
        for one in self.old_members.clone() {
            if !self.cluster.machines[one].is_on() && self.random.random() {
                eprintln!("the old m{} returns", self.cluster.machines[one].number);
                self.start_machine(one)?;
            }
        }
        sleep(ELECTION).await;
        self.check_running()?;
        if self.random.random_ratio(1, 3) {
            let one = *self.members.choose(&mut self.random).context("a member")?;
            self.kill(one)?;
            sleep(self.random.random_range(0..4) * ELECTION).await;
            self.start_machine(one)?;
        }
        let written = self.write_kept_key().await;
        self.check_running()?;
        written.context(HARMED)
    }

    fn check_running(&self) -> Result<()> {
        for &one in &self.members {
            let machine = &self.cluster.machines[one];
            if let Some(reason) = machine.ended() {
                bail!("{HARMED}: m{} has exited: {reason}", machine.number);
            }
        }
        Ok(())
    }

    async fn check_members(&self) -> Result<()> {
        for &one in &self.members {
            let range = RangeRequest { keys_only: true, ..requests::range("kept/", "kept0") };
            let reply = until("a list", async || {
                Ok(KvClient::new(self.ways[one]().await?).range(range.clone()).await?.into_inner())
            });
            let pairs = reply.await.context(HARMED)?.decode_kvs()?;
            let keys: BTreeSet<Bytes> = pairs.iter().map(|pair| pair.key.clone()).collect();
            ensure!(keys == self.keys, "{HARMED}: it has {keys:?}, not {:?}", self.keys);
        }
        self.check_running()
    }

    async fn put(&self, key: &str) -> Result<()> {
        KvClient::new(self.ways[self.members[0]]().await?).put(requests::put(key, "")).await?;
        Ok(())
    }

    async fn write_kept_key(&mut self) -> Result<()> {
        let key = format!("kept/{}", self.keys.len());
        until("a write", async || self.put(&key).await).await?;
        self.keys.insert(key.into());
        Ok(())
    }

    async fn save_snapshot(&self) -> Result<PathBuf> {
        let mut maintenance = MaintenanceClient::new(self.ways[self.members[0]]().await?);
        let mut chunks = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            bytes.extend_from_slice(&chunk.blob);
        }
        let path = Path::new(FOLDER).join("snapshot.db");
        std::fs::write(&path, bytes)?;
        Ok(path)
    }

    async fn move_leader(&self, successor: usize) -> Result<()> {
        let machines = &self.cluster.machines;
        let leads =
            |one: &&usize| machines[**one].status().is_some_and(|it| it.role == Role::Leader);
        let leader = *self.members.iter().find(leads).context("a leader")?;
        let target_id = machines[successor].id().context("it has started")?;
        let mut maintenance = MaintenanceClient::new(self.ways[leader]().await?);
        maintenance.move_leader(MoveLeaderRequest { target_id }).await?;
        Ok(())
    }

    async fn list_members(&self) -> Result<MemberListResponse> {
        let mut client = ClusterClient::new(self.ways[self.members[0]]().await?);
        Ok(client.member_list(MemberListRequest { linearizable: true }).await?.into_inner())
    }

    async fn remove_absent_members(&self) -> Result<()> {
        let machines = &self.cluster.machines;
        let urls: Vec<String> =
            self.members.iter().map(|one| peer_url(machines[*one].number)).collect();
        until("the removals", async || {
            for member in self.list_members().await?.members {
                if !urls.contains(&member.peer_ur_ls[0]) {
                    let mut client = ClusterClient::new(self.ways[self.members[0]]().await?);
                    client.member_remove(MemberRemoveRequest { id: member.id }).await?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Adds a member on a new machine, and waits until it votes.
    async fn join(&mut self) -> Result<()> {
        let one = self.next_machine;
        self.next_machine += 1;
        let urls = vec![peer_url(self.cluster.machines[one].number)];
        let join = until("an addition", async || {
            let list = self.list_members().await?;
            let Some(added) = list.members.iter().find(|member| member.peer_ur_ls == urls) else {
                let request = MemberAddRequest { peer_ur_ls: urls.clone(), ..Default::default() };
                let mut client = ClusterClient::new(self.ways[self.members[0]]().await?);
                client.member_add(request).await?;
                bail!("it was not listed");
            };
            let others = list.members.iter().filter(|member| member.id != added.id);
            Ok(Join {
                cluster_id: list.header.as_ref().context("a header")?.cluster_id,
                member_id: MemberId(added.id),
                peers: others.flat_map(|member| member.peer_ur_ls.clone()).collect(),
            })
        })
        .await?;
        self.cluster.machines[one].join = Some(join);
        self.start_machine(one)?;
        self.members.push(one);
        until("its vote", async || {
            let machine = &self.cluster.machines[one];
            let status = machine.status().context("a status")?;
            ensure!(status.voters.iter().any(|id| Some(id.0) == machine.id()));
            Ok(())
        })
        .await
    }
}
