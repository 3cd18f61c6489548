//! Histories that are long enough to be folded. Whatever is wrong with them, and in whatever order they are
//! listed, the results must equal those of a catalog that holds every segment.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use kvd_backup::{
    Auditor, Catalog, Choice, DamageMark, Entry, Head, History, Keyring, Kind, Pages, Planner,
    Repository, Restored, Retention, Segment, SegmentWriter, Target,
};
use kvd_base::clock::unix_seconds;
use kvd_base::seed::env_number;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;

use crate::memory::{Memory, Order};

const HISTORY: &str = "2026-01-01T00-00-00Z-00000000";
const START: i64 = 1_767_225_600;
const DELTAS: i64 = 15_000;
const DELTAS_PER_CHAIN: i64 = 1500;
const RETENTION: Retention =
    Retention { keep: Some(5 * DELTAS), clock: START + 10 * DELTAS, idle_seconds: 0 };

/// A history with one delta every ten seconds.
struct LongHistory {
    runtime: Runtime,
    memory: Arc<Memory>,
    repository: Repository,
    random: StdRng,
    /// The deltas that the log has recorded.
    deltas: Vec<Segment>,
    /// The segments at which something is wrong.
    faults: Vec<Segment>,
}

impl LongHistory {
    /// Writes a history with about `fault_count` faults.
    fn write(seed: u64, fault_count: u32) -> LongHistory {
        LongHistory::write_with_pause(seed, fault_count, 0..0)
    }

    /// Like [`LongHistory::write`], but the deltas with the numbers in `pause` add no revisions.
    fn write_with_pause(seed: u64, fault_count: u32, pause: Range<i64>) -> LongHistory {
        let memory = Arc::<Memory>::default();
        memory.lock().now = START;
        let mut history = LongHistory {
            runtime: tokio::runtime::Builder::new_current_thread().build().unwrap(),
            repository: Repository::new(memory.clone(), Keyring::default()),
            memory,
            random: StdRng::seed_from_u64(seed),
            deltas: Vec::new(),
            faults: Vec::new(),
        };
        let kind = Kind::Full;
        let first =
            Segment { kind, index: 1, revision: 1, since: 1, seconds: START, parent: 0, id: 0 };
        let mut head = history.upload(first);
        for number in 1..=DELTAS {
            let now = START + 10 * number;
            history.memory.lock().now = now;
            let new_revisions = history.random.random_range(0..3);
            let mut delta = Segment {
                kind: Kind::Delta,
                index: head.index + 10,
                revision: head.revision + if pause.contains(&number) { 0 } else { new_revisions },
                since: head.revision,
                seconds: now - history.random.random_range(0..15),
                parent: head.id,
                id: 0,
            };
            if number % DELTAS_PER_CHAIN == 0 {
                history.upload(Segment { kind, index: head.index + 5, parent: head.id, ..head });
            }
            if history.random.random_ratio(fault_count, DELTAS as u32) {
                delta = history.upload_with_fault(delta);
            } else {
                delta = history.upload(delta);
            }
            history.deltas.push(delta);
            head = delta;
        }
        history
    }

    fn upload(&mut self, segment: Segment) -> Segment {
        let segment = segment.with_new_id(self.repository.keys().current());
        let mut writer = SegmentWriter::new(&self.repository, HISTORY, segment, None);
        self.runtime.block_on(async {
            for revision in segment.since + 1..=segment.revision {
                let seconds = segment.seconds - (segment.revision - revision);
                writer.add(&Entry::Time { revision, seconds }).await.unwrap();
            }
            writer.finish().await.unwrap();
        });
        segment
    }

    fn upload_with_fault(&mut self, mut delta: Segment) -> Segment {
        let fault = self.random.random_range(0..9);
        let now = self.memory.lock().now;
        match fault {
            0 => _ = self.upload(Segment { index: delta.index + 1, ..delta }),
            1 => delta.seconds += 8 * 3600,
            2 => delta.seconds -= 1800,
            3 => self.memory.lock().now -= 1800,
            _ => {}
        }
        let delta = self.upload(delta);
        self.memory.lock().now = now;
        let name = format!("{HISTORY}/{delta}.000000.last");
        match fault {
            4 => drop(self.memory.lock().objects.remove(&name)),
            5 => self.memory.lock().objects.get_mut(&name).unwrap().body.clear(),
            6 => self.memory.lock().objects.get_mut(&name).unwrap().body.truncate(15),
            7 => {
                let mark = self.repository.mark(HISTORY, DamageMark::of(&delta));
                self.runtime.block_on(mark).unwrap();
            }
            8 => _ = self.upload(Segment { kind: Kind::Full, index: delta.index + 3, ..delta }),
            _ => {}
        }
        self.faults.push(delta);
        delta
    }

    /// Adds two deltas of a clone that begins after the delta `fork`. Returns the last one.
    fn add_clone(&mut self, fork: usize, distance: u64) -> Segment {
        let mut end = self.deltas[fork];
        for index in [end.index + distance, end.index + distance + 1] {
            let since = end.revision;
            end = self.upload(Segment { index, revision: since + 1, since, parent: end.id, ..end });
        }
        end
    }

    fn head(&self) -> Head {
        self.deltas.last().map(|last| Head { id: last.id, index: last.index }).unwrap()
    }

    fn folded(&self, chosen_id: u64) -> kvd_backup::Result<Catalog> {
        self.runtime.block_on(Catalog::read_for(&self.repository, HISTORY, Some(chosen_id)))
    }

    fn unfolded(&self) -> Catalog {
        Catalog::of(HISTORY, self.memory.listing(HISTORY))
    }

    fn clean_up(&self, catalog: &Catalog) -> kvd_backup::Result<usize> {
        let mut auditor = Auditor::new(&self.repository, HISTORY);
        self.runtime.block_on(async {
            let expired = auditor.expired(catalog, self.head(), RETENTION).await?;
            auditor.clean_up(catalog, &expired).await
        })
    }

    fn names(&self) -> BTreeSet<String> {
        self.memory.lock().objects.keys().cloned().collect()
    }

    /// Returns the result of `action` and the names that it leaves, and then undoes its changes.
    fn try_out<T>(&self, action: impl FnOnce() -> T) -> (T, BTreeSet<String>) {
        let objects = self.memory.lock().objects.clone();
        let outcome = (action(), self.names());
        self.memory.lock().objects = objects;
        outcome
    }

    fn describe_restore(&self, history: &History, target: Target) -> String {
        let read = |plan: kvd_backup::Plan| {
            Ok(Vec::from_iter(plan.segments.iter().map(|stored| stored.segment.id)))
        };
        format!("{:?}", history.restore(target, self.runtime.handle(), |error| Some(error), read))
    }

    /// Reads the segments for `target` with `keys`. Also returns how many pages that lists after the opening.
    fn restore(&self, target: Target, keys: Keyring) -> (kvd_backup::Result<Restored<()>>, usize) {
        let repository = self.repository.with_keys(keys);
        let history = self.runtime.block_on(History::open(&repository, Choice::default())).unwrap();
        self.memory.lock().listed_pages = 0;
        let read = |plan: kvd_backup::Plan| {
            self.runtime.block_on(Pages::new(&repository, HISTORY, plan.segments).check())
        };
        let outcome = history.restore(target, self.runtime.handle(), |error| Some(error), read);
        (outcome, self.memory.lock().listed_pages)
    }

    /// Compares the audit and some restores of the lineage that ends with `end`.
    fn compare_restores(&mut self, end: Segment) {
        let head = Head { id: end.id, index: end.index };
        let catalogs = [self.folded(end.id).unwrap(), self.unfolded()];
        assert_eq!(catalogs[0].segment_count(), catalogs[1].segments().len());
        assert!(catalogs[0].segments().len() < DELTAS as usize * 4 / 5, "too little is folded");
        let [folded_audit, audit] = catalogs.each_ref().map(|catalog| {
            self.runtime.block_on(Auditor::new(&self.repository, HISTORY).audit(catalog, head))
        });
        assert_eq!(folded_audit, audit);
        let histories = catalogs.each_ref().map(|catalog| History {
            repository: self.repository.clone(),
            name: HISTORY.to_owned(),
            planner: Planner::new(catalog, Some(end.id)),
        });
        let mut points: Vec<_> = self.deltas.sample(&mut self.random, 3).copied().collect();
        points.extend(self.faults.sample(&mut self.random, 3));
        for point in points {
            let seconds = point.seconds + self.random.random_range(-20..20);
            for target in [Target::Revision(point.revision), Target::Time(seconds)] {
                let [folded, expected] =
                    histories.each_ref().map(|it| self.describe_restore(it, target));
                assert!(folded == expected, "{target:?}: {folded:.300} instead of {expected:.300}");
            }
            let [folded, expected] = histories.clone().map(|history| {
                let history = self.runtime.block_on(history.up_to(point.index));
                history.map(|history| self.describe_restore(&history, Target::Newest))
            });
            assert!(folded == expected, "up to {point}");
        }
    }

    fn compare_scrub_and_cleanup(&self) {
        let catalogs = [self.folded(self.head().id).unwrap(), self.unfolded()];
        let [folded, expected] = catalogs.each_ref().map(|catalog| {
            let auditor = Auditor::new(&self.repository, HISTORY);
            let scrub = auditor.scrub(catalog, self.head(), 0, |_| true);
            self.try_out(|| self.runtime.block_on(scrub).map(BTreeSet::from_iter))
        });
        assert!(folded == expected, "{:?} instead of {:?}", folded.0, expected.0);
        let [folded, expected] = catalogs.each_ref().map(|it| self.try_out(|| self.clean_up(it)));
        assert!(folded == expected, "{:?} instead of {:?}", folded.0, expected.0);
    }
}

#[test]
fn folding_changes_no_audit_restore_scrub_or_cleanup() {
    let first_seed = env_number("KVD_SEED").unwrap_or(0);
    for seed in first_seed..first_seed + env_number("KVD_SEEDS").unwrap_or(4) {
        println!("KVD_SEED={seed}");
        let mut history = LongHistory::write(seed, 20);
        let orders = [Order::Name, Order::Time, Order::Reversed, Order::Shuffled];
        history.memory.lock().order = orders[seed as usize % orders.len()];
        history.compare_restores(history.deltas[DELTAS as usize - 1]);
        history.compare_scrub_and_cleanup();
    }
}

#[test]
fn a_clone_and_an_old_head_are_found_inside_a_run() {
    let mut history = LongHistory::write(0, 0);
    history.compare_restores(history.deltas[700]);
    for (fork, distance) in [(2000, 12), (800, 130_000)] {
        let end = history.add_clone(fork, distance);
        history.compare_restores(end);
    }
    history.compare_scrub_and_cleanup();
    let opened = history.runtime.block_on(History::open(&history.repository, Choice::default()));
    assert_eq!(opened.unwrap_err().to_string().matches("--branch").count(), 3);
}

#[test]
fn nothing_is_deleted_if_any_page_of_the_listing_fails() {
    let history = LongHistory::write(0, 0);
    let all_names = history.names();
    let (_, needed_names) = history.try_out(|| history.clean_up(&history.unfolded()));
    assert!(needed_names.len() < all_names.len() * 2 / 3);
    // Without an order, there are several listings, so only some of their pages take a turn.
    for (order, step) in [(Order::Name, 1), (Order::Shuffled, 7)] {
        history.memory.lock().order = order;
        for failing_page in (1..).step_by(step) {
            history.memory.lock().listed_pages = 0;
            history.memory.lock().failing_page = Some(failing_page);
            let read_and_clean_up = || history.clean_up(&history.folded(history.head().id)?);
            let (outcome, names) = history.try_out(read_and_clean_up);
            if history.memory.lock().listed_pages < failing_page {
                assert!(failing_page > 20 && outcome.is_ok() && names == needed_names);
                break;
            }
            assert!(outcome.is_err() && names == all_names, "{order:?}, page {failing_page}");
        }
    }
}

#[test]
fn a_delta_that_is_lost_after_the_listing_is_a_gap() {
    let long = LongHistory::write(0, 0);
    let opening = History::open(&long.repository, Choice::default());
    let history = long.runtime.block_on(opening).unwrap();
    let count_entries = || {
        long.runtime.block_on(async {
            let mut pages = Pages::new(&long.repository, HISTORY, history.planner.all_records());
            let mut count = 0;
            while let Some(page) = pages.next().await? {
                count += page.len() as i64;
            }
            Ok::<_, kvd_backup::Error>(count)
        })
    };
    assert_eq!(count_entries(), Ok(long.deltas[DELTAS as usize - 1].revision - 1));
    long.memory.lock().objects.remove(&format!("{HISTORY}/{}.000000.last", long.deltas[500]));
    assert!(count_entries().unwrap_err().to_string().contains("is missing"));
    let outcome = long.describe_restore(&history, Target::Revision(long.deltas[1200].revision));
    assert!(outcome.contains("missing in the backup"), "{outcome:.300}");
}

#[test]
fn a_deleted_history_leaves_nothing() {
    let history = LongHistory::write(0, 20);
    let catalog = history.folded(history.head().id).unwrap();
    let count = history.names().len();
    let deletion = history.repository.delete_history(HISTORY, &catalog);
    assert_eq!(history.runtime.block_on(deletion), Ok(count));
    assert!(history.names().is_empty());
}

#[test]
fn a_restore_that_can_read_nothing_does_not_unfold_the_history() {
    let history = LongHistory::write(0, 0);
    for target in [Target::Newest, Target::Time(START + 5000)] {
        let (outcome, pages) = history.restore(target, Keyring::parse(&"a".repeat(64)).unwrap());
        let error = outcome.unwrap_err().to_string();
        assert!(pages <= 3 && error.lines().count() == 1, "{pages} pages: {error:.300}");
    }
    for (name, object) in &mut history.memory.lock().objects {
        if name.contains("/full/") {
            object.body.truncate(15);
        }
    }
    let (outcome, pages) = history.restore(Target::Newest, Keyring::default());
    assert!(outcome.is_err() && pages == 0, "{pages} pages");
}

#[test]
fn a_restore_by_time_does_not_unfold_the_deltas_between_two_writes() {
    let history = LongHistory::write_with_pause(0, 0, 100..14_000);
    let (outcome, pages) = history.restore(Target::Time(START + 50_000), Keyring::default());
    assert_eq!(outcome.unwrap().revision, history.deltas[5000].revision);
    assert!(pages <= 3, "{pages} pages");
}

#[test]
fn a_target_in_the_future_does_not_hide_a_clock_that_was_ahead() {
    let mut history = LongHistory::write(0, 0);
    let last = history.deltas[DELTAS as usize - 1];
    let now = unix_seconds();
    let seconds = now + 8 * 3600;
    history.memory.lock().now = seconds;
    let Segment { index, revision: since, id: parent, .. } = last;
    history.upload(Segment {
        index: index + 1,
        revision: since + 1,
        since,
        seconds,
        parent,
        ..last
    });
    let restore = |ahead| history.restore(Target::Time(now + ahead), Keyring::default()).0;
    for ahead in [0, 30, 60] {
        assert!(restore(ahead).unwrap_err().to_string().contains("clocks disagree"), "{ahead}");
    }
    // A much later target may mean that this machine's clock is behind.
    assert!(restore(3600).unwrap().warnings.concat().contains("dated in the future"));
    assert!(restore(9 * 3600).unwrap().warnings.is_empty());
}

#[test]
fn later_revisions_are_found_without_listing_old_deltas() {
    let history = LongHistory::write(0, 0);
    let last = history.deltas[DELTAS as usize - 1];
    let later_revision = Some(last.revision);
    for (index, expected) in
        [(0, later_revision), (last.index - 1, later_revision), (last.index, None)]
    {
        history.memory.lock().listed_pages = 0;
        let listing = Catalog::last_revision_after(&history.repository, HISTORY, index);
        assert_eq!(history.runtime.block_on(listing), Ok(expected));
        assert_eq!(history.memory.lock().listed_pages, 1);
    }
}
