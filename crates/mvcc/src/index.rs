//! The in-memory key index: all keys in order, each with its revisions. It also holds the current and the
//! compacted revision, which limit what can be read.
//!
//! One lock protects the whole index. A transaction adds its changes one by one above the current revision,
//! where readers ignore them, and then publishes them all by raising the current revision. A scan releases
//! the lock after every [`SLICE`] keys. It stays consistent because all its slices read at the same revision.

mod bounded;
mod content;
pub(crate) mod folders;
mod garbage;
pub(crate) mod key_index;
pub(crate) mod key_tree;
mod loader;
mod lock;
mod meters;
pub(crate) mod restore;
mod run;
pub(crate) mod top;
pub(crate) mod usage;
mod walk;

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use self::key_index::{KeyIndex, KeyState};
use self::key_tree::{CountLimits, Key, KeySlot, Span};
use self::lock::IndexLock;
use crate::error::{Error, Result};
use crate::options::OnWait;
use crate::pin::Holds;
use crate::revision::Revision;
pub(crate) use bounded::HistoryPoint;
pub(crate) use content::IndexContent;
pub(crate) use garbage::{Compacted, Garbage};
pub(crate) use loader::IndexLoader;
pub use walk::RevisionFilter;
use walk::Walk;

/// Maximum number of keys that a scan visits before it releases the index lock, unless the caller asks to
/// hold it. That many take about 100 µs.
const SLICE: usize = if cfg!(test) { 64 } else { 4096 };

/// A range of keys, in etcd's notation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRange<'a> {
    key: &'a [u8],
    end: RangeEnd<'a>,
    filter: Option<&'a RevisionFilter>,
}

#[derive(Clone, Copy, Debug)]
enum RangeEnd<'a> {
    Single,
    Unbounded,
    Before(&'a [u8]),
}

impl<'a> KeyRange<'a> {
    /// Creates a range. `range_end` is exclusive. If it is empty, the range is `key` alone. If it
    /// is a zero byte, the range has all keys from `key` on.
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        let end = match range_end {
            [] => RangeEnd::Single,
            [0] => RangeEnd::Unbounded,
            end => RangeEnd::Before(end),
        };
        KeyRange { key, end, filter: None }
    }

    /// Makes a [visit](Index::visit) skip the keys that do not pass `filter`. Skipped keys are still counted.
    pub(crate) fn filtered(self, filter: &'a RevisionFilter) -> Self {
        KeyRange { filter: Some(filter), ..self }
    }

    /// Returns the bounds of the part of the range after the key `resume`. Returns `None` if that part is
    /// empty, or if the range is a single key.
    fn span<'s>(&'s self, resume: Option<&'s [u8]>) -> Option<Span<'s>> {
        let start = match (resume, self.key) {
            (Some(resume), _) => Bound::Excluded(resume),
            // A restore that bumps the revision writes a record with the empty key. No client's range
            // includes that key.
            (None, []) => Bound::Unbounded,
            (None, key) => Bound::Included(key),
        };
        let end = match self.end {
            RangeEnd::Single => return None,
            RangeEnd::Before(end) if end <= resume.unwrap_or(self.key) => return None,
            RangeEnd::Before(end) => Bound::Excluded(end),
            RangeEnd::Unbounded => Bound::Unbounded,
        };
        Some((start, end))
    }
}

/// Limits on how much of a key range is scanned. `None` means no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VisitLimits {
    /// Maximum number of keys passed to the caller.
    pub(crate) visited: Option<usize>,
    /// Number of keys after which counting may stop. The keys passed to the caller are always counted.
    pub(crate) counted: Option<usize>,
}

/// The key count and store revision that a scan of a key range reports, as in etcd's `RangeResponse`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Visited {
    /// Number of keys in the range, including those beyond the limit on returned keys.
    pub(crate) count: i64,
    /// The store's current revision when the scan began.
    pub(crate) current: i64,
}

/// A key's state and lease ID before a change, or `None` if the key did not exist.
pub(crate) type Previous = Option<(KeyState, i64)>;

#[derive(Debug)]
pub(crate) struct Index {
    state: IndexLock,
    // Copies of the revisions in `state`, which can be read without the lock. They are written under the
    // lock.
    current: AtomicI64,
    compacted: AtomicI64,
    /// Number of times that installing a Raft snapshot has replaced the index. Written only while `state` is
    /// locked.
    installs: AtomicU64,
    /// The revisions that compactions must leave readable.
    pub(crate) holds: Arc<Holds>,
}

impl Index {
    pub(crate) fn new(state: IndexContent, on_wait: Option<OnWait>) -> Self {
        Index {
            current: AtomicI64::new(state.current),
            compacted: AtomicI64::new(state.compacted),
            state: IndexLock {
                content: RwLock::new(state),
                is_installing: false.into(),
                on_wait: on_wait.unwrap_or(|wait| wait()),
            },
            installs: AtomicU64::new(0),
            holds: Arc::default(),
        }
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.state.is_installing.load(Ordering::Acquire)
    }

    pub(crate) fn set_installing(&self, is_installing: bool) {
        self.state.is_installing.store(is_installing, Ordering::Release);
    }

    /// The newest revision that readers can see.
    pub(crate) fn current(&self) -> i64 {
        self.current.load(Ordering::Acquire)
    }

    /// The compacted revision, or -1 if there was no compaction.
    pub(crate) fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// Like [`Self::compacted`], but first waits for any snapshot that is being installed.
    pub(crate) fn compacted_after_install(&self) -> i64 {
        self.state.read().compacted
    }

    /// Like [`Self::compacted_after_install`], but returns `None` instead of waiting.
    pub(crate) fn compacted_unless_installing(&self) -> Option<i64> {
        self.state.read_unless_installing().map(|state| state.compacted)
    }

    /// Returns the sum of the hashes of all existing keys, including changes that readers cannot see yet.
    /// Members compare it to detect inconsistent data; see [logical
    /// digest](crate::integrity::logical_digest).
    pub(crate) fn digest(&self) -> u64 {
        self.state.read().digest
    }

    pub(crate) fn live(&self) -> i64 {
        let state = self.state.read();
        let all = (Bound::Unbounded, Bound::Unbounded);
        state.keys.count(all, state.current, CountLimits::default()).0
    }

    /// Blocks the writer until the guard is dropped.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, IndexContent> {
        self.state.read()
    }

    /// Blocks all readers until the guard is passed to [`Self::replace`] or [`Self::unlock`].
    pub(crate) fn lock(&self) -> RwLockWriteGuard<'_, IndexContent> {
        self.state.write()
    }

    /// Makes the changes made under [`Self::lock`] visible to readers, and releases the lock.
    pub(crate) fn unlock(&self, guard: RwLockWriteGuard<'_, IndexContent>) {
        let previous = self.current();
        let current = guard.current;
        assert!(current >= previous, "the revision went backwards from {previous} to {current}");
        self.store_revisions(&guard);
        RwLockWriteGuard::unlock_fair(guard);
    }

    fn store_revisions(&self, guard: &IndexContent) {
        self.current.store(guard.current, Ordering::Release);
        self.compacted.store(guard.compacted, Ordering::Release);
    }

    pub(crate) fn replace(
        &self,
        mut guard: RwLockWriteGuard<'_, IndexContent>,
        state: IndexContent,
    ) {
        *guard = state;
        self.installs.fetch_add(1, Ordering::Relaxed);
        self.store_revisions(&guard);
    }

    /// Calls `each`, in key order, for the keys in `range` that exist at revision `at`, and counts them, up
    /// to the given limits. `each` also receives the key's lease, or `None` if the key has changed since
    /// `at`, because the index keeps only the newest lease.
    ///
    /// An `at` of 0 or less means the current revision. If `hold` is true, the lock is held for the whole
    /// scan.
    ///
    /// Fails with [`Error::Compacted`] or [`Error::FutureRevision`] if `at` cannot be read. Without `hold`, a
    /// concurrent compaction can cause the former even for the current revision, and the caller should retry.
    pub(crate) fn visit(
        &self,
        range: KeyRange<'_>,
        at: i64,
        limits: VisitLimits,
        hold: bool,
        mut each: impl FnMut(&[u8], KeyState, Option<i64>),
    ) -> Result<Visited> {
        let slice = if hold { usize::MAX } else { SLICE };
        let mut state = self.state.read();
        let current = state.current;
        let at = if at <= 0 { current } else { at };
        state.check(at)?;
        let mut walk = Walk::new(range, Revision::new(at + 1, 0), limits);
        loop {
            if let Some(count) = walk.advance(&state, slice, &mut each) {
                return Ok(Visited { count, current });
            }
            if hold {
                continue;
            }
            drop(state);
            state = self.state.read();
            if at < state.compacted {
                return Err(Error::Compacted { requested: at, compacted: state.compacted });
            }
        }
    }

    /// Calls `each` for every key in `range` that has any revision in the index, with its state at revision
    /// `at`, until `each` returns false. Returns the revision that was read: `at`, or the current one if `at`
    /// is 0 or less.
    ///
    /// Fails like [`visit`](Index::visit) without `hold`.
    pub(crate) fn visit_histories(
        &self,
        range: KeyRange<'_>,
        at: i64,
        mut each: impl FnMut(&[u8], Option<KeyState>, &KeyIndex) -> bool,
    ) -> Result<i64> {
        let at = if at <= 0 { self.current() } else { at };
        let mut resume = None;
        let mut should_continue = true;
        loop {
            let state = self.state.read();
            state.check(at)?;
            resume = state.slice(range, resume.as_deref(), SLICE, |key, entry| {
                should_continue = each(key, entry.get(at), entry);
                should_continue
            });
            if resume.is_none() || !should_continue {
                return Ok(at);
            }
        }
    }

    /// Estimates the bytes of memory used by existing keys and by deleted keys, in that order.
    pub(crate) fn memory_bytes(&self) -> (u64, u64) {
        let all = KeyRange::new(&[], &[0]);
        let mut resume = None;
        let mut existing = 0;
        let mut deleted = 0;
        loop {
            let state = self.state.read();
            resume = state.slice(all, resume.as_deref(), SLICE, |key, entry| {
                if entry.exists() {
                    existing += entry.memory_bytes(key) as u64;
                } else {
                    deleted += entry.memory_bytes(key) as u64;
                }
                true
            });
            if resume.is_none() {
                return (existing, deleted);
            }
        }
    }

    /// Calls `each` with the key, state and lease of the keys in `range`, including the open transaction's
    /// changes. Only the writer may call this, because the index must not change during the call.
    pub(crate) fn visit_latest(
        &self,
        range: KeyRange<'_>,
        limit: Option<usize>,
        mut each: impl FnMut(&[u8], KeyState, i64),
    ) -> i64 {
        let limit = limit.map_or(i64::MAX, |limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let mut count = 0;
        let mut resume = None;
        while count < limit {
            let state = self.state.read();
            resume =
                state.slice_at(range, resume.as_deref(), Some(i64::MAX), SLICE, |key, entry| {
                    if let Some((key_state, lease)) = entry.latest() {
                        each(key, key_state, lease);
                        count += 1;
                    }
                    count < limit
                });
            if resume.is_none() {
                return count;
            }
        }
        let state = self.state.read();
        let (rest, _) = state.count(range, resume.as_deref(), i64::MAX, CountLimits::default());
        count + rest
    }

    /// Returns the newest state of a key, including changes above the current revision.
    pub(crate) fn latest(&self, key: &[u8]) -> Previous {
        self.state.read().keys.get(key)?.latest()
    }

    /// Calls `each` with the next keys that exist in `range` now, after the key `resume`, until it returns
    /// false. Returns the key to resume after, or `None` at the end. Only the writer may call this.
    pub(crate) fn visit_next_keys(
        &self,
        range: KeyRange<'_>,
        resume: Option<&[u8]>,
        mut each: impl FnMut(&[u8]) -> bool,
    ) -> Option<Key> {
        let state = self.state.read();
        state.slice_at(range, resume, Some(i64::MAX), SLICE, |key, entry| {
            !entry.exists() || each(key)
        })
    }

    /// Adds a put at `revision`, which must be the newest, and returns the key's previous state. Readers see
    /// the put only after `publish`. The `length` callback receives the previous state and returns the
    /// encoded size of the new key-value pair.
    pub(crate) fn put(
        &self,
        key: &[u8],
        revision: Revision,
        lease: i64,
        length: impl FnOnce(Previous) -> u32,
    ) -> Previous {
        let mut state = self.state.write();
        debug_assert!(revision.main > state.current, "a change must be above the current revision");
        let (previous, latest) = state.keys.change(key, revision.main, |slot| match slot {
            KeySlot::Taken(entry) => {
                let previous = entry.latest();
                entry.put(revision, lease, length(previous));
                (previous, entry.latest())
            }
            KeySlot::Free(vacancy) => {
                let first = KeyState {
                    modified: revision,
                    created: revision.main,
                    version: 1,
                    length: length(None),
                };
                vacancy.insert(KeyIndex::new(first, lease));
                (None, Some((first, lease)))
            }
        });
        state.note(key, previous, latest);
        previous
    }

    /// Adds unpublished tombstones for those of `keys` that exist, and returns the previous state of each
    /// key. The first tombstone gets `revision`, and each further one the next sub-revision. Readers are
    /// blocked during the call, so pass only a few keys at a time.
    pub(crate) fn delete<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        mut revision: Revision,
    ) -> Vec<Previous> {
        let mut state = self.state.write();
        debug_assert!(revision.main > state.current, "a change must be above the current revision");
        let previous = keys
            .map(|key| {
                let previous = state.delete(key, revision);
                revision.sub += i64::from(previous.is_some());
                previous
            })
            .collect();
        RwLockWriteGuard::unlock_fair(state);
        previous
    }

    /// Makes all changes up to `revision` visible.
    pub(crate) fn publish(&self, revision: i64) {
        let mut state = self.state.write();
        let current = state.current;
        assert!(revision > current, "new revision {revision} must be above the current {current}");
        state.current = revision;
        self.current.store(revision, Ordering::Release);
    }

    /// Sets the compacted revision. Reads below it fail from then on. Returns the previous one.
    ///
    /// Fails with [`Error::Compacted`] if `revision` is already compacted, and with [`Error::FutureRevision`]
    /// if it is above the current revision.
    pub(crate) fn begin_compaction(&self, revision: i64) -> Result<i64> {
        let mut state = self.state.write();
        if revision <= state.compacted {
            return Err(Error::Compacted { requested: revision, compacted: state.compacted });
        }
        state.check(revision)?;
        self.compacted.store(revision, Ordering::Release);
        let previous = state.compacted;
        state.set_compacted(revision);
        Ok(previous)
    }

    /// Returns, in order, the revisions at or below `at` that a `HashKV` at `at` includes. No compaction may
    /// run at the same time.
    pub(crate) fn keep(&self, at: i64) -> Vec<Revision> {
        let everything = KeyRange::new(b"", b"\0");
        // Allocate once: a growing vector would need up to three times the memory.
        let mut revisions = Vec::with_capacity(usize::try_from(self.live()).unwrap_or(0));
        let mut resume = None;
        loop {
            let state = self.state.read();
            let next = state.slice(everything, resume.as_deref(), SLICE, |_, entry| {
                revisions.extend(entry.keep(at));
                true
            });
            if next.is_none() {
                revisions.sort_unstable();
                return revisions;
            }
            resume = next;
        }
    }
}

#[cfg(test)]
mod tests;
