//! The revisions of one key, in generations.
//!
//! A generation is one life of the key. It starts with the put that creates the key and ends with a
//! tombstone. `put(1); put(2); delete(3); put(4); delete(5)` results in
//!
//! ```text
//! {1.0, 2.0, 3.0(t)} {4.0, 5.0(t)} {}        the last generation is open; here it is empty
//! ```
//!
//! Compaction works as in etcd's `storage/mvcc/key_index.go` and results in
//!
//! ```text
//! compact(2): {2.0, 3.0(t)} {4.0, 5.0(t)} {}     revisions visible at 2 stay
//! compact(4): {4.0, 5.0(t)} {}                   the first life ended at 3, before 4
//! compact(5): {5.0(t)} {}                        a tombstone at the compacted revision stays
//! compact(6): {}                                 no revision is left, so the key is removed
//! ```
//!
//! A transaction can delete a key and put it again: `{1.0, 2.0(t)} {2.1}`. Differs from etcd: `compact(2)`
//! keeps the put as well as the tombstone.
//!
//! Most keys have one or two puts, which are [packed]. A deleted key has no lease, so its tombstone takes
//! the lease's place, and deleting such a key allocates nothing. All other keys have a [`History`], or a
//! [`Chain`] of them.

mod chain;
mod history;
mod packed;

use prost::encoding::encoded_len_varint;

use self::chain::Chain;
pub(crate) use self::history::{Change, RecordId};
use self::history::{Changes, History};
use self::packed::{Liveness, Put, TwoPuts};
use crate::revision::Revision;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyState {
    /// The revision that wrote the value.
    pub(crate) modified: Revision,
    /// The main revision that created the key, or 0 if that was compacted.
    pub(crate) created: i64,
    /// Number of puts since the key was created, starting at 1.
    pub(crate) version: i64,
    /// Length of the encoded key-value pair.
    pub(crate) length: u32,
}

impl KeyState {
    /// Computes the length of the value from the encoded size, by subtracting `key`, `lease` and the other
    /// fields.
    pub(crate) fn value_length(&self, key: &[u8], lease: i64) -> u64 {
        let numbers = [self.created, self.modified.main, self.version, lease];
        let numbers: u64 = numbers.map(|it| head_bytes(it.cast_unsigned())).iter().sum();
        let key = key.len() as u64;
        let field = u64::from(self.length).saturating_sub(head_bytes(key) + key + numbers);
        (2..=6)
            .filter_map(|head| field.checked_sub(head))
            .find(|value| head_bytes(*value) + value == field)
            .unwrap_or(0)
    }
}

/// Returns the size of a protobuf field's tag and its varint value or length. A zero or empty field is
/// omitted.
fn head_bytes(number: u64) -> u64 {
    match number {
        0 => 0,
        _ => 1 + encoded_len_varint(number) as u64,
    }
}

/// The revision history of one key. Common short histories fit into its 32 bytes without an allocation.
#[derive(Clone, Debug)]
pub(crate) struct KeyIndex(Form);

#[derive(Clone, Debug)]
enum Form {
    One(Put, Liveness),
    /// Two puts with no deletion between them.
    Two(Box<TwoPuts>, Liveness),
    /// Only a tombstone: the puts before it have been compacted.
    Tombstone(Change),
    /// The general form, for any other history, and for numbers that are too large for the compact forms.
    Many(Box<History>),
    Long(Box<Chain>),
}

/// The changes that a compaction has taken out of the index.
#[derive(Default)]
pub(crate) struct Removed {
    pub(crate) records: Vec<RecordId>,
    /// Whole parts of long histories. Their records are listed later, without the index lock.
    parts: Vec<History>,
}

impl Removed {
    /// Moves the changes of one more part to `records`. Returns false if no part is left.
    pub(crate) fn list_part(&mut self) -> bool {
        let Some(part) = self.parts.pop() else {
            return false;
        };
        part.changes().list_below(Revision::LAST, &mut self.records);
        true
    }
}

impl KeyIndex {
    /// Creates a history whose only put is `key_state`: a new key's first put, or the oldest uncompacted one.
    pub(crate) fn new(key_state: KeyState, lease: i64) -> Self {
        let changes = Changes {
            puts: &[Change::new(key_state.modified, key_state.length)],
            tombstones: &[],
            created: key_state.created,
            version: key_state.version,
            lease,
        };
        KeyIndex::pack(changes)
    }

    /// Creates a key that has only a tombstone, because the puts before it have been compacted.
    pub(crate) fn from_tombstone(revision: Revision) -> Self {
        KeyIndex(Form::Tombstone(Change::new(revision, 0)))
    }

    /// Returns the most compact representation that can hold `changes`.
    fn pack(changes: Changes<'_>) -> Self {
        let liveness = match (changes.puts.last(), changes.tombstones) {
            (None, [tombstone]) => return KeyIndex(Form::Tombstone(*tombstone)),
            (Some(_), []) => Some(Liveness::live(changes.lease)),
            (Some(put), [tombstone]) => Liveness::deleted(put.revision(), tombstone.revision()),
            _ => None,
        };
        let packed = liveness.and_then(|liveness| match changes.puts.len() {
            1 => Some(Form::One(Put::new(changes.key_state(0))?, liveness)),
            2 => {
                let puts = TwoPuts::new(changes.key_state(0), changes.key_state(1))?;
                Some(Form::Two(Box::new(puts), liveness))
            }
            _ => None,
        });
        KeyIndex(packed.unwrap_or_else(|| Form::Many(Box::new(History::new(changes)))))
    }

    /// Calls `read` with the key's puts and tombstones, unpacked from whichever compact form stores them.
    /// Of a long history, it passes only the newest part.
    #[inline]
    fn read<T>(&self, read: impl FnOnce(Changes<'_>) -> T) -> T {
        let (oldest, newest, count, liveness) = match &self.0 {
            Form::One(put, liveness) => (put.key_state(), put.key_state(), 1, liveness),
            Form::Two(puts, liveness) => (puts.older(), puts.newer.key_state(), 2, liveness),
            Form::Tombstone(tombstone) => {
                return read(Changes { tombstones: &[*tombstone], ..Changes::default() });
            }
            Form::Many(history) => return read(history.changes()),
            Form::Long(chain) => return read(chain.newest.changes()),
        };
        let puts = [oldest, newest].map(|put| Change::new(put.modified, put.length));
        read(Changes {
            puts: &puts[..count],
            tombstones: liveness.tombstone(newest.modified).as_slice(),
            created: oldest.created,
            version: oldest.version,
            lease: liveness.lease().unwrap_or(0),
        })
    }

    /// Like [`Self::read`], but passes the part of a long history that has the last change before `bound`.
    #[inline]
    fn read_before<T>(&self, bound: Revision, read: impl FnOnce(Changes<'_>) -> T) -> T {
        match &self.0 {
            Form::Long(chain) => read(chain.part_before(bound)),
            _ => self.read(read),
        }
    }

    /// Like [`Self::read`], but passes every part of a long history, newest first.
    fn read_all(&self, mut read: impl FnMut(Changes<'_>)) {
        match &self.0 {
            Form::Long(chain) => chain.parts().rev().for_each(|part| read(part.changes())),
            _ => self.read(read),
        }
    }

    /// Converts the key to the general [`History`] form, which can hold any change.
    fn unpack(&mut self) -> &mut History {
        if !matches!(self.0, Form::Many(_) | Form::Long(_)) {
            self.0 = Form::Many(Box::new(self.read(History::new)));
        }
        match &mut self.0 {
            Form::Many(history) => history,
            Form::Long(chain) => &mut chain.newest,
            _ => unreachable!("replaced above"),
        }
    }

    /// Adds a put at `revision`, which must be the newest. `length` is that of the encoded key-value pair.
    pub(crate) fn put(&mut self, revision: Revision, lease: i64, length: u32) {
        if let Form::One(put, Liveness::Live { .. }) = &self.0 {
            let older = put.key_state();
            let newer =
                KeyState { modified: revision, version: older.version + 1, length, ..older };
            if let Some(puts) = TwoPuts::new(older, newer) {
                self.0 = Form::Two(Box::new(puts), Liveness::live(lease));
                return;
            }
        }
        let put = Change::new(revision, length);
        if matches!(&self.0, Form::Many(history) if history.is_full_before(put)) {
            self.0 = Form::Long(Box::new(Chain::new(self.read(History::new))));
        }
        match &mut self.0 {
            Form::Long(chain) => chain.put(put, lease),
            _ => self.unpack().put(put, lease),
        }
    }

    /// Adds a put while the store is being loaded. The put must be the key's newest. A gap in the versions
    /// means that a compaction was removing the earlier puts, so those that remain are moved to `orphans` for
    /// the next compaction to remove.
    pub(crate) fn restore(&mut self, key_state: KeyState, lease: i64, orphans: &mut Vec<RecordId>) {
        let (created, version) = match self.latest() {
            Some((latest, _)) => (latest.created, latest.version + 1),
            None => (key_state.modified.main, 1),
        };
        if (key_state.created, key_state.version) == (created, version) {
            self.put(key_state.modified, lease, key_state.length);
        } else {
            self.read_all(|changes| changes.list_below(Revision::LAST, orphans));
            *self = KeyIndex::new(key_state, lease);
        }
    }

    /// Like [`tombstone`](KeyIndex::tombstone), while the store is loaded. If the key does not exist, the
    /// tombstone is added to `orphans`, the records that the next compaction removes.
    pub(crate) fn restore_tombstone(
        &mut self,
        revision: Revision,
        orphans: &mut Vec<RecordId>,
    ) -> Option<(KeyState, i64)> {
        let previous = self.tombstone(revision);
        if previous.is_none() {
            tracing::warn!(
                %revision,
                "found a tombstone for a key that does not exist; the next compaction removes it"
            );
            orphans.push(Change::new(revision, 0).record(true));
        }
        previous
    }

    /// Deletes the key at `revision`, and returns its last state and lease. If the key does not exist,
    /// returns `None` and changes nothing.
    pub(crate) fn tombstone(&mut self, revision: Revision) -> Option<(KeyState, i64)> {
        let (latest, lease) = self.latest()?;
        match (&mut self.0, Liveness::deleted(latest.modified, revision)) {
            (Form::One(_, liveness) | Form::Two(_, liveness), Some(deleted)) => *liveness = deleted,
            _ => self.unpack().delete(Change::new(revision, 0)),
        }
        Some((latest, lease))
    }

    /// Returns the key's state at revision `at`, if it existed.
    #[inline]
    pub(crate) fn get(&self, at: i64) -> Option<KeyState> {
        self.before(Revision::new(at, i64::MAX))
    }

    /// Returns the key's state just before the change `bound`, or `None` if the key did not exist then.
    #[inline]
    pub(crate) fn before(&self, bound: Revision) -> Option<KeyState> {
        match &self.0 {
            Form::One(put, Liveness::Live { .. }) => {
                Some(put.key_state()).filter(|it| it.modified < bound)
            }
            _ => self.read_before(bound, |changes| changes.before(bound)),
        }
    }

    /// Returns the key's newest state with its lease, if it exists.
    #[inline]
    pub(crate) fn latest(&self) -> Option<(KeyState, i64)> {
        match &self.0 {
            Form::One(put, liveness) => Some((put.key_state(), liveness.lease()?)),
            Form::Two(puts, liveness) => Some((puts.newer.key_state(), liveness.lease()?)),
            Form::Tombstone(_) => None,
            Form::Many(history) => history.changes().latest(),
            Form::Long(chain) => chain.newest.changes().latest(),
        }
    }

    /// Returns the key's lease ID if `key_state` is still its newest state, and otherwise `None`: the index
    /// keeps only the current lease.
    #[inline]
    pub(crate) fn lease_of(&self, key_state: KeyState) -> Option<i64> {
        let (latest, lease) = self.latest()?;
        (latest.modified == key_state.modified).then_some(lease)
    }

    #[inline]
    pub(crate) fn exists(&self) -> bool {
        match &self.0 {
            Form::One(_, liveness) | Form::Two(_, liveness) => liveness.lease().is_some(),
            Form::Tombstone(_) => false,
            Form::Many(history) => history.changes().exists(),
            Form::Long(chain) => chain.newest.changes().exists(),
        }
    }

    /// Returns the revision at which the key was last created or deleted, as far as its remaining history
    /// shows.
    pub(crate) fn stable_since(&self) -> i64 {
        match &self.0 {
            Form::Long(chain) => chain.stable_since(),
            _ => self.read(|changes| changes.stable_since()),
        }
    }

    /// Returns the lowest revision at which a compaction may remove part of this key's history, or `i64::MAX`
    /// if there is nothing to remove.
    #[inline]
    pub(crate) fn compaction_due(&self) -> i64 {
        match &self.0 {
            Form::One(_, Liveness::Live { .. }) => i64::MAX,
            Form::Long(chain) => chain.compaction_due(),
            _ => self.read(|changes| changes.compaction_due()),
        }
    }

    /// Estimates the memory that the index takes for this entry and its `key`.
    pub(crate) fn memory_bytes(&self, key: &[u8]) -> usize {
        // Inner nodes and the spare capacity of leaves add about a quarter.
        let in_tree = (size_of::<(Box<[u8]>, KeyIndex)>() + allocated_bytes(key.len())) * 5 / 4;
        match &self.0 {
            Form::One(..) | Form::Tombstone(_) => in_tree,
            Form::Two(..) => in_tree + allocated_bytes(size_of::<TwoPuts>()),
            Form::Many(history) => in_tree + history.memory_bytes(),
            Form::Long(chain) => in_tree + chain.parts().map(History::memory_bytes).sum::<usize>(),
        }
    }

    /// Returns the total encoded size, in bytes, of the key's uncompacted puts.
    pub(crate) fn history_bytes(&self) -> u64 {
        let mut bytes = 0;
        self.puts_after(i64::MIN, |_, length| bytes += u64::from(length));
        bytes
    }

    /// Calls `each` with the main revision and the length of each put after `revision`, newest first.
    pub(crate) fn puts_after(&self, revision: i64, mut each: impl FnMut(i64, u32)) {
        self.read_all(|changes| {
            for put in changes.puts.iter().rev().take_while(|put| put.main > revision) {
                each(put.main, put.length);
            }
        });
    }

    /// Moves the revisions that are not visible at `at` or above to `removed`. Returns false if none remains,
    /// in which case the caller must drop the key.
    pub(crate) fn compact(&mut self, at: i64, removed: &mut Removed) -> bool {
        if let Form::Long(chain) = &mut self.0
            && chain.compact_older(at, removed)
        {
            return true;
        }
        let rest = self.read(|it| it.compact(at, &mut removed.records).map(KeyIndex::pack));
        rest.map(|rest| *self = rest).is_some()
    }

    /// Returns the key's revision that a `HashKV` at `at` includes. Unlike [`Self::compact`], it omits a
    /// tombstone at exactly `at`, as etcd does to agree with its older releases. Like etcd, it also omits a
    /// put that follows such a tombstone in the same revision.
    pub(crate) fn keep(&self, at: i64) -> Option<Revision> {
        let visible = self.get(at)?.modified;
        let is_replaced = visible.main == at
            && self.read_before(Revision::new(at, i64::MAX), |it| it.tombstone_in(at).is_some());
        (!is_replaced).then_some(visible)
    }
}

/// Estimates the memory that allocating `bytes` takes, with the allocator's header and rounding.
fn allocated_bytes(bytes: usize) -> usize {
    (bytes + 8).next_multiple_of(16)
}

#[cfg(test)]
mod tests;
