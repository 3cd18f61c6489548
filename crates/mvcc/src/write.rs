//! The writer and its transactions. There is only one writer.

mod delete;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;

use crate::backend::schema::Table;
use crate::compaction;
use crate::error::{Error, Result};
use crate::index::restore::{build_index, resume};
use crate::index::{IndexContent, KeyRange};
use crate::jobs::{self, FINISHED, Job, SCHEDULED};
use crate::lease::LeaseChange;
use crate::options::Position;
use crate::parts::{OpenStore, StoreParts};
use crate::pin::Pin;
use crate::read::{self, Fetch, RangeOptions, RangeResult, View};
use crate::revision::{RevKey, Revision};
use crate::storage::records::Prepared;
use crate::storage::records::TableChange;
use crate::store::Store;

/// Data of the pair that a put has replaced, without its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrevKv {
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision of the previous change.
    pub mod_revision: i64,
    /// Number of changes since the key was created.
    pub version: i64,
    /// Its lease, or 0 if it had none.
    pub lease: i64,
}

/// The only way to change the store.
pub struct Writer {
    store: Arc<OpenStore>,
    /// True if there was a change since the last commit.
    open: bool,
    /// Compactions to start at the next commit.
    jobs: Vec<Job>,
}

impl Writer {
    pub(crate) fn new(store: Arc<OpenStore>) -> Self {
        Writer { store, open: false, jobs: Vec::new() }
    }

    /// Returns the read side.
    pub fn store(&self) -> Store {
        Store::of(self.store.clone())
    }

    /// Starts a transaction. All its changes get the same revision.
    pub fn txn(&mut self) -> WriteTxn<'_> {
        let main = self.store.parts.index.current() + 1;
        WriteTxn {
            writer: self,
            main,
            staged: 0,
            tombstone_bytes: 0,
            records: Vec::new(),
            lease_changes: Vec::new(),
        }
    }

    /// Sets `key` in a small table. Readers see it at once. It becomes durable with the unit's
    /// flush.
    pub fn table_put(&mut self, table: Table, key: Bytes, value: Bytes) {
        self.open_unit();
        let parts = &self.store.parts;
        parts.ledger.set(table, key.clone(), value.clone());
        parts.edits.add(table, &key, Some(&value));
        parts.records.stage(Vec::new(), vec![TableChange { table, key, value: Some(value) }]);
    }

    /// Removes `key` from a small table, in the same way as [`Self::table_put`].
    pub fn table_delete(&mut self, table: Table, key: &[u8]) {
        self.open_unit();
        let parts = &self.store.parts;
        parts.ledger.remove(table, key);
        let key = Bytes::copy_from_slice(key);
        parts.edits.add(table, &key, None);
        parts.records.stage(Vec::new(), vec![TableChange { table, key, value: None }]);
    }

    /// Compacts at `revision`: reads below it fail from now on. The next [`Self::commit`] makes the
    /// compaction part of a unit. After that, records that are not visible any more are removed in
    /// the background; see [`crate::Store::wait_compacted`].
    ///
    /// Errors: [`Error::Compacted`] unless `revision` is above the compacted revision, and
    /// [`Error::FutureRevision`] above the current one. Source: etcd `KV.Compact`.
    pub fn compact(&mut self, revision: i64) -> Result<()> {
        let previous = self.store.parts.index.begin_compaction(revision)?;
        self.schedule(revision, previous);
        Ok(())
    }

    /// Schedules the removal of records after the compacted revision was raised from `previous`.
    pub(crate) fn schedule(&mut self, revision: i64, previous: i64) {
        let parts = &self.store.parts;
        let scheduled = parts.ledger.get(Table::Meta, SCHEDULED);
        let previous_finished = scheduled == parts.ledger.get(Table::Meta, FINISHED);
        let value = jobs::encode_revision(revision);
        self.table_put(Table::Meta, Bytes::from_static(SCHEDULED), value);
        self.compact_times(revision);
        self.jobs.push(Job { revision, previous, previous_finished });
    }

    /// Notes the time of a command in seconds since 1970, for a [backup](crate::Store::changes).
    pub fn tell_time(&mut self, seconds: i64) {
        self.store.parts.edits.tell_time(seconds);
    }

    /// Ends the command at a log index, so that its changes of small tables get the current revision for a
    /// [backup](crate::Store::changes).
    pub fn end_command(&mut self, index: u64) {
        let parts = &self.store.parts;
        parts.edits.end_command(index, parts.index.current());
    }

    /// Closes the unit. It has all changes since the last call, and ends at `position` in the log.
    /// A crash keeps all of it or nothing. It is not durable on return, because the flush thread
    /// writes it later; see [`crate::Store::flush`].
    pub fn commit(&mut self, position: Position) {
        let parts = &self.store.parts;
        parts.edits.end_command(position.index, parts.index.current());
        parts.records.commit(position.clone());
        parts.ledger.close_unit(position);
        self.open = false;
        // Most units have no jobs, and the compaction thread can sleep.
        if !self.jobs.is_empty() {
            parts.queue.extend(self.jobs.drain(..));
        }
    }

    /// Replaces the whole content by that of a snapshot file for `position`. The file is checked
    /// first. On return the new content is durable, and all clones of the store use it. A crash
    /// leaves either the old content or the new.
    ///
    /// Errors: [`Error::Corrupt`] or [`Error::NewerFormat`] for the file; nothing is changed then.
    /// [`Error::Io`], [`Error::Engine`].
    pub fn install(&mut self, snapshot: &Path, position: Position) -> Result<()> {
        let mut file = File::open(snapshot).map_err(|error| Error::io(snapshot, error))?;
        self.switch_to(self.store().prepare(&mut file, position)?)
    }

    /// The same as [`install`](Writer::install), for a snapshot that [`Store::prepare`] has written.
    ///
    /// Errors: faults of this member.
    pub fn switch_to(&mut self, prepared: Prepared) -> Result<()> {
        let parts = &self.store.parts;
        self.jobs.clear();
        parts.queue.interrupt();
        // Readers wait from here on, until the whole new content is visible.
        let _gate = parts.keep_gate.lock();
        let mut guard = parts.index.lock();
        parts.marks.clear();
        let recovered = parts.records.finish_install(prepared)?;
        // Freed first, because there may be no memory for two indexes.
        *guard = IndexContent::default();
        let write_back = &parts.records.write_back;
        let mut state = write_back.report_damage(build_index(&write_back.segments()))?;
        let unfinished = resume(&mut state, &recovered.tables)?;
        let index = recovered.position.as_ref().map_or(0, |at| at.index);
        parts.edits.reset(index, state.compacted(), state.current());
        parts.ledger.replace(recovered.tables, recovered.position);
        parts.queue.set_finished(state.compacted());
        let current = state.current();
        parts.index.replace(guard, state);
        parts.hub.reset(current);
        self.open = false;
        if let Some(job) = unfinished {
            compaction::resume(parts, job)?;
        }
        parts.mark(index);
        Ok(())
    }

    pub(crate) fn parts(&self) -> &StoreParts {
        &self.store.parts
    }

    pub(crate) fn open_unit(&mut self) {
        if !self.open {
            self.store.parts.ledger.open_unit();
            self.open = true;
        }
    }
}

/// A transaction that changes pairs. Its reads see its own changes. Other readers see them only
/// after [`WriteTxn::end`].
///
/// A transaction cannot be rolled back. Dropping it also ends it.
pub struct WriteTxn<'a> {
    writer: &'a mut Writer,
    main: i64,
    /// Number of changes that a large deletion has already passed to the store.
    staged: usize,
    /// The changes after those, in order of their `sub` revisions.
    records: Vec<(RevKey, Bytes)>,
    /// The memory of the tombstones among them.
    tombstone_bytes: usize,
    lease_changes: Vec<LeaseChange>,
}

impl WriteTxn<'_> {
    /// Reads like [`crate::Store::range`]. If `options.revision` is 0 or less, the result includes
    /// this transaction's changes.
    ///
    /// Errors: [`Error::Compacted`], [`Error::FutureRevision`], and faults of this member.
    pub fn range(
        &self,
        key: &[u8],
        range_end: &[u8],
        options: &RangeOptions,
    ) -> Result<RangeResult> {
        let pending = self.current();
        let view = match options.revision {
            revision if revision <= 0 || revision == pending => View::Pending(pending),
            revision => View::At(revision),
        };
        let index = &self.writer.store.parts.index;
        let range = KeyRange::new(key, range_end);
        let mut result = read::range(index, view, range, options, self)?;
        result.revision = pending;
        Ok(result)
    }

    /// Keeps the state readable that [`Self::range`] would read at `revision`. Read it only after the end of
    /// the transaction.
    ///
    /// Errors: [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn pin(&self, revision: i64) -> Result<Pin> {
        let before = if revision <= 0 || revision == self.current() {
            self.next()
        } else {
            Revision::new(revision.saturating_add(1), 0)
        };
        Pin::new(&self.writer.store.parts, before)
    }

    /// Returns the current pair, including this transaction's changes.
    ///
    /// Errors: only faults of this member.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        let index = &self.writer.store.parts.index;
        let Some((key_state, _)) = index.latest(key) else {
            return Ok(None);
        };
        let revision = key_state.modified;
        let Some(record) = self.fetch(revision)? else {
            let place = format!("the record of {revision}");
            return Err(Error::corrupt(place, "the segments do not have it, but the index does"));
        };
        KeyValue::decode(record)
            .map(Some)
            .map_err(|error| Error::corrupt(format!("the record of {revision}"), error.to_string()))
    }

    /// Returns the data of `key`'s current pair without its value, or `None` if the key does not
    /// exist. This is faster than [`Self::get`].
    pub fn head(&self, key: &[u8]) -> Option<PrevKv> {
        self.writer.store.parts.index.latest(key).map(prev_kv)
    }

    /// Sets `key`. Returns the data of the replaced pair. To get its value, call [`Self::get`]
    /// before. `lease` is stored as it is, and 0 means none.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<Option<PrevKv>> {
        let revision = self.next();
        let mut record = KeyValue {
            create_revision: self.main,
            mod_revision: self.main,
            version: 1,
            key,
            value,
            lease,
        };
        let index = &self.writer.store.parts.index;
        let previous = index.put(&record.key.clone(), revision, lease, |previous| {
            if let Some((previous, _)) = previous {
                record.create_revision = previous.created;
                record.version = previous.version + 1;
            }
            // A record is never longer than a message of the log.
            u32::try_from(record.encoded_len()).unwrap_or(u32::MAX)
        });
        if let Some((previous, _)) = &previous {
            self.writer.store.parts.records.replaced(previous.modified);
        }
        let previous = previous.map(prev_kv);
        let from = previous.map_or(0, |previous| previous.lease);
        if from != lease {
            self.lease_changes.push(LeaseChange { key: record.key.clone(), from, to: lease });
        }
        self.records.push((revision.key(), record.encode_to_vec().into()));
        Ok(previous)
    }

    /// Returns the deleted keys that had a lease, with the lease, in order of deletion.
    pub fn detached(&self) -> Vec<(Bytes, i64)> {
        let detached = self.lease_changes.iter().filter(|change| change.to == 0);
        detached.map(|change| (change.key.clone(), change.from)).collect()
    }

    /// Returns the keys whose lease this transaction has changed, in the order of the changes.
    pub fn lease_changes(&self) -> &[LeaseChange] {
        &self.lease_changes
    }

    /// Returns true if the transaction has changes.
    pub fn changed(&self) -> bool {
        self.next().sub > 0
    }

    /// The revision of this transaction's changes.
    pub fn main(&self) -> i64 {
        self.main
    }

    /// Publishes the changes and returns the current revision. If there are changes, that is
    /// [`Self::main`].
    pub fn end(mut self) -> i64 {
        self.publish()
    }

    fn publish(&mut self) -> i64 {
        let current = self.current();
        if self.changed() {
            self.writer.open_unit();
            let parts = &self.writer.store.parts;
            let records = std::mem::take(&mut self.records);
            // Makes the call that follows from `drop` do nothing.
            self.staged = 0;
            let watched = parts.hub.is_listened_to().then(|| records.clone());
            parts.records.stage(records, Vec::new());
            parts.index.publish(self.main);
            parts.hub.publish(self.main, watched);
        }
        current
    }

    /// The revision that reads in this transaction see.
    fn current(&self) -> i64 {
        if self.changed() { self.main } else { self.main - 1 }
    }

    fn next(&self) -> Revision {
        Revision::new(self.main, (self.staged + self.records.len()) as i64)
    }

    fn fetch(&self, revision: Revision) -> Result<Option<Bytes>> {
        match self.unstaged(revision) {
            Some(record) => Ok(Some(record)),
            None => self.writer.store.parts.records.get(revision),
        }
    }

    /// Returns a record that only this transaction has.
    fn unstaged(&self, revision: Revision) -> Option<Bytes> {
        if revision.main != self.main {
            return None;
        }
        let place = usize::try_from(revision.sub).ok()?;
        let (_, record) = self.records.get(place.checked_sub(self.staged)?)?;
        Some(record.clone())
    }
}

impl Fetch for WriteTxn<'_> {
    fn all(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>> {
        let mut records = self.writer.store.parts.records.all(revisions)?;
        for (record, revision) in records.iter_mut().zip(revisions) {
            if record.is_none() {
                *record = self.unstaged(*revision);
            }
        }
        Ok(records)
    }
}

impl Drop for WriteTxn<'_> {
    fn drop(&mut self) {
        self.publish();
    }
}

fn prev_kv((key_state, lease): (crate::index::key_index::KeyState, i64)) -> PrevKv {
    PrevKv {
        create_revision: key_state.created,
        mod_revision: key_state.modified.main,
        version: key_state.version,
        lease,
    }
}
