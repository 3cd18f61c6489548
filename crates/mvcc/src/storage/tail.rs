//! The tail: the newest records, which are applied but not yet written to disk, grouped into flush units.
//!
//! ```text
//!  records   2.0  3.0  3.1  4.0 │ 5.0  5.1 │ 6.0            ordered, because revisions only grow
//!  units     ├── position 17 ───┤ ── 18 ───┤ open: no position yet
//!            ▲ chunks are taken here        ▲ appended here
//! ```
//!
//! The flush thread writes one chunk at a time. A chunk normally contains whole flush units and the last
//! one's position. If a unit is larger than a chunk, the chunk contains some of its records and no position,
//! and no commit follows it. Table changes and deletions go into the chunk that completes their unit.
//!
//! A unit that is too large for memory is [split](Tail::split): its records are queued in parts while it is
//! open. No commit follows a part either, so a crash still keeps all of the unit or nothing.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;

use crate::backend::schema::{DurablePosition, Table};
use crate::options::Position;
use crate::revision::{RevKey, Revision};

/// Changes that the compaction thread makes, as opposed to the writer.
#[derive(Debug, Default)]
pub(crate) struct CompactionChanges {
    pub(crate) deletes: Vec<RevKey>,
    pub(crate) tables: Vec<TableChange>,
}

#[derive(Clone, Debug)]
pub(crate) struct TableChange {
    pub(crate) table: Table,
    pub(crate) key: Bytes,
    /// The new value, or `None` to remove the entry.
    pub(crate) value: Option<Bytes>,
}

/// A group of changes that must become durable atomically, and is waiting to be written. Its records are kept
/// in [`Tail::records`].
#[derive(Debug, Default)]
struct Pending {
    records: usize,
    bytes: usize,
    deletes: Vec<RevKey>,
    tables: Vec<TableChange>,
    /// The last Raft log entry that these changes include, or `None` if they do not advance the log position,
    /// like a background compaction's deletions.
    position: Option<Position>,
    /// The newest revision after these changes.
    revision: Revision,
    /// True if these changes are only part of an atomic group, so they must not be made durable on their own.
    is_part: bool,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.records == 0 && self.deletes.is_empty() && self.tables.is_empty()
    }
}

/// The applied changes that are not yet on disk: the queue between the writer and the flush thread.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    records: VecDeque<(RevKey, Bytes)>,
    closed: VecDeque<Pending>,
    open: Pending,
    /// True if some uncommitted changes were queued for writing early, to free their memory.
    is_split: bool,
    /// True if the last write ended in the middle of an atomic group of changes.
    has_written_part: bool,
    /// Number of committed batches since the store was opened. `written_count` is how many of them are
    /// written.
    closed_count: u64,
    written_count: u64,
    /// Size in bytes of the committed changes that are not yet written.
    closed_bytes: usize,
    closed_changes: usize,
    last_commit: Option<Instant>,
    revision: Revision,
}

/// The changes that the flush thread writes in one step.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) records: Vec<(RevKey, Bytes)>,
    pub(crate) deletes: Vec<RevKey>,
    pub(crate) tables: Vec<TableChange>,
    pub(crate) position: Option<Position>,
    /// The newest revision in the chunk. Valid only if `position` is set.
    pub(crate) revision: Revision,
    pub(crate) bytes: usize,
    units: usize,
    changes: usize,
    ends_with_part: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkLimit {
    pub(crate) changes: usize,
    pub(crate) bytes: usize,
}

impl Chunk {
    /// Returns true if the chunk ends with a complete atomic group of changes, so that it can be made
    /// durable.
    pub(crate) fn ends_unit(&self) -> bool {
        self.units > 0 && !self.ends_with_part
    }
}

impl Tail {
    /// Creates an empty queue for the changes that follow the `durable` position.
    pub(crate) fn after(durable: &DurablePosition) -> Self {
        Tail { revision: durable.revision, ..Tail::default() }
    }

    /// Adds changes to the batch that the next [`commit`](Tail::commit) will queue for writing.
    ///
    /// Panics if a revision is not above all earlier ones, which would be a bug in the writer.
    pub(crate) fn stage(&mut self, records: Vec<(RevKey, Bytes)>, tables: Vec<TableChange>) {
        for (key, value) in records {
            assert!(key.revision() > self.revision, "{key:?} after {}", self.revision);
            self.revision = key.revision();
            self.open.bytes += cost(&value);
            self.open.records += 1;
            self.records.push_back((key, value));
        }
        self.stage_tables(tables);
    }

    /// Queues the changes since the last commit for the flush thread, as one atomic batch that ends at the
    /// Raft log `position`.
    pub(crate) fn commit(&mut self, position: Position) {
        self.open.position = Some(position);
        self.last_commit = Some(Instant::now());
        self.is_split = false;
        self.close();
    }

    /// Queues the uncommitted records so far for writing, to free their memory. They become durable only with
    /// the next commit.
    pub(crate) fn split(&mut self) {
        let tables = std::mem::take(&mut self.open.tables);
        self.open.bytes -= table_bytes(&tables);
        self.is_split = true;
        self.close();
        self.stage_tables(tables);
    }

    /// Returns the time of the last commit if flushing may be delayed, and otherwise `None`. It may be
    /// delayed if the waiting changes are few and small, and writing them would free no disk space.
    pub(crate) fn trickle(&self) -> Option<Instant> {
        const UNITS_MAX: usize = 200;
        const BYTES_MAX: usize = 256 << 10;
        let is_small = self.closed.len() <= UNITS_MAX && self.closed_bytes <= BYTES_MAX;
        if is_small && self.closed.iter().all(|unit| unit.deletes.is_empty()) {
            self.last_commit
        } else {
            None
        }
    }

    /// Adds a compaction's changes, and returns true if that queued work for the flush thread. Record
    /// deletions are queued at once. Table changes join the writer's uncommitted changes, if there are any,
    /// to preserve their order.
    pub(crate) fn append(&mut self, aside: CompactionChanges) -> bool {
        let mut unit = Pending { deletes: aside.deletes, ..Pending::default() };
        if self.open.is_empty() && !self.is_split {
            unit.bytes = table_bytes(&aside.tables);
            unit.tables = aside.tables;
        } else {
            self.stage_tables(aside.tables);
        }
        let has_changes = !unit.is_empty();
        if has_changes {
            self.enqueue(unit);
        }
        has_changes
    }

    /// Queues an empty batch, so that the flush thread syncs and commits even though no data has changed. The
    /// writer's uncommitted changes are not included.
    pub(crate) fn close_empty(&mut self) {
        self.enqueue(Pending::default());
    }

    fn stage_tables(&mut self, tables: Vec<TableChange>) {
        // Each small command may rewrite a large entry, such as a role. Only the last version must be kept.
        for change in &tables {
            if change.value.as_ref().is_some_and(|value| value.len() > LARGE_ENTRY_BYTES) {
                let is_same =
                    |it: &mut TableChange| it.table == change.table && it.key == change.key;
                let replaced = Vec::from_iter(self.open.tables.extract_if(.., is_same));
                self.open.bytes -= table_bytes(&replaced);
            }
        }
        self.open.bytes += table_bytes(&tables);
        self.open.tables.extend(tables);
    }

    fn close(&mut self) {
        let mut unit = std::mem::take(&mut self.open);
        unit.revision = self.revision;
        self.enqueue(unit);
    }

    fn enqueue(&mut self, mut unit: Pending) {
        unit.is_part = self.is_split;
        self.closed_bytes += unit.bytes;
        self.closed_changes += unit.records + unit.deletes.len() + unit.tables.len();
        self.closed_count += 1;
        self.closed.push_back(unit);
    }

    /// Returns the encoded key-value pair stored under the revision `key`, if it is still waiting to be
    /// written.
    pub(crate) fn get(&self, key: &RevKey) -> Option<Bytes> {
        let at = self.records.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
        Some(self.records[at].1.clone())
    }

    /// Returns the key of the oldest unwritten record. All earlier records are in the segments.
    pub(crate) fn first(&self) -> Option<RevKey> {
        self.records.front().map(|(key, _)| *key)
    }

    /// Returns up to `limit` records with `from <= revision <= to`, in order.
    pub(crate) fn scan(&self, from: Revision, to: Revision, limit: usize) -> Vec<(RevKey, Bytes)> {
        let start = self.records.partition_point(|(key, _)| key.revision() < from);
        self.records
            .range(start..)
            .take_while(|(key, _)| key.revision() <= to)
            .take(limit)
            .cloned()
            .collect()
    }

    /// Returns the next changes for the flush thread to write, within `limit`, or `None` if all committed
    /// changes are written.
    pub(crate) fn chunk(&self, limit: ChunkLimit) -> Option<Chunk> {
        let mut chunk = Chunk::default();
        for unit in &self.closed {
            let changes = unit.records + unit.deletes.len() + unit.tables.len();
            let fits =
                chunk.changes + changes <= limit.changes && chunk.bytes + unit.bytes <= limit.bytes;
            if !fits && chunk.units > 0 {
                break;
            }
            if !fits && self.part_of_unit(unit, limit, &mut chunk) {
                break;
            }
            chunk.units += 1;
            chunk.ends_with_part = unit.is_part;
            chunk.changes += changes;
            chunk.bytes += unit.bytes;
            chunk.deletes.extend_from_slice(&unit.deletes);
            chunk.tables.extend_from_slice(&unit.tables);
            if unit.position.is_some() {
                chunk.revision = unit.revision;
                chunk.position.clone_from(&unit.position);
            }
            let records = self.records.range(chunk.records.len()..).take(unit.records);
            chunk.records.extend(records.cloned());
        }
        (chunk.changes > 0 || chunk.units > 0).then_some(chunk)
    }

    /// Splits a batch that is too large for one write: copies its first records into `chunk`, up to `limit`,
    /// and returns true. If all its records fit, leaves `chunk` empty and returns false. `unit` must be the
    /// oldest queued batch.
    fn part_of_unit(&self, unit: &Pending, limit: ChunkLimit, chunk: &mut Chunk) -> bool {
        for (key, value) in self.records.range(..unit.records) {
            if chunk.changes >= limit.changes || chunk.bytes >= limit.bytes {
                return true;
            }
            chunk.records.push((*key, value.clone()));
            chunk.bytes += cost(value);
            chunk.changes += 1;
        }
        chunk.records.clear();
        (chunk.bytes, chunk.changes) = (0, 0);
        false
    }

    /// Removes the changes in `chunk` from memory, once they have been written to the segments.
    pub(crate) fn written(&mut self, chunk: &Chunk) {
        debug_assert!(
            chunk.records.first().is_none_or(|(key, _)| Some(*key) == self.first()),
            "the chunk must hold the oldest records"
        );
        self.records.drain(..chunk.records.len());
        self.closed.drain(..chunk.units);
        self.closed_bytes -= chunk.bytes;
        self.closed_changes -= chunk.changes;
        self.written_count += chunk.units as u64;
        self.has_written_part = !chunk.ends_unit();
        if chunk.units == 0
            && let Some(unit) = self.closed.front_mut()
        {
            unit.records -= chunk.records.len();
            unit.bytes -= chunk.bytes;
        }
        if self.records.is_empty() {
            self.records.shrink_to(SPARE_RECORDS);
        }
        debug_assert_eq!(
            self.closed_count - self.written_count,
            self.closed.len() as u64,
            "a flush would wait for the wrong unit"
        );
        if self.closed.is_empty() {
            debug_assert_eq!(
                (self.closed_bytes, self.closed_changes),
                (0, 0),
                "a unit is miscounted"
            );
            debug_assert_eq!(self.records.len(), self.open.records, "a record belongs to no unit");
        }
    }

    /// Size in bytes of the committed changes that are not yet written.
    pub(crate) fn closed_bytes(&self) -> usize {
        self.closed_bytes
    }

    /// Number of committed records, deletions and table changes that are not yet written.
    pub(crate) fn closed_changes(&self) -> usize {
        self.closed_changes
    }

    /// Size in bytes of all unwritten changes, committed or not.
    pub(crate) fn bytes(&self) -> usize {
        self.closed_bytes + self.open.bytes
    }

    /// Number of committed batches queued for writing since the store was opened.
    pub(crate) fn closed_count(&self) -> u64 {
        self.closed_count
    }

    /// Number of committed batches written to the segment files since the store was opened.
    pub(crate) fn written_count(&self) -> u64 {
        self.written_count
    }

    /// Returns true if an atomic group of changes is only partly written, so that it cannot be made durable
    /// yet.
    pub(crate) fn has_written_part(&self) -> bool {
        self.has_written_part
    }

    /// Discards all queued changes, because a snapshot at `durable` has replaced the data. They count as
    /// written, so threads that wait for them stop waiting.
    pub(crate) fn replace(&mut self, durable: &DurablePosition) {
        let count = self.closed_count;
        *self = Tail::after(durable);
        (self.closed_count, self.written_count) = (count, count);
    }
}

/// When the queue empties after a burst, its capacity is reduced to this many records.
const SPARE_RECORDS: usize = 16_384;
/// A table entry above this size is worth a search for its earlier, uncommitted versions.
const LARGE_ENTRY_BYTES: usize = 4 << 10;

fn table_bytes(tables: &[TableChange]) -> usize {
    tables
        .iter()
        .map(|change| change.key.len() + cost(change.value.as_ref().unwrap_or(&Bytes::new())))
        .sum()
}

fn cost(value: &Bytes) -> usize {
    value.len() + size_of::<(RevKey, Bytes)>()
}
