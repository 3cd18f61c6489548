//! The small tables and their log position, in memory.
//!
//! A snapshot needs both as of the same commit. So the ledger tracks whether a flush unit is open, which is
//! from the writer's first change after a commit until the next commit.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::backend::schema::Table;
use crate::integrity::logical_digest::entry_hash;
use crate::options::Position;

/// Entries of the metadata tables (leases, users and so on), as `(table, key, value)`.
pub(crate) type Entries = Vec<(Table, Bytes, Bytes)>;

/// The metadata tables (leases, users and so on) in memory, with the Raft log position of the last commit.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    state: Mutex<LedgerContent>,
    // Signalled at each commit, for snapshots and hashes that wait for a committed state.
    closed: Condvar,
}

#[derive(Debug, Default)]
struct LedgerContent {
    tables: BTreeMap<Table, BTreeMap<Bytes, Bytes>>,
    applied: Option<Position>,
    open: bool,
    /// The sum of the hashes of all table entries. Members compare it to detect inconsistent data.
    digest: u64,
}

impl LedgerContent {
    /// Sets a value, or removes it if `value` is `None`, and updates the sum of the entries' hashes.
    fn change(&mut self, table: Table, key: Bytes, value: Option<Bytes>) {
        let hash = |value: &Bytes| entry_hash(table, &key, value);
        self.digest = self.digest.wrapping_add(value.as_ref().map_or(0, hash));
        let entries = self.tables.entry(table).or_default();
        let replaced = match value {
            Some(value) => entries.insert(key.clone(), value),
            None => entries.remove(&key),
        };
        self.digest = self.digest.wrapping_sub(replaced.as_ref().map_or(0, hash));
    }
}

impl Ledger {
    /// Replaces all metadata tables and the applied Raft log position. Wakes the threads that are waiting for
    /// a commit.
    pub(crate) fn replace(&self, entries: Entries, applied: Option<Position>) {
        let mut state = LedgerContent { applied, ..LedgerContent::default() };
        for (table, key, value) in entries {
            state.change(table, key, Some(value));
        }
        *self.state.lock() = state;
        self.closed.notify_all();
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.state.lock().tables.get(&table)?.get(key).cloned()
    }

    /// Returns all entries of `table`, in order.
    pub(crate) fn scan(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        let state = self.state.lock();
        let entries = state.tables.get(&table).into_iter().flatten();
        entries.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Returns the last entry of `table` whose key begins with `prefix`.
    pub(crate) fn last(&self, table: Table, prefix: &[u8]) -> Option<(Bytes, Bytes)> {
        let state = self.state.lock();
        let entries = state.tables.get(&table)?;
        let end = [prefix, &[0xff; 16]].concat();
        let (key, value) =
            entries.range::<[u8], _>((Bound::Unbounded, Bound::Included(&end[..]))).next_back()?;
        key.starts_with(prefix).then(|| (key.clone(), value.clone()))
    }

    pub(crate) fn set(&self, table: Table, key: Bytes, value: Bytes) {
        self.state.lock().change(table, key, Some(value));
    }

    pub(crate) fn remove(&self, table: Table, key: &[u8]) {
        self.state.lock().change(table, Bytes::copy_from_slice(key), None);
    }

    pub(crate) fn digest(&self) -> u64 {
        self.state.lock().digest
    }

    /// Returns the last Raft log entry whose changes were committed to the store, or `None` for a new store.
    pub(crate) fn applied(&self) -> Option<Position> {
        self.state.lock().applied.clone()
    }

    /// Marks the tables as having uncommitted changes, so that snapshots wait for the next commit.
    pub(crate) fn open_unit(&self) {
        self.state.lock().open = true;
    }

    /// Marks all changes as committed at `position`, and wakes the snapshots that wait for that.
    pub(crate) fn close_unit(&self, position: Position) {
        let mut state = self.state.lock();
        state.applied = Some(position);
        state.open = false;
        // Hand the lock to a waiting thread, so that it runs before the writer begins its next change.
        if self.closed.notify_all() > 0 {
            MutexGuard::unlock_fair(state);
        }
    }

    /// Takes a consistent copy of all metadata tables and the applied Raft log position, first waiting until
    /// the writer has committed. The callback `and` runs before the writer can continue, so its result, which
    /// is also returned, reflects the same state.
    pub(crate) fn committed<T>(&self, and: impl FnOnce() -> T) -> (Entries, Option<Position>, T) {
        self.committed_unless(and, |_| false)
    }

    /// Like [`committed`](Ledger::committed), but saves copying the tables when they are not needed: they are
    /// returned empty if `skip` returns true for the callback's result.
    pub(crate) fn committed_unless<T>(
        &self,
        and: impl FnOnce() -> T,
        skip: impl FnOnce(&T) -> bool,
    ) -> (Entries, Option<Position>, T) {
        let mut state = self.state.lock();
        while state.open {
            self.closed.wait(&mut state);
        }
        let result = and();
        if skip(&result) {
            return (Entries::new(), state.applied.clone(), result);
        }
        let tables = state.tables.iter().flat_map(|(table, entries)| {
            entries.iter().map(|(key, value)| (*table, key.clone(), value.clone()))
        });
        (tables.collect(), state.applied.clone(), result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, RecvTimeoutError};
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_snapshot_waits_for_the_end_of_an_open_unit() {
        let ledger = Ledger::default();
        let position = |index| Position { index, ..Position::default() };
        let set = |name, value| ledger.set(Table::Meta, Bytes::from_static(name), value);
        ledger.open_unit();
        set(b"a", Bytes::from_static(b"1"));
        thread::scope(|scope| {
            let (sender, taken) = mpsc::channel();
            scope.spawn(|| {
                let sender = sender;
                // `locked` reads the same flush unit as the tables, because the writer cannot open the next
                // one.
                sender.send(ledger.committed(|| ledger.state.is_locked())).expect("received");
            });
            // It must not arrive before the end of the flush unit. A slow machine cannot make this fail.
            let early = taken.recv_timeout(Duration::from_millis(100));
            assert_eq!(early.err(), Some(RecvTimeoutError::Timeout));
            set(b"b", Bytes::from_static(b"1"));
            ledger.close_unit(position(7));
            let (entries, applied, locked) = taken.recv().expect("a snapshot");
            assert_eq!((entries.len(), applied), (2, Some(position(7))));
            assert!(locked);
        });
    }
}
