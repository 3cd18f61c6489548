//! Faults of machines, disks and links. Each has effects that last for a time, so faults can overlap.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
use crate::control::StoreFault;
use crate::member::ELECTION;
use crate::net::Link;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// A member's threads stop.
    Pause,
    Kill,
    /// A machine loses its power and data that it had not synced.
    PowerCut,
    /// All machines lose their power.
    Blackout,
    /// A member can neither send nor receive.
    Isolated,
    /// A member can receive but not send.
    Mute,
    /// A member can talk only to one other.
    OneFriend,
    /// The whole network is slow and loses packets.
    SlowNetwork,
    SlowLog,
    FullLog,
    SyncFails,
    /// A member can send but not receive.
    Deaf,
    /// One direction of one link is cut.
    OneWay,
    /// No member can open a connection to this one.
    NoDials,
    /// The connections of a member are reset.
    Resets,
    /// A sync takes longer than the election timeout on all members.
    SlowLogs,
    HungLog,
    Store(StoreFault),
    /// Reads fail on all members, as on shared storage.
    AllReadsFail,
}

impl Kind {
    /// The kinds that [`Cluster::heal`] ends.
    pub const PLAIN: [Kind; 11] = [
        Kind::Pause,
        Kind::Kill,
        Kind::PowerCut,
        Kind::Blackout,
        Kind::Isolated,
        Kind::Mute,
        Kind::OneFriend,
        Kind::SlowNetwork,
        Kind::SlowLog,
        Kind::FullLog,
        Kind::SyncFails,
    ];
    /// The kinds that only the general run has.
    pub const FURTHER: [Kind; 12] = [
        Kind::Deaf,
        Kind::OneWay,
        Kind::NoDials,
        Kind::Resets,
        Kind::SlowLogs,
        Kind::HungLog,
        Kind::Store(StoreFault::ReadFailsOnce),
        Kind::Store(StoreFault::ReadsFail),
        Kind::Store(StoreFault::Slow),
        Kind::Store(StoreFault::Hung),
        Kind::Store(StoreFault::Full),
        Kind::AllReadsFail,
    ];

    pub fn hits_all(self) -> bool {
        matches!(self, Kind::Blackout | Kind::SlowNetwork | Kind::SlowLogs | Kind::AllReadsFail)
    }
}

/// The effect of a fault on one machine.
#[derive(Clone, Copy, Debug)]
pub enum Effect {
    /// The link to another machine.
    Link(usize, Link),
    Off,
    Paused,
    /// Each sync takes this long.
    SlowLog(Duration),
    HungLog,
    /// So many bytes are free.
    FullLog(u64),
    /// Syncs fail after so many.
    SyncFails(usize),
    /// The fault begins after so many calls.
    Store(StoreFault, u32),
    /// The same, in a process that repairs its store.
    InRepair(StoreFault, u32),
}

impl Effect {
    /// Reports whether the disk returns errors, at which a member may exit.
    pub fn fails_calls(self) -> bool {
        match self {
            Effect::Store(fault, _) | Effect::InRepair(fault, _) => {
                !matches!(fault, StoreFault::Slow | StoreFault::Hung)
            }
            _ => matches!(self, Effect::FullLog(_) | Effect::SyncFails(_)),
        }
    }
}

/// An effect with its place and its end.
#[derive(Clone, Copy, Debug)]
pub struct Lasting {
    pub machine: usize,
    pub effect: Effect,
    pub end: Instant,
}

impl Lasting {
    /// Begins an effect for `time`.
    pub fn begin(
        cluster: &mut Cluster,
        machine: usize,
        effect: Effect,
        time: Duration,
    ) -> Result<()> {
        let end = Instant::now() + time;
        cluster.effects.push(Lasting { machine, effect, end });
        cluster.refresh(machine, effect)
    }
}

/// A fault of the machine with the index `victim`.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    kind: Kind,
    victim: usize,
}

impl Fault {
    pub fn of(kind: Kind, victim: usize) -> Fault {
        Fault { kind, victim }
    }

    /// Draws a plain fault for one of `count` members. Every other one hits the leader.
    pub fn draw(random: &mut StdRng, count: usize, leader: Option<usize>) -> Fault {
        let any = random.random_range(0..count);
        let victim = match leader {
            Some(leader) if random.random() => leader,
            _ => any,
        };
        Fault::of(Kind::PLAIN[random.random_range(0..Kind::PLAIN.len())], victim)
    }

    /// Begins the fault. The caller ends its effects after `time`.
    pub fn begin(self, cluster: &mut Cluster, random: &mut StdRng, time: Duration) -> Result<()> {
        let Some(effect) = self.effect_on_machines(random) else {
            return self.change_links(cluster, random, time);
        };
        for one in
            (0..cluster.machines.len()).filter(|it| *it == self.victim || self.kind.hits_all())
        {
            let machine = &mut cluster.machines[one];
            machine.may_find_damage |= matches!(effect, Effect::Store(StoreFault::ReadsFail, _));
            match self.kind {
                _ if !machine.is_on() => {}
                Kind::Kill => machine.kill(&cluster.world)?,
                Kind::PowerCut | Kind::Blackout => {
                    machine.cut_power(&cluster.world, random.random())?
                }
                _ => {}
            }
            Lasting::begin(cluster, one, effect, time)?;
        }
        Ok(())
    }

    /// Returns `None` for a fault of the network.
    fn effect_on_machines(self, random: &mut StdRng) -> Option<Effect> {
        Some(match self.kind {
            Kind::Pause => Effect::Paused,
            Kind::Kill | Kind::PowerCut | Kind::Blackout => Effect::Off,
            Kind::SlowLog => Effect::SlowLog(random.random_range(ELECTION / 20..3 * ELECTION)),
            Kind::SlowLogs => Effect::SlowLog(ELECTION.mul_f64(random.random_range(1.0..1.3))),
            Kind::HungLog => Effect::HungLog,
            Kind::FullLog => Effect::FullLog(random.random_range(0..1 << 16)),
            Kind::SyncFails => Effect::SyncFails(random.random_range(0..20)),
            Kind::Store(fault) => Effect::Store(fault, random.random_range(0..10)),
            Kind::AllReadsFail => Effect::Store(StoreFault::ReadsFail, 0),
            _ => return None,
        })
    }

    fn change_links(
        self,
        cluster: &mut Cluster,
        random: &mut StdRng,
        time: Duration,
    ) -> Result<()> {
        let Fault { kind, victim } = self;
        let count = cluster.machines.len();
        let others = (0..count).filter(|it| *it != victim && cluster.machines[*it].is_on());
        let friend = rand::seq::IteratorRandom::choose(others, random).unwrap_or(victim);
        let mut link = Link::default();
        match kind {
            Kind::SlowNetwork => {
                link.latency = Duration::from_millis(random.random_range(1..200));
                link.jitter = Duration::from_millis(random.random_range(1..200));
                link.loss = random.random_range(0.0..0.05);
            }
            Kind::NoDials => link.drops_dials = true,
            _ => link.cut = Some(Instant::now()),
        }
        for (from, to) in pairs(count) {
            let is_hit = match kind {
                Kind::Isolated => [from, to].contains(&victim),
                Kind::Mute => from == victim,
                Kind::Deaf | Kind::NoDials => to == victim,
                Kind::OneWay => (from, to) == (victim, friend),
                Kind::OneFriend => [from, to].contains(&victim) && ![from, to].contains(&friend),
                _ => kind.hits_all(),
            };
            if is_hit {
                Lasting::begin(cluster, from, Effect::Link(to, link), time)?;
            }
        }
        if kind == Kind::Resets || kind == Kind::NoDials && random.random_ratio(2, 3) {
            let place = cluster.machines[victim].number;
            cluster.world.net.reset_where(|(from, to)| [from, to].contains(&place));
        }
        Ok(())
    }
}

/// Returns both directions of each link between `count` machines.
pub fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count)
        .flat_map(move |from| (0..count).filter(move |to| *to != from).map(move |to| (from, to)))
}
