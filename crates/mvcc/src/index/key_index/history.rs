//! The changes of one key as two sorted lists: its puts and its tombstones.
//!
//! A generation is the run of puts between two tombstones, so a put's version and creation revision follow
//! from its position. Every read is a binary search, however many revisions the key has.

use super::{KeyState, allocated_bytes};
use crate::revision::{RevKey, Revision};

/// Number of puts after which a key's history continues in a new part of its [chain](super::chain). They
/// take just under 16 KiB, because the allocator pads a request before it rounds it up.
const PUTS_MAX: usize = if cfg!(test) { 4 } else { 1023 };

/// A put or a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(super) main: i64,
    sub: u32,
    /// Length of the encoded key-value pair, or 0 for a tombstone.
    pub(super) length: u32,
}

impl Change {
    /// Panics if the sub-revision exceeds 32 bits. A transaction with that many changes would not fit into
    /// memory.
    #[inline]
    pub(super) fn new(revision: Revision, length: u32) -> Self {
        Change {
            main: revision.main,
            sub: u32::try_from(revision.sub).expect("a transaction of less than 4 billion changes"),
            length,
        }
    }

    #[inline]
    pub(super) fn revision(&self) -> Revision {
        Revision::new(self.main, i64::from(self.sub))
    }

    pub(super) fn record(&self, is_tombstone: bool) -> RecordId {
        RecordId { main: self.main, sub: self.sub, is_tombstone }
    }
}

/// A [`RevKey`] that is smaller and faster to sort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId {
    main: i64,
    sub: u32,
    is_tombstone: bool,
}

impl RecordId {
    pub(crate) fn revision(self) -> Revision {
        Revision::new(self.main, i64::from(self.sub))
    }

    /// Returns the record as a pair of numbers that sorts in the same order.
    pub(crate) fn to_pair(self) -> (i64, u64) {
        (self.main, u64::from(self.sub) << 1 | u64::from(self.is_tombstone))
    }

    pub(crate) fn from_pair((main, number): (i64, u64)) -> RecordId {
        RecordId { main, sub: (number >> 1) as u32, is_tombstone: number & 1 == 1 }
    }

    pub(crate) fn key(self) -> RevKey {
        RevKey::new(self.revision(), self.is_tombstone)
    }
}

/// A borrowed view of a key's changes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Changes<'a> {
    pub(super) puts: &'a [Change],
    pub(super) tombstones: &'a [Change],
    /// The `create_revision` of the oldest remaining put; `version` is that put's version. Neither can be
    /// derived from the other changes, because earlier puts may have been compacted.
    pub(super) created: i64,
    pub(super) version: i64,
    /// The lease of the last put, if the key exists.
    pub(super) lease: i64,
}

fn count_below(changes: &[Change], bound: Revision) -> usize {
    // Most reads are at the current revision, so check the last change before searching.
    match changes.last() {
        Some(last) if last.revision() >= bound => {
            changes.partition_point(|change| change.revision() < bound)
        }
        _ => changes.len(),
    }
}

impl<'a> Changes<'a> {
    /// Returns the index of the oldest put in `puts` that has no deletion between it and `puts[position]`.
    fn generation_start(&self, position: usize) -> usize {
        let earlier = count_below(self.tombstones, self.puts[position].revision());
        self.tombstones[..earlier].last().map_or(0, |it| count_below(self.puts, it.revision()))
    }

    /// Returns the key's state after `puts[position]`.
    pub(super) fn key_state(&self, position: usize) -> KeyState {
        let start = self.generation_start(position);
        let (created, first_version) = match start {
            0 => (self.created, self.version),
            _ => (self.puts[start].main, 1),
        };
        let put = self.puts[position];
        KeyState {
            modified: put.revision(),
            created,
            version: first_version + (position - start) as i64,
            length: put.length,
        }
    }

    /// Returns the index in `puts` of the value that is visible just before `bound`, or `None` if there is
    /// none.
    fn visible(&self, bound: Revision) -> Option<usize> {
        let position = count_below(self.puts, bound).checked_sub(1)?;
        let tombstone = self.tombstones[..count_below(self.tombstones, bound)].last();
        let is_deleted = tombstone.is_some_and(|it| it.revision() > self.puts[position].revision());
        (!is_deleted).then_some(position)
    }

    pub(super) fn before(&self, bound: Revision) -> Option<KeyState> {
        Some(self.key_state(self.visible(bound)?))
    }

    pub(super) fn latest(&self) -> Option<(KeyState, i64)> {
        Some((self.before(Revision::LAST)?, self.lease))
    }

    pub(super) fn exists(&self) -> bool {
        self.puts.last().map(Change::revision) > self.tombstones.last().map(Change::revision)
    }

    pub(super) fn stable_since(&self) -> i64 {
        match self.visible(Revision::LAST) {
            Some(position) => self.puts[self.generation_start(position)].main,
            None => self.tombstones.last().map_or(0, |it| it.main),
        }
    }

    /// Returns the first tombstone with the main revision `main`.
    pub(super) fn tombstone_in(&self, main: i64) -> Option<Revision> {
        let position = count_below(self.tombstones, Revision::new(main, 0));
        let tombstone = self.tombstones.get(position)?;
        (tombstone.main == main).then(|| tombstone.revision())
    }

    /// Returns the lowest revision at which a compaction may remove one of these changes. That is normally
    /// the revision of the second change, which makes the first obsolete. If the first change is a tombstone,
    /// it is obsolete by the next revision.
    pub(super) fn compaction_due(&self) -> i64 {
        let main_of = |change: Option<&Change>| change.map_or(i64::MAX, |it| it.main);
        let put = self.puts.first();
        match self.tombstones.first() {
            Some(tombstone) if put.is_none_or(|put| tombstone.revision() < put.revision()) => {
                main_of(put).min(tombstone.main.saturating_add(1))
            }
            tombstone => main_of(self.puts.get(1)).min(main_of(tombstone)),
        }
    }

    /// Returns the changes that a compaction at `at` keeps, if any. Adds the others to `removed`.
    pub(super) fn compact(&self, at: i64, removed: &mut Vec<RecordId>) -> Option<Changes<'a>> {
        let first_kept = self.first_kept(at);
        self.list_below(first_kept, removed);
        self.since(first_kept)
    }

    /// Returns the oldest revision that a compaction at `at` keeps.
    fn first_kept(&self, at: i64) -> Revision {
        let end = Revision::new(at, i64::MAX);
        self.tombstone_in(at)
            .or_else(|| Some(self.puts[self.visible(end)?].revision()))
            .unwrap_or(end)
    }

    /// Appends the IDs of the puts and tombstones older than revision `bound` to `records`.
    pub(super) fn list_below(&self, bound: Revision, records: &mut Vec<RecordId>) {
        let puts = &self.puts[..count_below(self.puts, bound)];
        records.extend(puts.iter().map(|put| put.record(false)));
        let tombstones = &self.tombstones[..count_below(self.tombstones, bound)];
        records.extend(tombstones.iter().map(|tombstone| tombstone.record(true)));
    }

    /// Returns the changes from `first` on, or `None` if there are none.
    fn since(&self, first: Revision) -> Option<Changes<'a>> {
        let position = count_below(self.puts, first);
        let mut rest = Changes {
            puts: &self.puts[position..],
            tombstones: &self.tombstones[count_below(self.tombstones, first)..],
            ..*self
        };
        if rest.puts.is_empty() {
            return (!rest.tombstones.is_empty()).then_some(rest);
        }
        let oldest = self.key_state(position);
        rest.created = oldest.created;
        rest.version = oldest.version;
        Some(rest)
    }
}

/// Makes room for one more put. Keys that are written in turn all grow at the same moment, so doubling
/// would double the whole index. The steps end just below the allocator's size classes, of which each power
/// of two has four.
fn make_room(changes: &mut Vec<Change>) {
    if changes.len() == changes.capacity() {
        let needed = changes.len() + 1;
        let step = (needed.next_power_of_two() / 8).max(1);
        let capacity = ((needed + 1).next_multiple_of(step) - 1).min(needed.next_power_of_two());
        changes.reserve_exact(capacity - changes.len());
    }
}

/// The owned form of [`Changes`].
#[derive(Clone, Debug)]
pub(super) struct History {
    puts: Vec<Change>,
    tombstones: Vec<Change>,
    created: i64,
    version: i64,
    lease: i64,
}

impl History {
    pub(super) fn new(changes: Changes<'_>) -> History {
        History {
            puts: changes.puts.to_vec(),
            tombstones: changes.tombstones.to_vec(),
            created: changes.created,
            version: changes.version,
            lease: changes.lease,
        }
    }

    #[inline]
    pub(super) fn changes(&self) -> Changes<'_> {
        Changes {
            puts: &self.puts,
            tombstones: &self.tombstones,
            created: self.created,
            version: self.version,
            lease: self.lease,
        }
    }

    /// Returns true if `put` should begin a new part.
    pub(super) fn is_full_before(&self, put: Change) -> bool {
        let mut newest = self.puts.last().into_iter().chain(self.tombstones.last());
        self.puts.len() >= PUTS_MAX && newest.all(|it| it.main < put.main)
    }

    pub(super) fn put(&mut self, put: Change, lease: i64) {
        self.check_is_newest(put);
        if self.puts.is_empty() {
            self.created = put.main;
            self.version = 1;
        }
        make_room(&mut self.puts);
        self.puts.push(put);
        self.lease = lease;
    }

    pub(super) fn delete(&mut self, tombstone: Change) {
        self.check_is_newest(tombstone);
        // Grow by a quarter instead of doubling, because one request can add a tombstone to every key.
        if self.tombstones.len() == self.tombstones.capacity() {
            self.tombstones.reserve_exact(1 + self.tombstones.len() / 4);
        }
        self.tombstones.push(tombstone);
        self.lease = 0;
    }

    fn check_is_newest(&self, change: Change) {
        let mut newest = self.puts.last().into_iter().chain(self.tombstones.last());
        debug_assert!(newest.all(|it| it.revision() < change.revision()), "revisions ascend");
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let lists = [self.puts.capacity(), self.tombstones.capacity()]
            .into_iter()
            .filter(|capacity| *capacity > 0)
            .map(|capacity| allocated_bytes(capacity * size_of::<Change>()));
        allocated_bytes(size_of::<History>()) + lists.sum::<usize>()
    }
}
