//! The store's single writer, and its transactions.

mod delete;
mod install;

use std::sync::Arc;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;

use crate::backend::schema::Table;
use crate::error::{Error, Result};
use crate::index::KeyRange;
use crate::jobs::{self, FINISHED, Job, SCHEDULED};
use crate::lease::LeaseChange;
use crate::options::Position;
use crate::parts::{OpenStore, StoreParts};
use crate::pin::Pin;
use crate::read::{self, Fetch, RangeOptions, RangeResult, View};
use crate::revision::{RevKey, Revision};
use crate::storage::records::TableChange;
use crate::store::Store;

/// Once the puts since the last commit use this many bytes, they are written early to free the memory.
/// Requests of the default size reach this only by copying stored values, as a put with `ignore_value` does.
const UNCOMMITTED_PUT_BYTES: usize = if cfg!(test) { 256 << 10 } else { 4 << 20 };

/// The metadata of the key-value pair that a put replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrevKv {
    pub create_revision: i64,
    /// The revision of the previous change.
    pub mod_revision: i64,
    /// Number of changes since the key was created.
    pub version: i64,
    /// The ID of the key's lease, or 0 if it had none.
    pub lease: i64,
}

/// The only handle that can change the store. There is exactly one per store.
pub struct Writer {
    store: Arc<OpenStore>,
    /// True if there was a change since the last commit.
    open: bool,
    /// Size of the puts that the flush thread cannot write before the next commit.
    put_bytes: usize,
    /// Compactions to start at the next commit.
    jobs: Vec<Job>,
    /// The [revision times](crate::times) before this revision need no more thinning.
    pub(crate) thinned_until: i64,
}

impl Writer {
    pub(crate) fn new(store: Arc<OpenStore>) -> Self {
        Writer { store, open: false, put_bytes: 0, jobs: Vec::new(), thinned_until: 0 }
    }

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

    /// Sets `key` in a metadata table. Readers see the change at once, and it becomes durable with the flush
    /// after the next commit.
    pub fn table_put(&mut self, table: Table, key: Bytes, value: Bytes) {
        self.open_unit();
        let parts = &self.store.parts;
        parts.ledger.set(table, &key, &value);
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

    /// Compacts at `revision`, so that reads below it fail from now on. After the next [`Self::commit`], the
    /// obsolete records are removed in the background; see [`crate::Store::wait_compacted`].
    ///
    /// Fails with [`Error::Compacted`] if `revision` is already compacted, and with [`Error::FutureRevision`]
    /// if it is above the current revision. Source: etcd `KV.Compact`.
    pub fn compact(&mut self, revision: i64) -> Result<()> {
        let previous = self.store.parts.index.begin_compaction(revision)?;
        self.schedule(revision, previous);
        Ok(())
    }

    /// Saves `revision` as the requested compaction, and queues its background job for the next commit.
    /// `previous` is the compacted revision before this compaction.
    pub(crate) fn schedule(&mut self, revision: i64, previous: i64) {
        let parts = &self.store.parts;
        let scheduled = parts.ledger.get(Table::Meta, SCHEDULED);
        let previous_finished = scheduled == parts.ledger.get(Table::Meta, FINISHED);
        let value = jobs::encode_revision(revision);
        self.table_put(Table::Meta, Bytes::from_static(SCHEDULED), value);
        self.compact_times(revision);
        self.jobs.push(Job { revision, previous, previous_finished });
    }

    /// Records the Unix time of the command being applied, which dates its revision in a
    /// [backup](crate::Store::changes).
    pub fn set_command_time(&mut self, seconds: i64) {
        self.store.parts.edits.set_command_time(seconds);
    }

    /// Marks the end of the command at log `index`. Its table changes are tagged with the current revision,
    /// so that a [backup](crate::Store::changes) can restore the tables as of any revision.
    pub fn end_command(&mut self, index: u64) {
        let parts = &self.store.parts;
        parts.edits.end_command(index, parts.index.current());
    }

    /// Groups all changes since the last call into one atomic batch that ends at the Raft log `position`. A
    /// crash keeps all of them or none. They become durable later, in the background; see
    /// [`crate::Store::flush`].
    pub fn commit(&mut self, position: Position) {
        let parts = &self.store.parts;
        parts.edits.end_command(position.index, parts.index.current());
        parts.records.commit(position.clone());
        parts.ledger.close_unit(position);
        self.open = false;
        self.put_bytes = 0;
        // Most commits schedule no compaction, so avoid waking the compaction thread.
        if !self.jobs.is_empty() {
            parts.queue.extend(self.jobs.drain(..));
        }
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

/// A transaction that puts and deletes keys. Its reads see its own changes, but other readers see them only
/// after [`WriteTxn::end`].
///
/// A transaction cannot be rolled back. Dropping it also ends it.
pub struct WriteTxn<'a> {
    writer: &'a mut Writer,
    main: i64,
    /// Number of this transaction's changes that were moved out of `records` early, to limit the memory that
    /// a large transaction uses.
    staged: usize,
    /// The changes that have not been passed to the store, in order of their `sub` revisions.
    records: Vec<(RevKey, Bytes)>,
    /// Bytes of memory used by the tombstones in `records`.
    tombstone_bytes: usize,
    lease_changes: Vec<LeaseChange>,
}

impl WriteTxn<'_> {
    /// Reads like [`crate::Store::range`]. If `options.revision` is 0 or less, the result includes
    /// this transaction's changes.
    ///
    /// Fails if the revision is compacted or in the future, or on a storage error.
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

    /// Pins the state that [`Self::range`] would read at `revision`. Read from the pin only after the
    /// transaction has ended.
    ///
    /// Fails if the revision is compacted or in the future.
    pub fn pin(&self, revision: i64) -> Result<Pin> {
        let before = if revision <= 0 || revision == self.current() {
            self.next()
        } else {
            Revision::new(revision.saturating_add(1), 0)
        };
        Pin::new(&self.writer.store.parts, before)
    }

    /// Returns the current key-value pair of `key`, including this transaction's changes.
    ///
    /// Fails only on a storage error.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        let index = &self.writer.store.parts.index;
        let Some((key_state, _)) = index.latest(key) else {
            return Ok(None);
        };
        let revision = key_state.modified;
        let Some(record) = self.fetch(revision)? else {
            let place = format!("the record of {revision}");
            return Err(Error::corrupt(
                place,
                "the record is in the key index but missing from the data files",
            ));
        };
        KeyValue::decode(record)
            .map(Some)
            .map_err(|error| Error::corrupt(format!("the record of {revision}"), error.to_string()))
    }

    /// Returns the revisions, version and lease of `key`, or `None` if it does not exist. Reads only the
    /// index, so it is faster than [`Self::get`].
    pub fn head(&self, key: &[u8]) -> Option<PrevKv> {
        self.writer.store.parts.index.latest(key).map(prev_kv)
    }

    /// Sets `key`, and returns the metadata of the key-value pair that it replaces. To get the old value,
    /// call [`Self::get`] first. `lease` is not validated, and 0 means no lease.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<Option<PrevKv>> {
        if self.writer.put_bytes >= UNCOMMITTED_PUT_BYTES {
            self.stage_records();
        }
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
            // A record is no larger than the log entry that carried it, so its length always fits.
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
        let encoded = record.encode_to_vec();
        self.writer.put_bytes += encoded.len();
        self.records.push((revision.key(), encoded.into()));
        Ok(previous)
    }

    /// Returns the keys that this transaction has detached from a lease without attaching them to another,
    /// each with its former lease, in order.
    pub fn detached(&self) -> Vec<(Bytes, i64)> {
        self.lease_changes
            .iter()
            .filter(|change| change.to == 0)
            .map(|change| (change.key.clone(), change.from))
            .collect()
    }

    /// Returns the keys whose lease this transaction has changed, in the order of the changes.
    pub fn lease_changes(&self) -> &[LeaseChange] {
        &self.lease_changes
    }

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
            // `drop` calls `publish` again, and must find no changes.
            self.staged = 0;
            let for_watchers = parts.hub.has_synced_watchers().then(|| records.clone());
            debug_assert_eq!(
                self.main,
                parts.index.current() + 1,
                "the revision changed during the transaction"
            );
            parts.records.stage(records, Vec::new());
            parts.index.publish(self.main);
            parts.hub.publish(self.main, for_watchers);
        }
        current
    }

    /// Lets the flush thread write the records of this transaction, and of earlier ones since the last
    /// commit, to free their memory. They become durable only with the next commit. Blocks if the disk is
    /// behind.
    fn stage_records(&mut self) {
        self.tombstone_bytes = 0;
        self.writer.put_bytes = 0;
        self.writer.open_unit();
        let records = std::mem::take(&mut self.records);
        self.staged += records.len();
        let parts = self.writer.parts();
        parts.hub.stage(&records);
        parts.records.stage_part(records);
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

    /// Returns the record that this transaction wrote at `revision`, if it is still in the transaction's
    /// buffer.
    fn unstaged(&self, revision: Revision) -> Option<Bytes> {
        if revision.main != self.main {
            return None;
        }
        let sub = usize::try_from(revision.sub).ok()?;
        let (_, record) = self.records.get(sub.checked_sub(self.staged)?)?;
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
