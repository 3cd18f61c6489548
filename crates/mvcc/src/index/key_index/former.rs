//! The index of 0.4.0, for a comparison.
#![allow(dead_code)]
use std::num::NonZeroI64;

use crate::revision::Revision;

use super::KeyState;
/// The only revision of a key, which must be live. There is no tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    // Never 0, so that the compiler can use 0 to mark a `History`.
    main: NonZeroI64,
    lease: i64,
    /// The main revision minus that of the key's creation.
    age: u32,
    sub: u32,
    version: u32,
    length: u32,
}

impl Head {
    /// Returns `None` if the numbers are too large. A [`History`] must then hold them.
    fn new(key_state: KeyState, lease: i64) -> Option<Self> {
        Some(Head {
            main: NonZeroI64::new(key_state.modified.main)?,
            lease,
            age: u32::try_from(key_state.modified.main.checked_sub(key_state.created)?).ok()?,
            sub: u32::try_from(key_state.modified.sub).ok()?,
            version: u32::try_from(key_state.version).ok()?,
            length: key_state.length,
        })
    }

    fn key_state(&self) -> KeyState {
        KeyState {
            modified: Revision::new(self.main.get(), i64::from(self.sub)),
            created: self.main.get() - i64::from(self.age),
            version: i64::from(self.version),
            length: self.length,
        }
    }
}

/// One change of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Change {
    main: i64,
    sub: u32,
    /// Length of the encoded pair, or 0 for a tombstone.
    length: u32,
}

impl Change {
    /// Panics if a transaction has more than 4 billion changes, which no memory can hold.
    fn new(revision: Revision, length: u32) -> Self {
        Change {
            main: revision.main,
            sub: u32::try_from(revision.sub).expect("a transaction of less than 4 billion changes"),
            length,
        }
    }

    fn revision(&self) -> Revision {
        Revision::new(self.main, i64::from(self.sub))
    }
}

/// One life of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Generation {
    created: i64,
    /// The version of the last revision.
    version: i64,
    /// The changes in order of revision. In an ended generation, the last one is the tombstone.
    changes: Vec<Change>,
}

impl Generation {
    fn of(key_state: KeyState) -> Self {
        let KeyState {
            modified,
            created,
            version,
            length,
        } = key_state;
        Generation {
            created,
            version,
            changes: vec![Change::new(modified, length)],
        }
    }

    fn push(&mut self, change: Change) {
        debug_assert!(self.last() < Some(change.revision()), "revisions ascend");
        if self.changes.is_empty() {
            self.created = change.main;
        }
        self.changes.push(change);
        self.version += 1;
    }

    fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the position of the newest revision at or below `at`.
    fn position(&self, at: i64) -> Option<usize> {
        self.changes
            .partition_point(|change| change.main <= at)
            .checked_sub(1)
    }

    fn key_state(&self, position: usize) -> KeyState {
        let later = (self.changes.len() - position - 1) as i64;
        let change = self.changes[position];
        KeyState {
            modified: change.revision(),
            created: self.created,
            version: self.version - later,
            length: change.length,
        }
    }

    fn last(&self) -> Option<Revision> {
        self.changes.last().map(Change::revision)
    }
}

/// All revisions of a key that has more than one, or a tombstone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// Ended generations, oldest first. None of them is empty.
    ended: Vec<Generation>,
    /// The current generation. Empty if the key does not exist.
    open: Generation,
    /// The lease of the open generation's last revision.
    lease: i64,
}

impl History {
    fn get(&self, at: i64) -> Option<KeyState> {
        if let Some(position) = self.open.position(at) {
            return Some(self.open.key_state(position));
        }
        self.before(Revision::new(at, i64::MAX))
    }

    /// Returns the state that the changes below `bound` have left.
    fn before(&self, bound: Revision) -> Option<KeyState> {
        let is_below = |change: &Change| change.revision() < bound;
        let has_ended = |generation: &Generation| generation.changes.last().is_some_and(is_below);
        let current = self.ended.get(self.ended.partition_point(has_ended));
        let generation = current.unwrap_or(&self.open);
        let position = generation
            .changes
            .partition_point(is_below)
            .checked_sub(1)?;
        Some(generation.key_state(position))
    }

    /// Returns the index of the first generation that a compaction at `at` keeps. Also returns the
    /// position of the first kept revision in it, if one is at or below `at`.
    fn first_kept(&self, at: i64) -> (usize, Option<usize>) {
        let index = self
            .ended
            .iter()
            .position(|generation| generation.last().is_some_and(|t| t.main >= at))
            .unwrap_or(self.ended.len());
        (
            index,
            self.ended.get(index).unwrap_or(&self.open).position(at),
        )
    }

    fn compact(&mut self, at: i64) {
        let (index, position) = self.first_kept(at);
        self.ended.drain(..index);
        let generation = self.ended.first_mut().unwrap_or(&mut self.open);
        if let Some(position) = position {
            generation.changes.drain(..position);
            generation.changes.shrink_to_fit();
        }
    }
}

/// The revisions of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeyIndex {
    /// One live revision.
    Head(Head),
    /// Anything else: several revisions, a tombstone, or large numbers.
    History(Box<History>),
}

impl KeyIndex {
    /// Creates a key with the single revision `key_state`. The key may be new, or `key_state` is its oldest
    /// remaining revision.
    pub(crate) fn new(key_state: KeyState, lease: i64) -> Self {
        match Head::new(key_state, lease) {
            Some(head) => KeyIndex::Head(head),
            None => {
                let open = Generation::of(key_state);
                KeyIndex::History(Box::new(History {
                    ended: Vec::new(),
                    open,
                    lease,
                }))
            }
        }
    }

    /// Creates a key with only a tombstone, because the generation that it ended is compacted.
    pub(crate) fn from_tombstone(revision: Revision) -> Self {
        let ended = vec![Generation::of(KeyState {
            modified: revision,
            created: 0,
            version: 1,
            length: 0,
        })];
        KeyIndex::History(Box::new(History {
            ended,
            ..History::default()
        }))
    }

    /// Adds a put at `revision`, which must be the newest. `length` is that of the encoded pair.
    pub(crate) fn put(&mut self, revision: Revision, lease: i64, length: u32) {
        let history = self.history();
        history.open.push(Change::new(revision, length));
        history.lease = lease;
    }

    /// Adds a put from a record, which must be the newest. If the puts before it are compacted, only this one
    /// remains.
    pub(crate) fn restore(&mut self, key_state: KeyState, lease: i64) {
        let (created, version) = match self.latest() {
            Some((latest, _)) => (latest.created, latest.version + 1),
            None => (key_state.modified.main, 1),
        };
        if (key_state.created, key_state.version) == (created, version) {
            self.put(key_state.modified, lease, key_state.length);
        } else {
            *self = KeyIndex::new(key_state, lease);
        }
    }

    /// Adds a tombstone from a record, like [`tombstone`](KeyIndex::tombstone).
    pub(crate) fn restore_tombstone(&mut self, revision: Revision) -> Option<(KeyState, i64)> {
        self.tombstone(revision).or_else(|| {
            tracing::warn!(%revision, "found a tombstone for a key that does not exist");
            None
        })
    }

    /// Ends the current generation at `revision`. Returns the deleted state with its lease. If the
    /// key does not exist, it returns `None` and changes nothing.
    pub(crate) fn tombstone(&mut self, revision: Revision) -> Option<(KeyState, i64)> {
        let previous = self.latest()?;
        let history = self.history();
        history.open.push(Change::new(revision, 0));
        history.ended.push(std::mem::take(&mut history.open));
        history.lease = 0;
        Some(previous)
    }

    fn history(&mut self) -> &mut History {
        if let KeyIndex::Head(head) = self {
            let open = Generation::of(head.key_state());
            let history = History {
                ended: Vec::new(),
                open,
                lease: head.lease,
            };
            *self = KeyIndex::History(Box::new(history));
        }
        match self {
            KeyIndex::History(history) => history,
            KeyIndex::Head(_) => unreachable!("replaced above"),
        }
    }

    /// Returns the key's state at revision `at`, if it existed.
    pub(crate) fn get(&self, at: i64) -> Option<KeyState> {
        match self {
            KeyIndex::Head(head) if head.main.get() <= at => Some(head.key_state()),
            KeyIndex::Head(_) => None,
            KeyIndex::History(history) => history.get(at),
        }
    }

    /// Returns the state that the changes below `bound` have left, or `None` if the key did not exist then.
    pub(crate) fn before(&self, bound: Revision) -> Option<KeyState> {
        match self {
            KeyIndex::Head(head) => Some(head.key_state()).filter(|it| it.modified < bound),
            KeyIndex::History(history) => history.before(bound),
        }
    }

    /// Returns the lease that the key had in `key_state`, or `None` if it has changed since.
    pub(crate) fn lease_of(&self, key_state: KeyState) -> Option<i64> {
        let (latest, lease) = self.latest()?;
        (latest.modified == key_state.modified).then_some(lease)
    }

    /// Returns true if the key exists after its newest change.
    pub(crate) fn exists(&self) -> bool {
        match self {
            KeyIndex::Head(_) => true,
            KeyIndex::History(history) => !history.open.is_empty(),
        }
    }

    /// Returns the first revision from which on [`Self::get`] finds the key, if it exists, or nothing.
    pub(crate) fn stable_since(&self) -> i64 {
        match self {
            KeyIndex::Head(head) => head.main.get(),
            KeyIndex::History(history) => {
                let first = history.open.changes.first().map(Change::revision);
                first
                    .or_else(|| history.ended.last().and_then(Generation::last))
                    .unwrap_or_default()
                    .main
            }
        }
    }

    /// Estimates the memory that the index takes for this entry and its `key`.
    pub(crate) fn memory_bytes(&self, key: &[u8]) -> usize {
        // Inner nodes and the unused places of leaves add about a quarter.
        let in_tree = (size_of::<(Box<[u8]>, KeyIndex)>() + allocated_bytes(key.len())) * 5 / 4;
        let KeyIndex::History(history) = self else {
            return in_tree;
        };
        let generations = history.ended.iter().chain([&history.open]);
        let changes =
            generations.map(|it| allocated_bytes(it.changes.capacity() * size_of::<Change>()));
        let ended = history.ended.capacity() * size_of::<Generation>();
        in_tree + allocated_bytes(size_of::<History>()) + ended + changes.sum::<usize>()
    }

    /// Returns the size of all revisions of the key, without tombstones.
    pub(crate) fn history_bytes(&self) -> u64 {
        match self {
            KeyIndex::Head(head) => u64::from(head.length),
            KeyIndex::History(history) => {
                let generations = history.ended.iter().chain([&history.open]);
                let changes = generations.flat_map(|generation| &generation.changes);
                changes.map(|change| u64::from(change.length)).sum()
            }
        }
    }

    /// Calls `each` with the main revision and the length of each change after `revision`, newest first. A
    /// tombstone has length 0.
    pub(crate) fn changes_after(&self, revision: i64, mut each: impl FnMut(i64, u32)) {
        match self {
            KeyIndex::Head(head) if head.main.get() > revision => {
                each(head.main.get(), head.length)
            }
            KeyIndex::Head(_) => {}
            KeyIndex::History(history) => {
                let generations = history.ended.iter().chain([&history.open]);
                let changes = generations.flat_map(|generation| &generation.changes).rev();
                for change in changes.take_while(|change| change.main > revision) {
                    each(change.main, change.length);
                }
            }
        }
    }

    /// Returns the key's newest state with its lease, if it exists.
    pub(crate) fn latest(&self) -> Option<(KeyState, i64)> {
        match self {
            KeyIndex::Head(head) => Some((head.key_state(), head.lease)),
            KeyIndex::History(history) => {
                let last = history.open.changes.len().checked_sub(1)?;
                Some((history.open.key_state(last), history.lease))
            }
        }
    }

    /// Removes revisions that are not visible at `at` or above. Adds all remaining revisions at
    /// or below `at` to `kept`, so that each revision in the index keeps its record.
    pub(crate) fn compact(&mut self, at: i64, kept: &mut Vec<Revision>) {
        let history = match self {
            KeyIndex::Head(head) => {
                let revision = head.key_state().modified;
                return kept.extend((revision.main <= at).then_some(revision));
            }
            KeyIndex::History(history) => history,
        };
        let visible = cfg!(debug_assertions).then(|| history.get(at));
        history.compact(at);
        debug_assert_eq!(Some(history.get(at)), visible, "a read at {at} is the same");
        debug_assert!(!history.ended.iter().any(Generation::is_empty));
        let generations = history.ended.iter().chain([&history.open]);
        let changes = generations.flat_map(|generation| &generation.changes);
        kept.extend(changes.take_while(|it| it.main <= at).map(Change::revision));
        if history.ended.is_empty()
            && history.open.changes.len() == 1
            && let Some(head) = Head::new(history.open.key_state(0), history.lease)
        {
            *self = KeyIndex::Head(head);
        }
    }

    /// Returns the revision at or below `at` that counts in a hash at `at`. Unlike
    /// [`Self::compact`] it leaves out a tombstone at `at` itself, as etcd does to agree with its
    /// older releases. Like etcd, it also leaves out a put at `at` that follows this tombstone.
    pub(crate) fn keep(&self, at: i64) -> Option<Revision> {
        let history = match self {
            KeyIndex::Head(head) => {
                return Some(head.key_state().modified).filter(|revision| revision.main <= at);
            }
            KeyIndex::History(history) => history,
        };
        let (index, position) = history.first_kept(at);
        let position = position?;
        match history.ended.get(index) {
            Some(ended) if position == ended.changes.len() - 1 => None,
            Some(ended) => Some(ended.changes[position].revision()),
            None => Some(history.open.changes[position].revision()),
        }
    }

    /// Returns true if the key has no revisions.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            KeyIndex::Head(_) => false,
            KeyIndex::History(history) => history.ended.is_empty() && history.open.is_empty(),
        }
    }
}

/// Adds the allocator's header and rounding.
fn allocated_bytes(bytes: usize) -> usize {
    (bytes + 8).next_multiple_of(16)
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(100_000))]
    #[test]
    fn the_new_index_is_the_old_one(steps in proptest::collection::vec((0..10_u8, 0..3_i64, 0..40_i64), 1..20)) {
        let mut revision = Revision::new(2, 0);
        let first = KeyState { modified: revision, created: 1, version: 3, length: 9 };
        let mut old = KeyIndex::new(first, 4);
        let mut new = super::KeyIndex::new(first, 4);
        for (action, step, number) in steps {
            revision = Revision::new(revision.main + step, revision.sub + 1);
            match action {
                0..4 => { old.put(revision, number, number as u32 + 1); new.put(revision, number, number as u32 + 1); }
                4..7 => assert_eq!(old.tombstone(revision), new.tombstone(revision)),
                7 => {
                    let state = KeyState { modified: revision, created: revision.main - step, version: number % 3 + 1, length: 7 };
                    old.restore(state, 1);
                    new.restore(state, 1, &mut Vec::new());
                }
                _ => {
                    let at = number.min(revision.main);
                    let mut kept = Vec::new();
                    old.compact(at, &mut kept);
                    let mut removed = Vec::new();
                    let rest = new.compact(at, &mut removed);
                    assert!(removed.is_empty() || new.compaction_due() <= at);
                    assert_eq!(rest.is_none(), old.is_empty());
                    let Some(rest) = rest else { break };
                    new = rest;
                    let mut remaining = Vec::new();
                    new.read(|it| it.list_below(Revision::new(at, i64::MAX), &mut remaining));
                    remaining.sort();
                    assert_eq!(Vec::from_iter(remaining.iter().map(|it| it.revision())), kept);
                }
            }
            assert_eq!((old.latest(), old.exists(), old.stable_since(), old.history_bytes()), (new.latest(), new.exists(), new.stable_since(), new.history_bytes()));
            for at in 0..=revision.main + 1 {
                assert_eq!((old.get(at), old.keep(at)), (new.get(at), new.keep(at)));
                let bound = Revision::new(at, number % (revision.sub + 1));
                assert_eq!(old.before(bound), new.before(bound));
            }
        }
    }
}
