//! The machines of one cluster.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use kvd_raft::disk::{Fault, FaultPoint};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::control::UNTIL_WOKEN;
use crate::faults::{Effect, Lasting};
use crate::logs::Tear;
use crate::member::{Machine, Settings, World};
use crate::net::{Link, Net, Place, lock};

/// The folder of this run. Its real name differs from run to run, and `host.c` hides it.
pub const FOLDER: &str = "/proc/self/cwd";
/// The error number of a failed read, write or sync.
const EIO: i32 = 5;

pub struct Cluster {
    pub world: World,
    pub machines: Vec<Machine>,
    /// The effects of the faults that have not ended.
    pub effects: Vec<Lasting>,
}

impl Cluster {
    /// Starts a member at each of `places`. They follow the members at `followed`, if there are any.
    pub fn start(
        net: &Arc<Net>,
        places: RangeInclusive<Place>,
        followed: Vec<Place>,
    ) -> Result<Cluster> {
        let settings = Settings { followed, ..Settings::default() };
        let mut cluster = Cluster::new(net, places, settings);
        let founders = cluster.places();
        for machine in &mut cluster.machines {
            machine.start(&cluster.world, &founders)?;
        }
        Ok(cluster)
    }

    /// Returns machines that are off.
    pub fn new(net: &Arc<Net>, places: RangeInclusive<Place>, settings: Settings) -> Cluster {
        Cluster {
            effects: Vec::new(),
            world: World { net: Arc::clone(net), ledger: Arc::default(), settings },
            machines: places.map(|place| Machine::new(place, Path::new(FOLDER))).collect(),
        }
    }

    pub fn places(&self) -> Vec<Place> {
        self.machines.iter().map(|machine| machine.number).collect()
    }

    /// Returns the index of the leader, if there is one.
    pub fn leader(&self) -> Option<usize> {
        let leader = self.world.ledger.leader()?;
        self.machines.iter().position(|it| it.id() == Some(leader.0))
    }

    /// Ends the effects that `is_over` selects. Starts no member.
    pub fn end_effects(&mut self, is_over: impl Fn(&Lasting) -> bool) -> Result<()> {
        let ended = Vec::from_iter(self.effects.extract_if(.., |it| is_over(it)));
        ended.iter().try_for_each(|it| self.refresh(it.machine, it.effect))
    }

    /// Makes the part of a machine that `effect` concerns match the effects that last.
    pub fn refresh(&mut self, one: usize, effect: Effect) -> Result<()> {
        let Effect::Link(to, _) = effect else {
            return self.refresh_machine(one);
        };
        let mut sum = Link::default();
        for lasting in self.effects.iter().filter(|it| it.machine == one) {
            if let Effect::Link(other, link) = lasting.effect
                && other == to
            {
                sum = Link {
                    latency: sum.latency.max(link.latency),
                    jitter: sum.jitter.max(link.jitter),
                    loss: sum.loss.max(link.loss),
                    cut: sum.cut.or(link.cut),
                    drops_dials: sum.drops_dials || link.drops_dials,
                };
            }
        }
        let pair = (self.machines[one].number, self.machines[to].number);
        self.world.net.set(pair, sum);
        Ok(())
    }

    /// Makes the disks and the process of a machine match the effects that last.
    pub fn refresh_machine(&mut self, one: usize) -> Result<()> {
        let machine = &mut self.machines[one];
        let disk = machine.disk.clone();
        disk.heal();
        disk.set_space_left(None);
        let mut pause = Duration::ZERO;
        let mut of_store = None;
        let mut hangs = false;
        for lasting in self.effects.iter().filter(|it| it.machine == one) {
            let left = lasting.end.saturating_duration_since(Instant::now());
            machine.may_end |= lasting.effect.fails_calls();
            if matches!(lasting.effect, Effect::FullLog(_) | Effect::SyncFails(_)) {
                machine.tear = Tear::Unknown;
            }
            match lasting.effect {
                Effect::Link(..) | Effect::Off => {}
                Effect::Paused => pause = pause.max(left),
                Effect::SlowLog(time) => disk.inject(FaultPoint::Sync, 0, Fault::Stall(time)),
                Effect::HungLog => hangs = true,
                Effect::FullLog(bytes) => disk.set_space_left(Some(bytes)),
                Effect::SyncFails(skip) => disk.inject(FaultPoint::Sync, skip, Fault::Errno(EIO)),
                Effect::InRepair(..) if !machine.needs_repair() => {}
                Effect::Store(fault, skip) | Effect::InRepair(fault, skip) => {
                    of_store = Some((fault, skip))
                }
            }
        }
        if hangs {
            disk.inject(FaultPoint::Sync, 0, Fault::Stall(UNTIL_WOKEN));
        } else {
            machine.end_hang()?;
        }
        machine.set_store_fault(of_store)?;
        machine.pause(pause)
    }

    /// Ends all faults, and starts the members that are off.
    ///
    /// Errors: a member has ended without a reason.
    pub fn heal(&mut self, random: &mut StdRng) -> Result<()> {
        let places = self.places();
        self.end_effects(|_| true)?;
        self.world.net.heal(&places);
        for machine in &mut self.machines {
            machine.disk.heal();
            if let Some(reason) = machine.ended() {
                if !machine.may_end {
                    bail!("m{} ended by itself: {reason}", machine.number);
                }
                eprintln!("m{} had ended: {reason}", machine.number);
                machine.kill(&self.world)?;
                // Data that a failed sync did not write may be lost at once, or stay in the cache
                // until the next power cut.
                if random.random() {
                    machine.disk.drop_cache();
                }
            }
            machine.may_end = false;
            if !machine.is_on() {
                machine.start(&self.world, &places)?;
            }
        }
        Ok(())
    }

    /// Kills all members and compares their logs. Returns a summary.
    ///
    /// Errors: a violation of Raft.
    pub fn check_logs(mut self) -> Result<String> {
        for machine in self.machines.iter_mut().filter(|it| it.is_on()) {
            machine.kill(&self.world)?;
        }
        let ledger = &self.world.ledger;
        let faults = lock(&ledger.faults).clone();
        ensure!(faults.is_empty(), "{faults:#?}");
        let entries = lock(&ledger.committed).len();
        Ok(format!("{} terms, {entries} entries", ledger.terms()))
    }
}
