//! Visits that release the lock on the way, and counts against a plain walk.

use std::collections::BTreeMap;
use std::thread;

use kvd_base::seed::seed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// An index with `keys` keys of revision 2, of which the first one changes in revision 3.
fn index(keys: usize) -> Index {
    let index = Index::new(IndexContent::default(), None);
    for sub in 0..keys {
        let revision = Revision::new(2, sub as i64);
        index.put(format!("{sub:05}").as_bytes(), revision, 0, |_| 1);
    }
    index.publish(2);
    index.put(b"00000", Revision::new(3, 0), 0, |_| 1);
    index.publish(3);
    index
}

#[test]
fn a_compaction_that_overtakes_a_visit_is_told() {
    let index = index(SLICE + 1);
    let all = VisitLimits { visited: None, counted: None };
    thread::scope(|scope| {
        let mut compaction = None;
        let visited = index.visit(KeyRange::new(b"0", b"\0"), 2, all, false, |_, _, _| {
            compaction.get_or_insert_with(|| {
                let thread = scope.spawn(|| index.begin_compaction(3));
                // Once it waits for the lock, it is before the visit's next slice.
                while index.state.content.try_read().is_some() {
                    thread::yield_now();
                }
                thread
            });
        });
        let is_refused = matches!(visited, Err(Error::Compacted { requested: 2, compacted: 3 }));
        assert!(is_refused, "{visited:?}");
    });
}

/// The index, and all changes of each key: the revision, and true for a put.
struct Walked {
    index: Index,
    changes: BTreeMap<Vec<u8>, Vec<(i64, bool)>>,
}

impl Walked {
    fn exists(changes: &[(i64, bool)], at: i64) -> bool {
        let before = changes.partition_point(|(revision, _)| *revision <= at);
        changes[..before].last().is_some_and(|(_, is_put)| *is_put)
    }

    fn put(&mut self, key: &[u8], revision: Revision) {
        self.index.put(key, revision, 0, |_| 1);
        let changes = self.changes.entry(key.to_vec()).or_default();
        changes.push((revision.main, true));
    }

    fn delete(&mut self, (from, to): (&[u8], &[u8]), mut revision: Revision) -> Revision {
        let mut keys = Vec::new();
        let range = KeyRange::new(from, to);
        self.index.visit_latest(range, None, |key, _, _| keys.push(key.to_vec()));
        self.index.delete(keys.iter().map(Vec::as_slice), revision);
        for key in keys {
            let changes = self.changes.get_mut(&key).expect("a key that was put");
            changes.push((revision.main, false));
            revision.sub += 1;
        }
        revision
    }

    /// Compares a visit with the walk.
    fn check(&self, (from, to): (&[u8], &[u8]), at: i64, limit: usize, hold: bool) {
        let keys = self.changes.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        let existing = keys.filter(|(_, changes)| Self::exists(changes, at));
        let expected: Vec<_> = existing.map(|(key, _)| key.clone()).collect();
        let most = VisitLimits { visited: Some(limit), counted: None };
        let mut keys = Vec::new();
        let range = KeyRange::new(from, to);
        let visited = self
            .index
            .visit(range, at, most, hold, |key, _, _| keys.push(key.to_vec()))
            .expect("a revision that can be read");
        let place = format!("{limit} of {from:?} to {to:?} at {at}");
        assert_eq!(visited.count, expected.len() as i64, "{place}");
        assert!(keys.iter().eq(expected.iter().take(limit)), "{place}");
    }
}

#[test]
fn counts_are_those_of_a_walk_after_any_changes() {
    let random = &mut StdRng::seed_from_u64(seed());
    let mut walked =
        Walked { index: Index::new(IndexContent::default(), None), changes: BTreeMap::new() };
    let mut compacted = 1;
    let key = |random: &mut StdRng| random.random_range(0..3000_u32).to_be_bytes();
    for main in 2..1500 {
        let mut revision = Revision::new(main, 0);
        // Keys in order, keys anywhere, and deletions of one key, some keys or most keys.
        for _ in 0..random.random_range(1..8) {
            let from = key(random);
            if random.random_ratio(1, 10) {
                let to = key(random).max(from);
                let few = (u32::from_be_bytes(from) + 20).to_be_bytes();
                let to = if random.random_ratio(1, 10) { to } else { few };
                revision = walked.delete((&from, &to), revision);
            } else {
                for next in 0..random.random_range(1..6) {
                    let key = (u32::from_be_bytes(from) + next).to_be_bytes();
                    walked.put(&key, revision);
                    revision.sub += 1;
                }
            }
        }
        // The changes of this revision are in the index, but cannot be seen.
        for published in [false, true] {
            if published {
                walked.index.publish(main);
            }
            let from = key(random);
            let to = key(random);
            let span: (&[u8], &[u8]) = (&from.min(to), &from.max(to));
            let current = main - i64::from(!published);
            let old = random.random_range(compacted..=current);
            let limit = random.random_range(0..200);
            walked.check(span, current, limit, false);
            walked.check(span, old, limit, random.random());
            walked.check((b"\0", b"\x01"), old, 0, false);
            let live = walked.changes.values().filter(|one| Walked::exists(one, current));
            assert_eq!(walked.index.live(), live.count() as i64, "at {current}");
        }
        if main % 16 == 0 {
            walked.index.state.read().keys.check();
        }
        if random.random_ratio(1, 50) && main > compacted + 1 {
            compacted = random.random_range(compacted + 1..=main);
            walked.index.begin_compaction(compacted).expect("a newer revision");
            walked.index.compact(compacted, || false).expect("not stopped");
        }
    }
}
