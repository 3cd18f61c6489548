//! Weeks of a backup in simulated time.
//!
//! Each step has some writes, their upload, an audit and a cleanup. Uploads overlap, time out and are listed
//! late; members restart, compact and rotate keys. With odd seeds, objects are also lost or damaged, old keys
//! are thrown away, compactions overtake uploads, and clocks are wrong. After each step:
//!
//! - every revision that the audit calls restorable is restored and equals the model;
//! - so is the moment of each such revision, and the second before the next one, unless a wrong clock
//!   explains a refusal or a warning;
//! - the audit lists every revision whose objects are intact;
//! - the cleanup has taken nothing from the window;
//! - the window is whole since the last fault, and the newest state is repaired.
//!
//! With some seeds, the segments of the first days name no key, as those of version 0.1.0. `KVD_SEED=N`
//! replays one run, and `KVD_SEEDS=N` makes more.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use kvd_backup::{
    Audit, Auditor, Catalog, Choice, Entry, Head, History, Keyring, Kind, Pages, Plan, Replay,
    Repository, Restored, Retention, Segment, SegmentWriter, Target,
};
use kvd_base::seed::env_number;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;

use crate::cluster::{Cluster, Upload, record};
use crate::memory::Memory;

const HISTORY: &str = "2026-01-01T00-00-00Z-00000000";
const START: i64 = 1_767_225_600;
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const KEEP: i64 = 3 * DAY;
const LENGTH: i64 = 21 * DAY;

struct Run<'a> {
    runtime: &'a Runtime,
    random: StdRng,
    has_faults: bool,
    memory: Arc<Memory>,
    cluster: Cluster,
    /// The lines of the key file.
    keys: Vec<String>,
    /// The time of the last full backup, and true if the audit wants another one.
    last_full: i64,
    needs_full: bool,
    /// The last fault has touched no revision after this one.
    spoiled: i64,
    /// The log index at the last fault. Its effect may show only in the next delta.
    fault_index: u64,
    outage_until: i64,
    /// The time until which segments name no key.
    legacy_until: i64,
    /// The segments that the log has accepted, and the full backups.
    accepted: Vec<Segment>,
    /// The key of each segment that is not damaged.
    intact: HashMap<u64, Option<String>>,
    /// The plans and the moments that were restored since the last fault.
    checked: HashSet<(Vec<u64>, i64)>,
    checked_moments: HashSet<i64>,
}

impl Run<'_> {
    fn now(&self) -> i64 {
        self.memory.lock().now
    }

    fn wait(&mut self, at_most: i64) {
        self.memory.lock().now += self.random.random_range(1..=at_most);
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    fn fault(&mut self, percent: u32) -> bool {
        let happens = self.has_faults && self.chance(percent);
        if happens {
            // The repair comes in the next step, whose writes may have no chain.
            (self.spoiled, self.fault_index) = (i64::MAX, self.cluster.index());
            self.checked.clear();
            self.checked_moments.clear();
        }
        happens
    }

    fn repository(&self) -> Repository {
        Repository::new(
            self.memory.clone(),
            Keyring::parse(&self.keys.join("\n")).unwrap_or_default(),
        )
    }

    fn head(&self) -> Head {
        Head { id: self.cluster.head.id, index: self.cluster.head.index }
    }

    fn catalog(&self) -> Catalog {
        self.runtime.block_on(Catalog::read(&self.repository(), HISTORY)).unwrap()
    }

    fn write(&mut self) {
        for _ in 0..self.random.random_range(0..3) {
            self.wait(2);
            let lease = self.chance(35).then(|| self.random.random_range(0..4));
            let is_wrong = self.has_faults && self.chance(4);
            let error =
                if is_wrong { [-1800, 1800, 400 * DAY][self.random.random_range(0..3)] } else { 0 };
            self.cluster.apply(lease, self.now(), self.now() + error);
        }
    }

    fn read(&self, kind: Kind) -> Upload {
        self.cluster.read(kind, self.repository().keys().current())
    }

    fn read_delta(&self) -> Option<Upload> {
        (self.cluster.index() > self.cluster.head.index).then(|| self.read(Kind::Delta))
    }

    /// Puts an upload into the destination. The log accepts it if it follows the head and `is_noted`.
    fn land(&mut self, upload: Option<Upload>, is_noted: bool) {
        let Some(Upload { mut segment, entries }) = upload else {
            return;
        };
        self.wait(2);
        if self.now() < self.legacy_until {
            segment.id = self.random.random();
        }
        let mut writer = SegmentWriter::new(&self.repository(), HISTORY, segment, None);
        self.runtime.block_on(async {
            for entry in &entries {
                writer.add(entry).await.unwrap();
            }
            writer.finish().await.unwrap();
        });
        self.intact.insert(segment.id, self.keys.first().cloned());
        if segment.kind == Kind::Delta
            && entries.iter().any(|entry| matches!(entry, Entry::AllTables { .. }))
        {
            self.cluster.blurred.push(segment.since..=segment.revision);
        }
        let is_accepted = is_noted && segment.parent == self.cluster.head.id;
        if is_accepted {
            self.cluster.head = segment;
        }
        if is_accepted || segment.kind == Kind::Full {
            self.accepted.push(segment);
        }
        if segment.kind == Kind::Full {
            (self.last_full, self.needs_full) = (self.now(), false);
        }
    }

    fn upload(&mut self) {
        if self.cluster.head.id == 0 || self.cluster.compacted > self.cluster.head.revision {
            return self.land(Some(self.read(Kind::Full)), true);
        }
        if self.chance(10) {
            // The upload has timed out, and arrives even so.
            self.land(self.read_delta(), false);
            self.write();
        }
        let delta = self.read_delta();
        let mut rival = None;
        let mut full = None;
        if self.chance(10) {
            self.write();
            rival = self.read_delta();
        }
        if self.needs_full || self.now() - self.last_full > DAY {
            // It begins while the delta is in flight.
            self.write();
            full = Some(self.read(Kind::Full));
        }
        self.land(delta, true);
        self.land(rival, true);
        self.write();
        self.land(self.read_delta(), true);
        self.land(full, false);
    }

    fn disturb(&mut self) {
        if self.chance(5) {
            self.cluster.restarted = self.cluster.index();
        }
        if self.chance(10) {
            self.cluster.compacted = self.cluster.compacted.max(self.cluster.head.revision);
        }
        if self.fault(2) {
            self.cluster.compacted = self.cluster.last().revision;
        }
        if !self.keys.is_empty() && self.chance(2) {
            self.keys.insert(0, hex::encode(self.random.random::<[u8; 32]>()));
        }
        if self.fault(1) {
            self.keys.truncate(1);
        }
        if self.chance(2) {
            self.outage_until = self.now() + self.random.random_range(HOUR..2 * DAY);
        }
        self.memory.lock().listing_delay = if self.chance(5) { 30 } else { 0 };
    }

    /// Loses or damages an object. A verification follows, because only that can find damage.
    fn damage(&mut self) {
        let is_lost = self.fault(2);
        let is_damaged = self.fault(2);
        let mut content = self.memory.lock();
        let segments = content.objects.keys().filter(|name| name.ends_with(".last"));
        let Some(name) = segments.choose(&mut self.random).cloned() else {
            return;
        };
        if is_lost || is_damaged {
            self.intact.retain(|id, _| !name.contains(&format!("-{id:016x}.")));
        }
        if is_lost {
            content.objects.remove(&name);
        } else if is_damaged {
            let object = content.objects.get_mut(&name).unwrap();
            object.body.truncate(object.body.len() / 2);
            content.now += 60;
            content.listing_delay = 0;
            drop(content);
            let auditor = Auditor::new(&self.repository(), HISTORY);
            let catalog = self.catalog();
            let scrub = auditor.scrub(&catalog, self.head(), 0, |_| true);
            self.runtime.block_on(scrub).unwrap();
        }
    }

    fn audit(&self) -> Audit {
        let mut auditor = Auditor::new(&self.repository(), HISTORY);
        self.runtime.block_on(auditor.audit(&self.catalog(), self.head())).unwrap()
    }

    fn clean_up(&mut self) {
        // A member whose clock is far ahead must remove nothing more.
        let clock = self.now() + if self.chance(5) { 400 * DAY } else { 0 };
        let retention = Retention { keep: Some(KEEP), clock, idle_seconds: 0 };
        let mut auditor = Auditor::new(&self.repository(), HISTORY);
        let catalog = self.catalog();
        let expired = self.runtime.block_on(auditor.expired(&catalog, self.head(), retention));
        self.runtime.block_on(auditor.clean_up(&catalog, &expired.unwrap())).unwrap();
    }

    fn step(&mut self) {
        self.wait(5 * HOUR);
        let is_reachable = self.now() > self.outage_until;
        self.write();
        if is_reachable {
            self.upload();
            self.damage();
            self.check();
        }
        self.disturb();
    }

    fn check(&mut self) {
        let start = self.cluster.revision_at(self.now() - KEEP);
        let revisions = |audit: &Audit| -> Vec<i64> {
            audit.ranges.iter().flat_map(|range| range.first.max(start)..=range.last).collect()
        };
        let before = self.audit();
        self.clean_up();
        let audit = self.audit();
        assert_eq!(revisions(&before), revisions(&audit), "the cleanup has changed the window");
        self.check_restores(&audit);
        // Objects that are listed late are checked again when they are there.
        if self.catalog().segments().len() < self.segment_count() {
            self.memory.lock().now += 30;
            return self.check();
        }
        let listed = audit.ranges.iter().flat_map(|range| range.first..=range.last);
        let missing = &self.intact_revisions() - &BTreeSet::from_iter(listed);
        assert!(missing.is_empty(), "{missing:?} are not in {audit:?}");
        let catalog = self.catalog();
        let is_marked = |id: u64| catalog.marks().iter().any(|mark| mark.id == id);
        let mut ids = catalog.segments().iter().map(|stored| stored.segment.id);
        assert!(
            !ids.any(|id| is_marked(id) && self.intact.contains_key(&id)),
            "an intact segment is marked"
        );
        assert!(!audit.has_forked, "one cluster has two branches");
        if audit.needs_delta {
            self.cluster.apply_note();
            self.land(self.read_delta(), true);
        }
        assert!(!self.needs_full, "the repair was not made");
        self.needs_full = audit.problem.is_some() || audit.needs_old_key;
        if audit.problem.is_some() {
            assert_eq!(self.spoiled, i64::MAX, "no fault explains {audit:?}");
            return;
        }
        let last = audit.ranges.last().unwrap();
        let head = self.cluster.head.revision;
        if self.spoiled == i64::MAX && self.cluster.head.index > self.fault_index {
            self.spoiled = last.first;
        }
        assert!(
            last.last >= head && last.first <= start.max(self.spoiled),
            "a hole after {start}: {audit:?}"
        );
    }

    /// Returns the revisions that an intact full backup and the intact deltas after it have.
    fn intact_revisions(&self) -> BTreeSet<i64> {
        let stored = self.catalog();
        let stored: HashSet<u64> = stored.segments().iter().map(|it| it.segment.id).collect();
        let is_intact = |segment: &Segment| {
            let has_key =
                |key: &Option<String>| key.as_ref().is_none_or(|key| self.keys.contains(key));
            stored.contains(&segment.id) && self.intact.get(&segment.id).is_some_and(has_key)
        };
        let of = |kind: Kind| self.accepted.iter().filter(move |segment| segment.kind == kind);
        let mut revisions = BTreeSet::new();
        for full in of(Kind::Full).filter(|full| is_intact(full)) {
            let mut end = full;
            for delta in of(Kind::Delta).filter(|delta| delta.index > full.index) {
                // Only a delta's parent tells if it has the changes of leases right after the full backup.
                let is_first = end == full
                    && (delta.since < full.revision
                        || delta.since == full.revision && delta.parent == full.parent
                        || self.accepted.iter().any(|it| {
                            it.id == delta.parent
                                && it.index <= full.index
                                && stored.contains(&it.id)
                        }));
                if !is_intact(delta) || !is_first && delta.parent != end.id {
                    break;
                }
                end = delta;
            }
            revisions.extend(full.revision..=end.revision);
        }
        revisions
    }

    fn segment_count(&self) -> usize {
        self.memory.lock().objects.keys().filter(|name| name.ends_with(".last")).count()
    }

    fn check_restores(&mut self, audit: &Audit) {
        if audit.ranges.is_empty() {
            return;
        }
        let history =
            self.runtime.block_on(History::open(&self.repository(), Choice::default())).unwrap();
        for range in &audit.ranges {
            for revision in range.first..=range.last {
                assert_eq!(
                    self.restore(&history, Target::Revision(revision)).unwrap().revision,
                    revision
                );
            }
            let time = |revision: i64| self.cluster.at(revision)[0].time;
            let moments = (range.first..range.last)
                .flat_map(|revision| [time(revision), time(revision + 1) - 1]);
            let moments = BTreeSet::from_iter(moments.chain([time(range.last)]));
            for (at, moment) in moments.iter().enumerate() {
                // Uploads and cleanups change the ends of a range. Only a fault changes the rest.
                if self.checked_moments.insert(*moment) || at < 2 || at + 2 >= moments.len() {
                    self.check_moment(&history, *moment);
                }
            }
        }
    }

    fn check_moment(&mut self, history: &History, moment: i64) {
        let wanted = self.cluster.revision_at(moment);
        match self.restore(history, Target::Time(moment)) {
            Ok(restored) if restored.revision == wanted => {}
            // A clock that is behind cannot be told from an outage before the upload.
            Ok(restored) => assert!(
                restored.revision > wanted
                    && self.has_wrong_clock(wanted + 1, restored.revision)
                    && restored.warnings.iter().any(|text| text.contains("clock was behind")),
                "{restored:?} instead of {wanted}"
            ),
            Err(error) => {
                let (first, last) = self.uploads_around(wanted);
                // A clock that is behind can move the last write before a gap to before the moment.
                let is_before_gap = self.audit().ranges.iter().any(|range| {
                    (wanted..=last).contains(&range.last)
                        && self.has_wrong_clock(range.last, range.last)
                });
                // An earlier upload that was in flight at the moment bounds its times only by its arrival.
                let catalog = self.catalog();
                let in_flight = catalog
                    .segments()
                    .iter()
                    .filter(|stored| stored.segment.kind == Kind::Delta && stored.written > moment);
                let first = in_flight.fold(first, |first, it| first.min(it.segment.since + 1));
                let is_disagreement = error.to_string().contains("clocks disagree");
                assert!(
                    is_before_gap || is_disagreement && self.has_wrong_clock(first, last),
                    "{error} instead of {wanted}"
                );
            }
        }
    }

    /// Returns the first revision of the upload that has `revision`, and the last one of the two uploads
    /// after it.
    fn uploads_around(&self, revision: i64) -> (i64, i64) {
        let deltas = self.accepted.iter().filter(|segment| segment.kind == Kind::Delta);
        let ends = BTreeSet::from_iter(deltas.map(|delta| delta.revision));
        let before = ends.range(..revision).next_back().unwrap_or(&0);
        (before + 1, *ends.range(revision + 1..).nth(1).unwrap_or(&i64::MAX))
    }

    fn has_wrong_clock(&self, first: i64, last: i64) -> bool {
        let mut puts = (first..=last.min(self.cluster.last().revision))
            .map(|revision| &self.cluster.at(revision)[0]);
        puts.any(|put| put.claimed != put.time)
    }

    fn restore(&mut self, history: &History, target: Target) -> kvd_backup::Result<Restored<()>> {
        history.restore(
            target,
            self.runtime.handle(),
            |error| Some(error),
            |plan| {
                assert!(!plan.may_lack_edits, "{plan:?}");
                let ids = plan.segments.iter().map(|stored| stored.segment.id);
                let key = (ids.collect(), plan.revision);
                if !self.checked.contains(&key) {
                    self.compare(history, &plan)?;
                    self.checked.insert(key);
                }
                Ok(())
            },
        )
    }

    fn compare(&self, history: &History, plan: &Plan) -> kvd_backup::Result<()> {
        let mut pages = Pages::new(&history.repository, HISTORY, plan.segments.clone());
        let mut replay: Replay = Replay::new(plan);
        let mut records = Vec::new();
        while let Some(page) = self.runtime.block_on(pages.next())? {
            records.extend(page.into_iter().filter_map(|entry| replay.apply(entry)));
        }
        let first = plan.segments[0].segment.since.max(1);
        assert_eq!(records, Vec::from_iter((first..=plan.revision).map(record)), "{plan:?}");
        // The tables are those at the end of the revision, as far as it was uploaded.
        let end = &self.cluster.log[plan.segments.last().unwrap().segment.index as usize];
        let wanted = if end.revision == plan.revision {
            end
        } else {
            self.cluster.at(plan.revision).last().unwrap()
        };
        let Some(nearest) = replay.tables_revision else {
            assert_eq!(replay.tables, wanted.tables, "{plan:?}");
            return Ok(());
        };
        // After a restart they are those of the upload before it, and the restore says so.
        let is_blurred = |revisions: &RangeInclusive<i64>| {
            *revisions.start() == nearest && revisions.contains(&plan.revision)
        };
        assert!(self.cluster.blurred.iter().any(is_blurred), "no restart explains {plan:?}");
        let mut states = self.cluster.at(nearest).iter();
        assert!(states.any(|state| state.tables == replay.tables), "{plan:?}");
        Ok(())
    }
}

fn run(runtime: &Runtime, seed: u64) {
    println!("KVD_SEED={seed}");
    let mut run = Run {
        runtime,
        random: StdRng::seed_from_u64(seed),
        has_faults: seed % 2 == 1,
        memory: Arc::default(),
        cluster: Cluster::new(START),
        keys: Vec::from_iter((seed % 4 >= 2).then(|| "a".repeat(64))),
        last_full: START,
        needs_full: false,
        spoiled: 1,
        fault_index: 0,
        outage_until: 0,
        legacy_until: if seed % 8 >= 4 { START + LENGTH / 2 } else { 0 },
        accepted: Vec::new(),
        intact: HashMap::new(),
        checked: HashSet::new(),
        checked_moments: HashSet::new(),
    };
    run.memory.lock().now = START;
    run.upload();
    while run.now() < START + LENGTH {
        run.step();
    }
    let catalog = run.catalog();
    let oldest = catalog.segments().iter().map(|stored| stored.written).min();
    assert!(run.has_faults || oldest > Some(run.now() - KEEP - 7 * DAY), "nothing expires");
}

#[test]
fn every_moment_that_an_audit_calls_restorable_equals_the_model() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let count = env_number("KVD_SEEDS");
    let seeds: Vec<u64> = match env_number("KVD_SEED") {
        Some(first) => (first..first + count.unwrap_or(1)).collect(),
        // With seed 69, a write overtakes the upload of a wrong time.
        None => (0..count.unwrap_or(3)).chain([69]).collect(),
    };
    for seed in seeds {
        run(&runtime, seed);
    }
}
