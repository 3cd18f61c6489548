//! The course of a run, and the supervisor that starts its members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_base::ids::MemberId;
use kvd_mvcc::EngineKind;
use kvd_state::config::Join;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::actions::Action;
use super::freshness::Backlogs;
use super::plan::{Event, LONG_FAULT, Plan};
use super::restore::backup_settings;
use crate::clients::{self, Clients};
use crate::cluster::Cluster;
use crate::dialer::peer_url;
use crate::faults::{self, Effect, Fault, Kind, Lasting};
use crate::history::History;
use crate::leases::Calm;
use crate::ledger::Ledger;
use crate::member::ELECTION;
use crate::net::{Card, Link, Net, Place, lock};
use crate::paths;

/// Number of machines. Each new member gets another one.
pub const MACHINES: usize = 10;
/// The machines of the two other clusters.
pub const RESTORED: usize = MACHINES;
pub const STANDBY: usize = MACHINES + 1;
/// A time beyond the end of any run.
pub const FOR_GOOD: Duration = Duration::from_secs(3_600);
/// Time between two looks of the supervisor.
pub const TICK: Duration = Duration::from_millis(50);
/// Time after which the supervisor starts a member that has exited.
const RESTART: Duration = Duration::from_secs(1);

pub struct Run {
    pub random: StdRng,
    pub plan: Plan,
    pub cluster: Cluster,
    pub cluster_id: u64,
    pub history: Arc<History>,
    pub standby: Option<Cluster>,
    /// The way to each machine.
    pub ways: Vec<Way>,
    /// The machines that no member has had.
    pub spares: Arc<Mutex<Vec<usize>>>,
    /// The machines with a change of unknown outcome, each with true if it would then vote.
    pub unsure: Arc<Mutex<BTreeMap<usize, bool>>>,
    /// The machines whose removal was asked for.
    pub leaving: Vec<usize>,
    /// The machines that had no vote during a removal, or beside another one and a single voter.
    pub late_voters: BTreeSet<usize>,
    pub actions: JoinSet<()>,
    /// True once data of the bad machine was destroyed.
    pub has_lost_data: bool,
    pub backlogs: Backlogs,
}

/// Plays a run to its end, and returns its summary.
pub async fn play(mut random: StdRng) -> Result<String> {
    let begun = Instant::now();
    let plan = Plan::draw(&mut random);
    eprintln!("{plan:?}");
    let mut run = Run::start(plan, random)?;
    let of_clients = run.play().await.inspect_err(|_| run.print_members())?;
    Ok(format!(
        "{:.0?}, {}, {of_clients}, {}",
        begun.elapsed(),
        run.cluster.check_logs()?,
        paths::reached()
    ))
}

pub fn place(machine: usize) -> Place {
    machine as Place + 1
}

fn voters(ledger: &Ledger) -> Vec<usize> {
    Vec::from_iter(
        (0..MACHINES).filter(|one| ledger.listed(place(*one)).is_some_and(|it| !it.is_learner)),
    )
}

impl Run {
    pub fn start(plan: Plan, mut random: StdRng) -> Result<Run> {
        let net = Net::new(random.random());
        let mut cluster = Cluster::new(&net, 1..=MACHINES as Place, plan.settings.clone());
        if plan.settings.store.is_backed_up {
            cluster.world.settings.backup = Some(backup_settings()?);
        }
        if plan.settings.store.engine == EngineKind::Sled {
            // sled has one pool of threads for the process, which must not die with a member.
            let dir = cluster.machines[0].store_dir();
            kvd_mvcc::open(&dir, plan.settings.store.clone())?.0.close();
            std::fs::remove_dir_all(dir)?;
        }
        let link = Link { latency: plan.latency, ..Link::default() };
        for (from, to) in faults::pairs(MACHINES) {
            Lasting::begin(&mut cluster, from, Effect::Link(to, link), 2 * FOR_GOOD)?;
        }
        for one in 0..MACHINES {
            Lasting::begin(&mut cluster, one, Effect::SlowLog(plan.sync_time), 2 * FOR_GOOD)?;
        }
        let mut run = Run {
            ways: clients::ways(&net, &Card::start()?, &Vec::from_iter((0..=STANDBY).map(place))),
            standby: None,
            late_voters: BTreeSet::new(),
            spares: Arc::new(Mutex::new((plan.founders..MACHINES).rev().collect())),
            unsure: Arc::default(),
            actions: JoinSet::new(),
            cluster_id: 0,
            history: Arc::default(),
            leaving: Vec::new(),
            has_lost_data: false,
            backlogs: Backlogs::new(),
            random,
            plan,
            cluster,
        };
        (0..run.plan.founders).try_for_each(|one| run.start_member(one))?;
        Ok(run)
    }

    async fn play(&mut self) -> Result<String> {
        self.write_first_values().await.context("at the start")?;
        self.start_standby()?;
        if self.plan.has_learner {
            self.act(Action::AddLearner, 0);
        }
        let ways = Vec::from_iter((0..self.plan.voters.max(3)).map(|it| self.way_to_voter(it)));
        let calm = Arc::new(Calm::new(&self.plan.settings.timers));
        let load = 1 + usize::from(self.random.random_ratio(1, 4));
        let clients =
            Clients::start(&ways, &mut self.random, Arc::clone(&self.history), &calm, load);
        self.play_events().await?;
        self.check_liveness().await?;
        self.check_recovery().await?;
        if self.voters().len() > 1 && self.random.random() {
            self.check_resilience().await?;
            self.check_recovery().await?;
        }
        // Distant members are hardly ever at the same revision, which the comparison of hashes needs.
        self.cluster.end_effects(|_| true)?;
        calm.set(true);
        self.check_health().await?;
        let ways = self.ways_to(&self.voters());
        let summary = self.during(clients.check(&ways)).await??;
        self.check_restart().await?;
        if !self.plan.forces_new_cluster && self.voters().len() > 1 {
            self.check_amnesia().await?;
        }
        Ok(summary)
    }

    async fn play_events(&mut self) -> Result<()> {
        let mut events = VecDeque::from(self.plan.events.clone());
        // An event that is impossible at its turn gets further ones.
        for turn in 0..events.len() * 5 / 4 {
            let Some(event) = events.pop_front() else {
                break;
            };
            let any = *self.members().choose(&mut self.random).context("a member")?;
            let victim = match self.cluster.leader() {
                Some(leader) if self.random.random_ratio(1, 3) => leader,
                _ => any,
            };
            if let Event::Fault(kind) = event
                && self.plan.long_fault_turn.take_if(|first| turn >= *first).is_some()
            {
                self.fault(kind, victim, LONG_FAULT)?;
                // Later events may heal the fault, so they overlap only with its end.
                self.during(sleep(LONG_FAULT - 3 * ELECTION)).await?;
                paths::reach(paths::LONG_FAULT);
                continue;
            }
            let longest = if self.random.random_ratio(1, 4) { 12_000 } else { 3_000 };
            let time = Duration::from_millis(self.random.random_range(100..longest));
            if !self.begin(event, victim, time).await? {
                events.push_back(event);
            }
            self.disturb_standby(time)?;
            // A change of the voters is a weak moment, so the next event follows at once.
            let voters = self.voters();
            let end = Instant::now() + self.plan.gap.mul_f64(self.random.random::<f64>().powi(2));
            while Instant::now() < end && self.voters() == voters {
                self.during(sleep(TICK / 2)).await?;
            }
            let odds = if self.voters() == voters { 25 } else { 2 };
            let end = Instant::now() + 2 * RESTART;
            while self.plan.adds_pairs
                && self.voters().len() == voters.len() + 1
                && Instant::now() < end
            {
                self.during(sleep(TICK / 2)).await?;
            }
            if self.random.random_ratio(1, odds) {
                self.check_liveness().await?;
            }
        }
        Ok(())
    }

    /// Returns false if the event is impossible at the moment.
    pub async fn begin(&mut self, event: Event, victim: usize, time: Duration) -> Result<bool> {
        match event {
            Event::Fault(kind) => self.fault(kind, victim, time).map(|()| true),
            Event::Harm(harm) => self.harm(harm, victim, time).await,
            Event::Action(action) => Ok(self.act(action, victim)),
        }
    }

    pub fn fault(&mut self, kind: Kind, victim: usize, time: Duration) -> Result<()> {
        if kind.hits_all() {
            eprintln!("{kind:?} for {time:?}");
        } else {
            eprintln!("{kind:?} of m{} for {time:?}", place(victim));
        }
        paths::reach(&Event::Fault(kind).name());
        Fault::of(kind, victim).begin(&mut self.cluster, &mut self.random, time)
    }

    /// Returns the machines of the listed members.
    pub fn members(&self) -> Vec<usize> {
        let ledger = &self.cluster.world.ledger;
        Vec::from_iter((0..MACHINES).filter(|one| ledger.listed(place(*one)).is_some()))
    }

    /// Returns the machines of the listed voters.
    pub fn voters(&self) -> Vec<usize> {
        voters(&self.cluster.world.ledger)
    }

    /// Returns the listed voters that no open request would remove.
    pub fn sure_voters(&self) -> Vec<usize> {
        let mut voters = self.voters();
        voters.retain(|one| lock(&self.unsure).get(one) != Some(&false));
        voters
    }

    pub fn ways_to(&self, machines: &[usize]) -> Vec<Way> {
        Vec::from_iter(machines.iter().map(|one| Arc::clone(&self.ways[*one])))
    }

    /// Returns the way to the voter that has the position `number` when a connection is made.
    pub fn way_to_voter(&self, number: usize) -> Way {
        let ledger = Arc::clone(&self.cluster.world.ledger);
        let ways = self.ways.clone();
        Arc::new(move || {
            let voters = voters(&ledger);
            let connecting = ways[voters[number % voters.len()]]();
            Box::pin(async move {
                // Without this, a client that is refused would spin.
                sleep(2 * TICK).await;
                connecting.await
            })
        })
    }

    /// Supervises the members until `work` is done.
    ///
    /// Errors: a member has exited or found damage without a cause, or has violated Raft.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T> {
        let mut work = pin!(work);
        loop {
            self.supervise()?;
            let outcome = timeout(TICK, &mut work).await;
            // At once, because the caller or the supervisor may end the leader next.
            self.note_late_voters();
            if let Ok(outcome) = outcome {
                return Ok(outcome);
            }
        }
    }

    fn supervise(&mut self) -> Result<()> {
        let now = Instant::now();
        self.cluster.end_effects(|it| it.end <= now)?;
        let faults = lock(&self.cluster.world.ledger.faults).clone();
        ensure!(faults.is_empty(), "{faults:#?}");
        self.history.check_so_far()?;
        let voters = self.voters();
        let members = self.members();
        for one in 0..MACHINES {
            if let Some(reason) = self.cluster.machines[one].ended() {
                self.note_exit(one, &reason)?;
            }
            if members.contains(&one)
                && !self.cluster.machines[one].is_on()
                && !self.is_kept_off(one)
            {
                self.start_member(one)?;
            }
            self.cluster.machines[one].forget_mended_tear();
            if voters.iter().all(|it| self.counts_vote(*it, one)) {
                self.late_voters.remove(&one);
            }
        }
        let open = lock(&self.unsure).len();
        lock(&self.unsure).retain(|one, votes| voters.contains(one) != *votes);
        let has_changed = lock(&self.unsure).len() < open;
        if has_changed && members.iter().any(|one| self.is_in_doubt(*one)) {
            paths::reach(paths::DOUBT_IN_CHANGE);
        }
        let timers = &self.plan.settings.timers;
        if self.cluster.leader().is_some_and(|one| timers.election(place(one)) > ELECTION) {
            paths::reach(paths::LEADING_ARBITER);
        }
        self.check_freshness()
    }

    /// Reports whether the member of the machine `observer` runs and counts the vote of `one`.
    pub fn counts_vote(&self, observer: usize, one: usize) -> bool {
        let member = self.cluster.world.ledger.listed(place(one));
        let status = self.cluster.machines[observer].status();
        member
            .zip(status)
            .is_some_and(|(member, status)| status.voters.contains(&MemberId(member.id)))
    }

    fn note_late_voters(&mut self) {
        let Some(leader) = self.cluster.leader().filter(|it| self.counts_vote(*it, *it)) else {
            return;
        };
        let voters = self.voters();
        let pending = Vec::from_iter(voters.iter().filter(|one| !self.counts_vote(leader, **one)));
        let unsure = lock(&self.unsure);
        if pending.iter().any(|one| unsure.keys().any(|other| other != *one)) {
            paths::reach(paths::SECOND_CHANGE);
        }
        let is_removing = self.leaving.iter().any(|one| unsure.contains_key(one));
        if is_removing || pending.len() > 1 && voters.len() == pending.len() + 1 {
            self.late_voters.extend(pending);
        }
    }

    fn is_kept_off(&self, one: usize) -> bool {
        self.cluster.effects.iter().any(|it| it.machine == one && matches!(it.effect, Effect::Off))
    }

    pub fn is_in_doubt(&self, one: usize) -> bool {
        self.cluster.machines[one].status().is_some_and(|it| it.doubt.is_some())
    }

    fn note_exit(&mut self, one: usize, reason: &str) -> Result<()> {
        eprintln!("m{} exits: {reason}", place(one));
        // A member may learn of its removal before the ledger does.
        let is_leaving = self.leaving.contains(&one) && reason.to_lowercase().contains("removed");
        let is_removed = is_leaving || !self.members().contains(&one);
        let machine = &mut self.cluster.machines[one];
        let is_damage = reason.starts_with("Damaged") || reason.starts_with("the store is damaged");
        let has_cause =
            if is_damage { machine.may_find_damage } else { machine.may_end || is_removed };
        ensure!(has_cause, "m{} has exited without a cause: {reason}", place(one));
        machine.kill(&self.cluster.world)?;
        // Data that a failed sync did not write may be lost at once, or stay in the cache.
        if self.random.random() {
            machine.disk.drop_cache();
        }
        if reason.starts_with("the disk of this member is bad") {
            machine.forget_failed_repairs()?;
        }
        if is_damage && machine.needs_repair() {
            return Ok(());
        }
        Lasting::begin(&mut self.cluster, one, Effect::Off, RESTART)
    }

    pub fn start_member(&mut self, one: usize) -> Result<()> {
        let mut first = Vec::from_iter((0..self.plan.founders).map(place));
        if one >= self.plan.founders {
            let is_new = self.cluster.machines[one].join.is_none();
            first = self.members().into_iter().map(place).collect();
            let listed = self.cluster.world.ledger.listed(place(one));
            let others = first.iter().copied().filter(|it| *it != place(one));
            self.cluster.machines[one].join = listed.map(|member| Join {
                cluster_id: self.cluster_id,
                member_id: MemberId(member.id),
                peers: others.map(peer_url).collect(),
            });
            if is_new && (self.plan.adds_pairs || self.random.random()) {
                // The operator takes a while to start it.
                return Lasting::begin(&mut self.cluster, one, Effect::Off, 2 * RESTART);
            }
        }
        eprintln!("m{} starts", place(one));
        let machine = &mut self.cluster.machines[one];
        machine.may_end = false;
        machine.start(&self.cluster.world, &first)?;
        self.cluster.refresh_machine(one)
    }

    fn print_members(&self) {
        for machine in self.cluster.machines.iter().filter(|it| it.is_on()) {
            eprintln!(
                "m{} has the ID {:?} and {:?}",
                machine.number,
                machine.id(),
                machine.status()
            );
        }
    }
}
