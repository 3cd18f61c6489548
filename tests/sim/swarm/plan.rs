//! The configuration and the events of a seed. They do not depend on the code of the members.

use std::time::Duration;

use kvd_mvcc::EngineKind;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::actions::Action;
use super::harm::Harm;
use super::run::{MACHINES, place};
use crate::faults::Kind;
use crate::member::{ELECTION, Settings};
use crate::timers::Timers;

/// The seeds of CI. Add each seed that has found a fault. A further draw belongs after the others, so that
/// these keep their events.
pub const SEEDS: &[u64] = &[
    43, 73, 107, 154, 229, 231, 304, 508, 1001, 1002, 1003, 1004, 1012, 2018, 3005, 10003, 10005,
    10121, 10127, 10234, 10259, 10401, 30233, 41105,
];
/// The seeds that CI runs twice: short ones that have both engines and a backup.
pub const REPLAYED_SEEDS: &[u64] = &[43, 107, 10259];
/// Number of events in a run.
const EVENTS: usize = 24;
/// Longer than the limits for a hung disk, a lagging follower and the log after a snapshot.
pub const LONG_FAULT: Duration = Duration::from_secs(35);
/// The quota of a run that fills its store.
pub const SMALL_QUOTA: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Event {
    Fault(Kind),
    Harm(Harm),
    Action(Action),
}

impl Event {
    fn all() -> impl Iterator<Item = Event> {
        let faults = Kind::PLAIN.into_iter().chain(Kind::FURTHER);
        faults
            .map(Event::Fault)
            .chain(Harm::ALL.map(Event::Harm))
            .chain(Action::ALL.map(Event::Action))
    }

    pub fn delays_syncs(self) -> bool {
        matches!(
            self,
            Event::Fault(Kind::Pause | Kind::SlowLog | Kind::SlowLogs | Kind::HungLog)
                | Event::Harm(Harm::TornWrite)
        )
    }

    pub fn name(self) -> String {
        match self {
            Event::Fault(kind) => format!("{kind:?}"),
            Event::Harm(harm) => format!("{harm:?}"),
            Event::Action(action) => format!("{action:?}"),
        }
    }
}

/// Returns the names of all kinds of events.
pub fn event_names() -> Vec<String> {
    Event::all().chain([Event::Action(Action::Revoke)]).map(Event::name).collect()
}

#[derive(Debug)]
pub struct Plan {
    /// The voters at the first event. Those that are not `founders` have joined, so the flags are outdated.
    pub voters: usize,
    pub founders: usize,
    /// True if the operator adds two voters in a row.
    pub adds_pairs: bool,
    pub has_auth: bool,
    pub has_standby: bool,
    pub has_learner: bool,
    pub settings: Settings,
    /// The latency of healthy links.
    pub latency: Duration,
    /// The time of a sync of a healthy log.
    pub sync_time: Duration,
    /// Bytes of further values, which make transfers long.
    pub ballast: usize,
    /// Longest time between two events.
    pub gap: Duration,
    /// The one machine that may lose data. The loss of several copies needs an operator.
    pub bad_machine: usize,
    /// True if the last restart makes a new cluster of one member.
    pub forces_new_cluster: bool,
    pub events: Vec<Event>,
    /// The turn from which the next fault lasts for [`LONG_FAULT`], if the run has such a fault.
    pub long_fault_turn: Option<usize>,
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

impl Plan {
    pub fn draw(random: &mut StdRng) -> Plan {
        let voters = pick(random, &[1, 2, 3, 3, 3, 3, 4, 5]);
        let share = pick(random, &[0.1, 0.2, 0.3]);
        let kinds = Vec::from_iter(Event::all().filter(|event| match event {
            Event::Harm(harm) if voters < harm.voters_min() => false,
            Event::Action(Action::Fill) => random.random_bool(share / 2.0),
            Event::Action(_) => random.random_bool(share + 0.15),
            _ => random.random_bool(share),
        }));
        let mut events = kinds.clone();
        events.extend((kinds.len()..EVENTS).filter_map(|_| kinds.choose(random)));
        events.shuffle(random);
        let fills = kinds.contains(&Event::Action(Action::Fill));
        let mut plan = Plan {
            voters,
            founders: voters,
            adds_pairs: false,
            has_auth: false,
            has_standby: false,
            has_learner: random.random_ratio(1, 5),
            settings: Settings {
                quota_bytes: if fills { SMALL_QUOTA as i64 } else { 0 },
                ..draw_settings(random)
            },
            // The last is slightly more than the flags allow.
            latency: ELECTION / pick(random, &[5_000, 1_000, 200, 50, 9]),
            sync_time: Duration::from_millis(pick(random, &[0, 1, 5, 30])),
            ballast: if fills { 0 } else { pick(random, &[0, 0, 0, 1 << 18, 3 << 20]) },
            gap: Duration::from_secs(pick(random, &[1, 3, 4])),
            bad_machine: random.random_range(0..voters),
            forces_new_cluster: random.random_ratio(1, 5),
            events,
            long_fault_turn: None,
        };
        // The check refuses most changes during faults.
        plan.settings.strict_reconfig_check = random.random_ratio(1, 3);
        plan.draw_features(random);
        plan
    }

    fn draw_features(&mut self, random: &mut StdRng) {
        if random.random_ratio(1, 3) {
            self.founders = random.random_range(1..=self.voters.min(3));
            self.bad_machine %= self.founders;
        }
        self.adds_pairs = random.random();
        self.has_standby = random.random_ratio(1, 6);
        self.settings.has_autopilot = random.random_ratio(1, 5);
        self.has_learner |= self.settings.has_autopilot;
        self.has_auth = random.random_ratio(1, 3);
        for _ in 0..3 * usize::from(self.has_auth) {
            let position = random.random_range(0..=self.events.len());
            self.events.insert(position, Event::Action(Action::Revoke));
        }
        self.settings.threads = pick(random, &[1, 1, 1, 2]);
        self.settings.timers = self.draw_timers(random);
        self.long_fault_turn =
            random.random_ratio(1, 5).then(|| random.random_range(0..EVENTS / 2));
    }

    fn draw_timers(&self, random: &mut StdRng) -> Timers {
        let drift_max = pick(random, &[0, 500, 10_000, 100_000]);
        let drifts =
            (0..MACHINES).map(|one| (place(one), random.random_range(-drift_max..=drift_max)));
        let drifts = drifts.collect();
        let arbiter =
            (place(random.random_range(0..self.voters)), ELECTION * pick(random, &[2, 5, 5]));
        Timers {
            drifts,
            arbiter: (self.voters >= 3 && random.random_ratio(1, 3)).then_some(arbiter),
            // The last is the longest that the flags allow.
            heartbeat: ELECTION / pick(random, &[10, 10, 5]),
        }
    }
}

fn draw_settings(random: &mut StdRng) -> Settings {
    let usual = Settings::default();
    Settings {
        snapshot_count: pick(random, &[5, 30, 10_000]),
        catchup_entries: pick(random, &[1, 20]),
        wal_segment_bytes: pick(random, &[1 << 16, 1 << 18]),
        corrupt_check_interval: pick(random, &[None, Some(Duration::from_secs(3))]),
        store: kvd_mvcc::Options {
            engine: pick(random, &[EngineKind::Redb, EngineKind::Redb, EngineKind::Sled]),
            cache_bytes: pick(random, &[0, 1 << 12, 1 << 24]),
            segment_bytes_min: pick(random, &[1 << 10, 1 << 14, 1 << 22]),
            flush_bytes: pick(random, &[1 << 10, 1 << 22]),
            compaction_batch_limit: pick(random, &[3, 1_000]),
            is_backed_up: random.random_ratio(1, 3),
            ..usual.store
        },
        ..usual
    }
}

#[test]
fn the_fixed_seeds_have_every_size_engine_and_feature() {
    let draw = |seed: &u64| Plan::draw(&mut StdRng::seed_from_u64(*seed));
    let plans = Vec::from_iter(SEEDS.iter().map(draw));
    let replayed = Vec::from_iter(REPLAYED_SEEDS.iter().map(draw));
    for voters in 1..=5 {
        assert!(plans.iter().any(|it| it.voters == voters), "{voters}");
    }
    for engine in [EngineKind::Redb, EngineKind::Sled] {
        assert!(replayed.iter().any(|it| it.settings.store.engine == engine), "{engine}");
    }
    assert!(replayed.iter().any(|it| it.settings.store.is_backed_up));
    assert!(REPLAYED_SEEDS.iter().all(|seed| SEEDS.contains(seed)));
    assert!(plans.iter().any(|it| it.has_learner));
    assert!(plans.iter().any(|it| it.founders < it.voters));
    assert!(plans.iter().any(|it| it.has_auth));
    assert!(plans.iter().any(|it| it.has_standby));
    assert!(plans.iter().any(|it| it.settings.has_autopilot));
    assert!(plans.iter().any(|it| it.forces_new_cluster));
    assert!(plans.iter().any(|it| it.long_fault_turn.is_some()));
    let timers = Vec::from_iter(plans.iter().map(|it| &it.settings.timers));
    assert!(timers.iter().any(|it| it.arbiter.is_some()));
    assert!(timers.iter().any(|it| it.heartbeat > Timers::default().heartbeat));
    assert!(timers.iter().any(|it| it.drifts.values().any(|ppm| *ppm > 50_000)));
}
