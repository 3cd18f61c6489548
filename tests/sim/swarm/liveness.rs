//! Heals only a majority of the listed voters, which must then take writes.
//!
//! The exceptions are those of "When a majority waits" in `ARCHITECTURE.md`, and no others.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::select_all;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_tests::requests::put;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use tokio::time::{sleep, timeout};

use super::actions::{FILLER, delete};
use super::harm::Harm;
use super::plan::Event;
use super::run::{FOR_GOOD, Run, TICK, place};
use crate::checks::PROGRESS;
use crate::faults::{Effect, Kind, Lasting};
use crate::logs::Tear;
use crate::member::ELECTION;
use crate::net::lock;
use crate::paths;

/// Longest time until a write succeeds. TCP alone may take 10 s to notice the end of a cut.
pub const BOUND: Duration = Duration::from_secs(30);
/// Time in which members could start, elect a leader and serve.
const SWAP: Duration = Duration::from_secs(6);

/// Reports whether an effect is a part of the configuration.
pub fn is_configured(lasting: &Lasting) -> bool {
    lasting.end > Instant::now() + FOR_GOOD
}

impl Run {
    /// Ends all faults afterwards.
    ///
    /// Errors: no write succeeds in time.
    pub async fn check_liveness(&mut self) -> Result<()> {
        self.actions.abort_all();
        let broken = self.draw_minority();
        eprintln!("all but {:?} are healed", Vec::from_iter(broken.iter().copied().map(place)));
        self.heal_all_but(&broken)?;
        let mut bound = BOUND;
        if self.plan.events.contains(&Event::Fault(Kind::SlowLogs)) && self.random.random() {
            // Slow disks delay a majority, and must not stop it.
            self.fault(Kind::SlowLogs, 0, FOR_GOOD)?;
            bound *= 3;
        }
        if self.expect_writes(&broken, bound).await? && self.interrupt_majority(&broken).await? {
            self.expect_writes(&broken, bound).await?;
        }
        eprintln!("all are healed");
        self.cluster.end_effects(|it| !is_configured(it))?;
        self.swap_majority(&broken).await
    }

    /// Kills the healed voters but one, which gets a harm of the plan. With the `broken` ones it is a
    /// majority in which no other member has the last writes. The readers notice if that serves without them.
    async fn swap_majority(&mut self, broken: &[usize]) -> Result<()> {
        let shared = self.plan.bad_machine;
        let mut healed = self.voters();
        healed.retain(|one| !broken.contains(one));
        let harms = self.plan.events.iter().filter(|it| matches!(it, Event::Harm(_)));
        let Some(harm) = harms.copied().choose(&mut self.random) else {
            return Ok(());
        };
        if broken.is_empty() || !healed.contains(&shared) {
            return Ok(());
        }
        paths::reach(paths::SWAPPED_MAJORITY);
        for one in healed.into_iter().filter(|one| *one != shared) {
            self.fault(Kind::Kill, one, SWAP)?;
        }
        self.begin(harm, shared, TICK).await?;
        self.during(sleep(SWAP)).await
    }

    /// Gives a member of the majority a short fault. Returns false if the plan has none.
    async fn interrupt_majority(&mut self, broken: &[usize]) -> Result<bool> {
        let mut events = self.plan.events.clone();
        events.retain(|it| {
            matches!(
                it,
                Event::Fault(Kind::Kill | Kind::PowerCut | Kind::Blackout | Kind::Pause)
                    | Event::Harm(Harm::TornWrite)
            )
        });
        let leader = self.cluster.leader().filter(|it| !broken.contains(it));
        match events.choose(&mut self.random).zip(leader) {
            Some((event, leader)) => self.begin(*event, leader, 2 * ELECTION).await,
            None => Ok(false),
        }
    }

    /// Returns false if the majority takes no write, and an exception applies.
    async fn expect_writes(&mut self, broken: &[usize], bound: Duration) -> Result<bool> {
        let mut healed = self.voters();
        healed.retain(|one| !broken.contains(one));
        if self.accepts_writes(&healed, bound).await? {
            if !broken.is_empty() {
                paths::reach(paths::LIVE_MAJORITY);
            }
            return Ok(true);
        }
        ensure!(
            self.waits_for_member(&healed) || self.has_hidden_leader(&healed, bound).await?,
            "a healed majority takes no write within {bound:?}"
        );
        paths::reach(paths::EXCUSED_MAJORITY);
        Ok(false)
    }

    /// Reports whether writes through any of the `machines` succeed within `bound`.
    pub async fn accepts_writes(&mut self, machines: &[usize], bound: Duration) -> Result<bool> {
        let ways = self.ways_to(machines).into_iter();
        let writes = select_all(ways.map(|way| Box::pin(keep_writing(way))));
        Ok(self.during(timeout(bound, writes)).await?.is_ok())
    }

    /// Reports whether one of the `healed` members lacks its data or its vote.
    pub fn waits_for_member(&self, healed: &[usize]) -> bool {
        healed.iter().any(|one| self.lacks_data(*one, healed) || self.lacks_vote(*one, healed))
    }

    /// Reports whether the leader accepts writes, although none of the `healed` members can dial it and it
    /// cannot dial all of them. It cannot know whether another member would serve more clients.
    async fn has_hidden_leader(&mut self, healed: &[usize], bound: Duration) -> Result<bool> {
        let Some(leader) = self.cluster.leader() else {
            return Ok(false);
        };
        Ok(healed.iter().all(|one| !self.can_dial(*one, leader))
            && healed.iter().any(|one| !self.can_dial(leader, *one))
            && self.accepts_writes(&[leader], bound).await?)
    }

    /// Reports whether a member has no vote yet in the eyes of one of the `healed` members.
    fn lacks_vote(&self, one: usize, healed: &[usize]) -> bool {
        let machines = &self.cluster.machines;
        let mut running = healed.iter().filter(|it| machines[**it].status().is_some());
        self.late_voters.contains(&one) && running.any(|it| !self.counts_vote(*it, one))
    }

    /// Reports whether a member waits for data that a fault has taken from it.
    fn lacks_data(&self, one: usize, healed: &[usize]) -> bool {
        let machines = &self.cluster.machines;
        if machines[one].needs_repair() {
            return self.has_lost_data && one == self.plan.bad_machine
                || self.has_flipped_value(one);
        }
        let whole = healed.iter().filter(|it| !self.is_in_doubt(**it));
        let newest = whole.flat_map(|it| machines[*it].last_entry()).max().flatten();
        self.is_in_doubt(one) && machines[one].tear > Tear::UpTo(newest)
    }

    /// Draws as many members as can be missed, whichever of the open changes take effect.
    fn draw_minority(&mut self) -> Vec<usize> {
        let mut sure = self.sure_voters();
        // Otherwise the oldest fail, and the majority needs the newest.
        if self.random.random_ratio(2, 3) {
            sure.shuffle(&mut self.random);
        }
        if self.random.random() {
            sure.sort_by_key(|one| Some(*one) != self.cluster.leader());
        }
        sure.truncate(sure.len().saturating_sub(1) / 2);
        if self.plan.settings.has_autopilot {
            // A learner may become a voter at any moment.
            return sure;
        }
        let voters = self.voters();
        let learners = self.members().into_iter().filter(|one| !voters.contains(one));
        sure.extend(learners.filter(|one| !lock(&self.unsure).contains_key(one)));
        sure
    }

    /// Ends the faults of the other members. Those of the `broken` ones stay, and each gets one more.
    fn heal_all_but(&mut self, broken: &[usize]) -> Result<()> {
        self.cluster.end_effects(|it| {
            let leads_to_broken = matches!(it.effect, Effect::Link(to, _) if broken.contains(&to));
            !(is_configured(it) || broken.contains(&it.machine) || leads_to_broken)
        })?;
        let end = Instant::now() + FOR_GOOD;
        for lasting in &mut self.cluster.effects {
            lasting.end = lasting.end.max(end);
        }
        let kinds = Vec::from_iter(self.plan.events.iter().filter_map(|event| match event {
            Event::Fault(kind) if !kind.hits_all() => Some(*kind),
            _ => None,
        }));
        for one in broken {
            let kind = match kinds.choose(&mut self.random) {
                Some(kind) if self.random.random_ratio(2, 3) => *kind,
                _ => Kind::PowerCut,
            };
            self.fault(kind, *one, FOR_GOOD)?;
            self.cluster.refresh_machine(*one)?;
        }
        Ok(())
    }
}

/// Returns after several writes, because a fault may spare the first.
async fn keep_writing(way: Way) {
    for _ in 0..4 {
        sleep(10 * TICK).await;
        while !matches!(timeout(PROGRESS, write(&way)).await, Ok(Ok(()))) {
            sleep(5 * TICK).await;
        }
    }
}

/// Puts a key, or deletes one if the store is full.
async fn write(way: &Way) -> Result<()> {
    let mut kv = KvClient::new(way().await?);
    match kv.put(put("progress", "")).await {
        Err(status) if status.message() == WireError::NoSpace.to_string() => {
            drop(kv.delete_range(delete(FILLER)).await?)
        }
        answer => drop(answer?),
    }
    Ok(())
}
