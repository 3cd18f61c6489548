//! Kills and power cuts on a simulated disk.
//!
//! The log goes through random changes until a random event ends its life. A power cut keeps or
//! loses un-synced blocks and names at random. Then the log is opened again, several lives in a
//! row. In some lives a sync fails, so that the page cache has data that the disk lacks.
//!
//! After each life the log must be the result of some prefix of the changes. That prefix must
//! contain every change that was acknowledged before the cut. The vote may be a later one, because it has
//! files of its own.
//!
//! A failure prints its seed. `KVD_SEED=<seed> cargo test -p kvd-wal --test wal power_cut` replays
//! it. The threads decide which changes share a frame, so a replay may need a few runs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kvd_wal::disk::{Fault, FaultPoint, SimDisk};
use kvd_wal::{Entry, LogId, Options, Result, Vote, Wal};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SEEDS: u64 = 400;
const LIVES: usize = 4;

/// The expected content of the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Model {
    entries: BTreeMap<u64, (u64, Bytes)>,
    vote: Option<(u64, u64, bool)>,
    purged: Option<LogId>,
}

impl Model {
    fn last(&self) -> Option<LogId> {
        let last = self.entries.last_key_value();
        last.map(|(index, (term, _))| LogId { term: *term, index: *index }).or(self.purged)
    }

    fn of(wal: &Wal) -> Model {
        let entries = wal.read(0..u64::MAX, usize::MAX).expect("readable entries");
        Model {
            entries: entries.into_iter().map(|e| (e.id.index, (e.id.term, e.data))).collect(),
            vote: wal.vote().map(|vote| (vote.term, vote.node, vote.committed)),
            purged: wal.bounds().0,
        }
    }
}

/// One life: the models after each change, and the events at which changes were acknowledged.
struct Life {
    disk: SimDisk,
    models: Vec<Model>,
    /// `(change, events recorded when its callback ran)`.
    acked: Arc<Mutex<Vec<(usize, usize)>>>,
    /// The first event at which the life may end.
    opened: usize,
}

impl Life {
    fn done(&self) -> Box<dyn FnOnce(std::io::Result<()>) + Send> {
        let disk = self.disk.clone();
        let acked = self.acked.clone();
        let change = self.models.len();
        Box::new(move |outcome| {
            if outcome.is_ok() {
                acked.lock().expect("the list").push((change, disk.event_count()));
            }
        })
    }

    /// Makes a random change. Errors: the log has stopped after a failed sync.
    fn change(&mut self, wal: &Wal, rng: &mut StdRng) -> Result<()> {
        let mut model = self.models.last().expect("one at least").clone();
        let last = model.last();
        let done = self.done();
        match rng.random_range(0..20) {
            0..=12 => {
                let term = last.map_or(1, |last| last.term) + u64::from(rng.random_bool(0.1));
                let first = last.map_or(0, |last| last.index + 1);
                let mut entries = Vec::new();
                for index in first..first + rng.random_range(1..5) {
                    let longest = if rng.random_bool(0.1) { 20_000 } else { 900 };
                    let data = Bytes::from(vec![rng.random::<u8>(); rng.random_range(0..longest)]);
                    model.entries.insert(index, (term, data.clone()));
                    entries.push(Entry { id: LogId { term, index }, kind: 1, data });
                }
                if rng.random() {
                    wal.append_inline(entries, done)?
                } else {
                    wal.append(entries, done)?
                }
            }
            13..=14 => {
                let term = model.vote.map_or(1, |vote| vote.0) + 1;
                let vote = Vote { term, node: rng.random_range(1..4), committed: rng.random() };
                model.vote = Some((vote.term, vote.node, vote.committed));
                wal.save_vote(vote, done)?;
            }
            15 => {
                // Never below the purged position, as in Raft.
                let floor = model.purged.map_or(0, |purged| purged.index + 1);
                let Some(last) = last.filter(|last| last.index > floor) else {
                    return Ok(());
                };
                let index = rng.random_range(floor..last.index);
                let term = model.entries[&index].0;
                model.entries.retain(|at, _| *at <= index);
                wal.truncate_after(Some(LogId { term, index }))?;
                // The next entries come from another leader.
                let id = LogId { term: last.term + 1, index: index + 1 };
                self.models.push(model.clone());
                let done = self.done();
                model.entries.insert(id.index, (id.term, Bytes::new()));
                wal.append(vec![Entry { id, kind: 0, data: Bytes::new() }], done)?;
            }
            16..=17 => {
                let first = model.entries.first_key_value().map(|(index, _)| *index);
                let Some((first, last)) = first.zip(last) else {
                    return Ok(());
                };
                let upto = if rng.random_bool(0.1) {
                    LogId { term: last.term, index: last.index + rng.random_range(0..9) }
                } else {
                    let index = rng.random_range(first..=last.index);
                    LogId { term: model.entries[&index].0, index }
                };
                model.entries.retain(|at, _| *at > upto.index);
                model.purged = Some(upto);
                wal.purge(upto)?;
            }
            _ => {
                wal.save_committed(last);
                return Ok(());
            }
        }
        self.models.push(model);
        Ok(())
    }

    /// Returns the disk after the end of this life, and the models that are allowed. A kill keeps
    /// un-synced data, which the next life's power cut may lose.
    fn end(self, kill: bool, rng: &mut StdRng) -> (SimDisk, Vec<Model>) {
        let at = rng.random_range(self.opened..=self.disk.event_count());
        let acked = self.acked.lock().expect("the list");
        let durable = acked.iter().filter(|(_, events)| *events <= at).map(|(change, _)| *change);
        // Change `n` made model `n`. Model 0 is the durable state at the beginning of the life.
        let least = durable.max().unwrap_or(0);
        let disk =
            if kill { self.disk.kill_image(at) } else { self.disk.crash_image(at, rng.random()) };
        (disk, self.models[least..].to_vec())
    }
}

fn options(disk: &SimDisk, rng: &mut StdRng) -> Options {
    let mut options = Options::new("/wal", 1, 2);
    options.disk = Arc::new(disk.clone());
    options.segment_bytes = rng.random_range(2_000..40_000);
    options.cache_bytes_max = rng.random_range(0..20_000);
    options.batch_bytes_max = rng.random_range(1..10_000);
    options
}

/// Returns true if `recovered` is one of the `models`, with the vote of that one or a later one.
fn is_possible(recovered: &Model, models: &[Model]) -> bool {
    let has_log = |it: &Model| it.entries == recovered.entries && it.purged == recovered.purged;
    let mut from_there = models.iter().skip_while(|model| !has_log(model));
    from_there.any(|model| model.vote == recovered.vote)
}

fn run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut disk = SimDisk::new();
    let mut killed = false;
    let mut possible = vec![Model::default()];
    for life in 0..=LIVES {
        let wal = Wal::open(options(&disk, &mut rng))
            .unwrap_or_else(|error| panic!("seed {seed}, life {life}: {error}"));
        let doubt = wal.doubt();
        assert!(
            doubt.is_none_or(|doubt| doubt.synced.is_none() && !doubt.has_lost_vote()),
            "seed {seed}, life {life}: a power cut is taken for damage: {doubt:?}, {:?}",
            wal.findings()
        );
        let recovered = Model::of(&wal);
        assert!(
            is_possible(&recovered, &possible),
            "seed {seed}, life {life}: the log is no prefix that has all acknowledged changes: \
             vote {:?}, purged {:?}, entries {:?}; {} candidates, from vote {:?}, purged {:?}, \
             last {:?}",
            recovered.vote,
            recovered.purged,
            recovered.entries.keys().next().zip(recovered.last()),
            possible.len(),
            possible[0].vote,
            possible[0].purged,
            possible[0].last(),
        );
        assert!(wal.committed() <= recovered.last(), "seed {seed}: committed beyond the log");
        // After a kill, the content is durable only once the log is open. After a power cut it was
        // durable before, so the next cut may also come during the start.
        let opened = if killed { disk.event_count() } else { 0 };
        let mut this =
            Life { disk: disk.clone(), models: vec![recovered], acked: Arc::default(), opened };
        if rng.random_bool(0.4) {
            disk.inject(FaultPoint::Sync, rng.random_range(0..20), Fault::Errno(5));
        }
        for _ in 0..rng.random_range(0..60) {
            if let Err(error) = this.change(&wal, &mut rng) {
                assert!(wal.fault().is_some(), "seed {seed}, life {life}: {error}");
                break;
            }
            if rng.random_bool(0.1) {
                std::thread::yield_now();
            }
        }
        drop(wal);
        killed = rng.random_bool(0.4);
        (disk, possible) = this.end(killed, &mut rng);
        if killed && rng.random_bool(0.3) {
            disk.drop_cache();
        }
    }
}

#[test]
fn nothing_acknowledged_is_lost_in_a_power_cut() {
    let start = kvd_base::seed::seed();
    for seed in start..start + SEEDS {
        run(seed);
    }
}
