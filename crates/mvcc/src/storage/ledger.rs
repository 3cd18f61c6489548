//! The small tables and their log position, in memory.
//!
//! A snapshot needs both as of the same commit. So the ledger tracks whether a flush unit is open, which is
//! from the writer's first change after a commit until the next commit.

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::backend::schema::Table;
use crate::integrity::logical_digest::entry_hash;
use crate::options::Position;
use crate::storage::tables::Tables;

/// The metadata tables (leases, users and so on) in memory, with the Raft log position of the last commit.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    state: Mutex<LedgerContent>,
    // Signalled at each commit, for snapshots and hashes that wait for a committed state.
    closed: Condvar,
}

#[derive(Debug, Default)]
struct LedgerContent {
    tables: Tables,
    applied: Option<Position>,
    open: bool,
    /// The sum of the hashes of all table entries. Members compare it to detect inconsistent data.
    digest: u64,
}

impl LedgerContent {
    /// Sets a value, or removes it if `value` is `None`, and updates the sum of the entries' hashes.
    fn change(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        let replaced = self.tables.change(table, key, value);
        let [added, removed] =
            [value, replaced.as_deref()].map(|it| it.map_or(0, |it| entry_hash(table, key, it)));
        self.digest = self.digest.wrapping_add(added).wrapping_sub(removed);
    }
}

impl Ledger {
    /// Replaces all metadata tables and the applied Raft log position. Wakes the threads that are waiting for
    /// a commit.
    pub(crate) fn replace(&self, tables: Tables, applied: Option<Position>) {
        let hashes = tables.entries().map(|(table, key, value)| entry_hash(table, &key, &value));
        let digest = hashes.fold(0, u64::wrapping_add);
        *self.state.lock() = LedgerContent { tables, applied, open: false, digest };
        self.closed.notify_all();
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.state.lock().tables.get(table, key)
    }

    /// Calls `read` with the tables, which blocks the writer.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Tables) -> T) -> T {
        read(&self.state.lock().tables)
    }

    pub(crate) fn set(&self, table: Table, key: &[u8], value: &[u8]) {
        self.state.lock().change(table, key, Some(value));
    }

    pub(crate) fn remove(&self, table: Table, key: &[u8]) {
        self.state.lock().change(table, key, None);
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
    pub(crate) fn committed<T>(&self, and: impl FnOnce() -> T) -> (Tables, Option<Position>, T) {
        self.committed_unless(and, |_| false)
    }

    /// Like [`committed`](Ledger::committed), but saves copying the tables when they are not needed: they are
    /// returned empty if `skip` returns true for the callback's result.
    pub(crate) fn committed_unless<T>(
        &self,
        and: impl FnOnce() -> T,
        skip: impl FnOnce(&T) -> bool,
    ) -> (Tables, Option<Position>, T) {
        let mut state = self.state.lock();
        while state.open {
            self.closed.wait(&mut state);
        }
        let result = and();
        if skip(&result) {
            return (Tables::default(), state.applied.clone(), result);
        }
        (state.tables.clone(), state.applied.clone(), result)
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
        let set = |name, value| ledger.set(Table::Meta, name, value);
        ledger.open_unit();
        set(b"a", b"1");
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
            set(b"b", b"1");
            ledger.close_unit(position(7));
            let (entries, applied, locked) = taken.recv().expect("a snapshot");
            assert_eq!((entries.count(Table::Meta), applied), (2, Some(position(7))));
            assert!(locked);
        });
    }
}
