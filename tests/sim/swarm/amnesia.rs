//! Empties or reverts data directories at the end of a run.
//!
//! One voter misses a write. The victims then forget it, and start beside that voter before the others
//! return. Raft promises nothing in this case, but kvd does:
//!
//! - No member [leads without an election](crate::logs::check_elections).
//! - No repair erases a store that was only outvoted.
//! - If the only victim was emptied, it exits, and the others do not serve without the write.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::MoveLeaderRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_tests::workload::Way;
use kvd_tests::{damage, requests};
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};

use super::run::{FOR_GOOD, Run, place};
use crate::faults::Kind;
use crate::member::ELECTION;
use crate::paths;

const FORGOTTEN_KEY: &str = "forgotten";

/// What has happened since the victims lost their data.
#[derive(Default)]
struct Aftermath {
    /// The machines that have served a linearizable read without [`FORGOTTEN_KEY`].
    deniers: Vec<usize>,
    /// The contents of each machine's segments at the times when it was outvoted.
    outvoted_segments: BTreeMap<usize, Vec<Vec<u8>>>,
}

impl Run {
    /// Fails at the first broken promise. The cluster is unusable afterwards.
    pub async fn check_amnesia(&mut self) -> Result<()> {
        let mut images = BTreeMap::new();
        for one in self.members() {
            images.insert(one, self.cluster.machines[one].back_up(&self.cluster.world)?);
        }
        self.await_service().await?;
        let leader = self.cluster.leader().context("a leader")?;
        let leader_id = self.cluster.machines[leader].id().context("its ID")?;
        let mut voters = self.voters();
        voters.shuffle(&mut self.random);
        if self.random.random_ratio(2, 3) {
            voters.sort_by_key(|one| *one != leader);
        }
        let (victims, others) = voters.split_at(self.random.random_range(1..voters.len()));
        let laggard = others.get(1).copied();
        if let Some(laggard) = laggard {
            self.fault(Kind::Kill, laggard, FOR_GOOD)?;
        }
        let way = self.ways[others[0]].clone();
        self.until("a write", async |run| run.during(put(&way, FORGOTTEN_KEY)).await).await?;
        self.during(sleep(ELECTION)).await?;

        // A member that joined refuses an empty directory before its server starts, which is not simulated.
        let empties =
            self.random.random_ratio(2, 3) && victims.iter().all(|one| *one < self.plan.founders);
        for (one, image) in images {
            let machine = &mut self.cluster.machines[one];
            if victims.contains(&one) && empties {
                machine.empty(&self.cluster.world)?;
            } else if victims.contains(&one) {
                machine.restore(&self.cluster.world, image)?;
            } else if machine.is_on() {
                machine.kill(&self.cluster.world)?;
            }
        }
        let places = Vec::from_iter(victims.iter().copied().map(place));
        eprintln!("{places:?} are {}", if empties { "emptied" } else { "reverted" });
        self.cluster.world.ledger.allow_amnesia();
        self.cluster.end_effects(|_| true)?;

        let mut aftermath = Aftermath::default();
        victims.iter().chain(&laggard).try_for_each(|one| self.start_member(*one))?;
        self.watch(&mut aftermath, 5, Some(leader_id)).await?;
        for one in others.iter().filter(|one| Some(**one) != laggard) {
            if self.random.random() {
                // It can then compare its data before a leader reaches it.
                self.fault(Kind::NoDials, *one, 3 * ELECTION)?;
            }
            self.start_member(*one)?;
        }
        self.watch(&mut aftermath, 8, None).await?;
        self.check_outvoted_stores(&aftermath)?;
        if empties && let [victim] = victims {
            paths::reach(paths::ONE_EMPTIED);
            // The only founder of a cluster serves alone until a peer reaches it.
            aftermath.deniers.retain(|one| one != victim || self.plan.founders > 1);
            ensure!(aftermath.deniers.is_empty(), "one emptied directory has lost a write");
            ensure!(!self.cluster.machines[*victim].is_on(), "an emptied member keeps running");
        } else if !aftermath.deniers.is_empty() {
            paths::reach(paths::LOST_WRITE);
        }
        Ok(())
    }

    /// Reads and writes through all members for so many `election_timeouts`, and asks each to hand over to
    /// the `successor`. Of the members that exit, only those that want to repair themselves start again.
    async fn watch(
        &mut self,
        aftermath: &mut Aftermath,
        election_timeouts: u32,
        successor: Option<u64>,
    ) -> Result<()> {
        let end = Instant::now() + election_timeouts * ELECTION;
        while Instant::now() < end {
            sleep(ELECTION / 4).await;
            self.cluster.end_effects(|it| it.end <= Instant::now())?;
            for one in self.voters() {
                let machine = &mut self.cluster.machines[one];
                if let Some(reason) = machine.ended() {
                    eprintln!("m{} exits: {reason}", place(one));
                    machine.kill(&self.cluster.world)?;
                    if reason.contains("kind: Minority") {
                        let segments = read_segments(&machine.store_dir())?;
                        aftermath.outvoted_segments.entry(one).or_default().extend(segments);
                        self.start_member(one)?;
                    }
                    continue;
                }
                // Any request may fail or hang here.
                let way = &self.ways[one];
                if let Ok(Ok(false)) = timeout(ELECTION / 10, has_forgotten_key(way)).await {
                    aftermath.deniers.push(one);
                    drop(timeout(ELECTION / 10, write_and_hand_over(way, successor)).await);
                }
            }
        }
        Ok(())
    }

    fn check_outvoted_stores(&self, aftermath: &Aftermath) -> Result<()> {
        for (one, segments) in &aftermath.outvoted_segments {
            let remaining = read_segments(&self.cluster.machines[*one].data_dir())?;
            let is_kept = segments.iter().all(|segment| remaining.contains(segment));
            ensure!(is_kept, "a repair has erased the sound store of m{}", place(*one));
        }
        Ok(())
    }
}

fn read_segments(dir: &Path) -> Result<Vec<Vec<u8>>> {
    let mut paths = damage::files(dir)?;
    paths.retain(|path| path.parent().is_some_and(|it| it.ends_with("segments")));
    paths.iter().map(|path| Ok(std::fs::read(path)?)).collect()
}

async fn put(way: &Way, key: &str) -> Result<()> {
    KvClient::new(way().await?).put(requests::put(key, "")).await?;
    Ok(())
}

async fn has_forgotten_key(way: &Way) -> Result<bool> {
    let reply = KvClient::new(way().await?).range(requests::get(FORGOTTEN_KEY)).await?;
    Ok(reply.into_inner().count > 0)
}

async fn write_and_hand_over(way: &Way, successor: Option<u64>) -> Result<()> {
    put(way, "later").await?;
    if let Some(target_id) = successor {
        MaintenanceClient::new(way().await?).move_leader(MoveLeaderRequest { target_id }).await?;
    }
    Ok(())
}
