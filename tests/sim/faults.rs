//! The faults of a run.

use std::time::{Duration, Instant};

use anyhow::Result;
use kvd_raft::disk::{Fault as DiskFault, FaultPoint};
use rand::Rng;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
use crate::net::Link;

/// A fault. Members are given by their index.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// A member's threads stop for a while.
    Pause(usize),
    /// A process is killed.
    Kill(usize),
    /// A machine loses its power and all data that it had not synced.
    PowerCut(usize),
    /// All machines lose their power.
    Blackout,
    /// A member can neither send nor receive.
    Isolated(usize),
    /// A member can receive but not send.
    Mute(usize),
    /// The first member can talk only to the second. Of five members, a third one can talk to none,
    /// so that no majority is complete without the friend.
    OneFriend(usize, usize),
    /// The whole network is slow and loses packets.
    Slow,
    /// Members are slightly farther apart than the flags allow, which is a fifth of the election
    /// timeout. One is killed, so that the others may have to elect a leader at this distance.
    Far(usize),
    /// Each write to a log, and each sync, takes long.
    DiskStalls(usize),
    /// A log's disk is full.
    DiskFull(usize),
    /// A log's disk fails to sync.
    SyncFails(usize),
}

impl Fault {
    /// Draws a fault for one of `count` members. Every other one hits the leader.
    pub fn draw(random: &mut StdRng, count: usize, leader: Option<usize>) -> Fault {
        let any = random.random_range(0..count);
        let one = leader.filter(|_| random.random()).unwrap_or(any);
        let first = leader.unwrap_or(any);
        let friend = (first + random.random_range(1..count)) % count;
        match random.random_range(0..14) {
            0 => Fault::Pause(one),
            1 => Fault::Kill(one),
            2 => Fault::PowerCut(one),
            3 => Fault::Blackout,
            4 => Fault::Isolated(one),
            5 => Fault::Mute(one),
            6 | 11 => Fault::OneFriend(first, friend),
            7 => Fault::Slow,
            8 => Fault::DiskStalls(one),
            9 => Fault::DiskFull(one),
            10 | 13 => Fault::Far(one),
            _ => Fault::SyncFails(one),
        }
    }

    /// Returns the members that can serve during the fault. A majority of them must.
    pub fn able(self, count: usize) -> Vec<usize> {
        let but = |out: &[usize]| (0..count).filter(|one| !out.contains(one)).collect();
        match self {
            Fault::Blackout => Vec::new(),
            Fault::Slow => (0..count).collect(),
            Fault::OneFriend(one, friend) => match alone(one, friend, count) {
                Some(alone) => but(&[one, alone]),
                None => but(&[one]),
            },
            Fault::Pause(one)
            | Fault::Kill(one)
            | Fault::Far(one)
            | Fault::PowerCut(one)
            | Fault::Isolated(one)
            | Fault::Mute(one)
            | Fault::DiskStalls(one)
            | Fault::DiskFull(one)
            | Fault::SyncFails(one) => but(&[one]),
        }
    }

    /// Begins the fault. The caller ends those that last.
    ///
    /// Errors: a machine cannot be switched off.
    pub fn begin(self, cluster: &mut Cluster, random: &mut StdRng, time: Duration) -> Result<()> {
        let places = cluster.places();
        let Cluster { machines, world } = cluster;
        let cut = Link {
            cut: Some(Instant::now()),
            ..Link::default()
        };
        let net = &world.net;
        match self {
            Fault::Pause(one) => machines[one].pause(time)?,
            Fault::Kill(one) => machines[one].kill(world)?,
            Fault::PowerCut(one) => machines[one].cut_power(world, random.random())?,
            Fault::Blackout => {
                for machine in machines {
                    machine.cut_power(world, random.random())?;
                }
            }
            Fault::Isolated(one) | Fault::Mute(one) => {
                let me = places[one];
                for other in places.into_iter().filter(|other| *other != me) {
                    net.set((me, other), cut);
                    if matches!(self, Fault::Isolated(_)) {
                        net.set((other, me), cut);
                    }
                }
            }
            Fault::OneFriend(one, friend) => {
                let alone = alone(one, friend, places.len()).map(|it| places[it]);
                let me = places[one];
                let friend = places[friend];
                let pairs = places
                    .iter()
                    .flat_map(|from| places.iter().map(|to| (*from, *to)));
                for (from, to) in pairs.filter(|(from, to)| from != to) {
                    let is_friends = [(me, friend), (friend, me)].contains(&(from, to));
                    let is_alone = [Some(from), Some(to)].contains(&alone);
                    if is_alone || ([from, to].contains(&me) && !is_friends) {
                        net.set((from, to), cut);
                    }
                }
            }
            Fault::Slow | Fault::Far(_) => {
                if let Fault::Far(one) = self {
                    machines[one].kill(world)?;
                }
                let link = match self {
                    Fault::Far(_) => Link {
                        latency: world.settings.election / 9,
                        ..Link::default()
                    },
                    _ => Link {
                        latency: Duration::from_millis(random.random_range(1..200)),
                        jitter: Duration::from_millis(random.random_range(1..200)),
                        loss: random.random_range(0.0..0.05),
                        cut: None,
                    },
                };
                for from in &places {
                    for to in places.iter().filter(|to| *to != from) {
                        net.set((*from, *to), link);
                    }
                }
            }
            Fault::DiskStalls(one) => {
                let stall = DiskFault::Stall(Duration::from_millis(random.random_range(50..3_000)));
                machines[one].disk.inject(FaultPoint::Sync, 0, stall);
            }
            Fault::DiskFull(one) => {
                machines[one].may_end = true;
                let left = random.random_range(0..1 << 16);
                machines[one].disk.set_space_left(Some(left));
            }
            Fault::SyncFails(one) => {
                machines[one].may_end = true;
                let skip = random.random_range(0..20);
                machines[one]
                    .disk
                    .inject(FaultPoint::Sync, skip, DiskFault::Errno(5));
            }
        }
        Ok(())
    }
}

/// Returns the member that [`Fault::OneFriend`] cuts off from all, if there is one.
fn alone(one: usize, friend: usize, count: usize) -> Option<usize> {
    (0..count).find(|it| count > 3 && ![one, friend].contains(it))
}
