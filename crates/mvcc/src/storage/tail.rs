//! The tail: the newest records, which are applied but not written, and their units.
//!
//! ```text
//!  records   2.0  3.0  3.1  4.0 │ 5.0  5.1 │ 6.0            ordered, because revisions only grow
//!  units     ├── position 17 ───┤ ── 18 ───┤ open: no position yet
//!            ▲ chunks are taken here        ▲ appended here
//! ```
//!
//! A chunk is written at once. It has some whole units and the last one's position. If a unit is longer than
//! a chunk, the chunk has some of its records without a position, and no commit follows it. Tables and
//! deletions are in the chunk that ends their unit.
//!
//! A unit that is too large for memory is [split](Tail::split): its records are queued in parts while it is
//! open. No commit follows a part either, so a crash still keeps all of the unit or nothing.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;

use crate::backend::schema::{DurablePosition, Table};
use crate::options::Position;
use crate::revision::{RevKey, Revision};

/// Changes made by a compaction and not by the writer.
#[derive(Debug, Default)]
pub(crate) struct CompactionChanges {
    /// Records to remove.
    pub(crate) deletes: Vec<RevKey>,
    /// Changes of the small tables.
    pub(crate) tables: Vec<TableChange>,
}

/// A change of one entry of a small table.
#[derive(Clone, Debug)]
pub(crate) struct TableChange {
    pub(crate) table: Table,
    pub(crate) key: Bytes,
    /// The new value, or `None` to remove the entry.
    pub(crate) value: Option<Bytes>,
}

/// A unit without its records, which are in [`Tail::records`].
#[derive(Debug, Default)]
struct Pending {
    records: usize,
    bytes: usize,
    deletes: Vec<RevKey>,
    tables: Vec<TableChange>,
    /// `None` for deletions between units, which do not change the position.
    position: Option<Position>,
    /// The newest revision at the end of the unit.
    revision: Revision,
    /// True if the segments have only some records of a unit once this is written.
    is_part: bool,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.records == 0 && self.deletes.is_empty() && self.tables.is_empty()
    }
}

/// The queue between the writer and the flush thread.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    records: VecDeque<(RevKey, Bytes)>,
    closed: VecDeque<Pending>,
    open: Pending,
    /// True if parts of the open unit are queued or written.
    is_split: bool,
    /// True if the last written change was such a part.
    has_written_part: bool,
    /// Number of units closed since the start, and number of those that are written.
    closed_count: u64,
    written_count: u64,
    /// Size of the closed units.
    closed_bytes: usize,
    closed_changes: usize,
    last_commit: Option<Instant>,
    revision: Revision,
}

/// The changes that are written at once.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    pub(crate) records: Vec<(RevKey, Bytes)>,
    pub(crate) deletes: Vec<RevKey>,
    pub(crate) tables: Vec<TableChange>,
    pub(crate) position: Option<Position>,
    /// The newest revision at its end. Only valid with a position.
    pub(crate) revision: Revision,
    pub(crate) bytes: usize,
    units: usize,
    changes: usize,
    ends_with_part: bool,
}

/// Limits for the size of a chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkLimit {
    pub(crate) changes: usize,
    pub(crate) bytes: usize,
}

impl Chunk {
    /// Returns true if the chunk ends a unit.
    pub(crate) fn ends_unit(&self) -> bool {
        self.units > 0 && !self.ends_with_part
    }
}

impl Tail {
    /// Creates an empty tail that follows the stored content.
    pub(crate) fn after(durable: &DurablePosition) -> Self {
        Tail { revision: durable.revision, ..Tail::default() }
    }

    /// Adds changes of the writer to the open unit. [`commit`](Tail::commit) closes it.
    ///
    /// Panics if a revision is not above all earlier ones. The writer numbers them correctly.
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

    /// Closes the unit.
    pub(crate) fn commit(&mut self, position: Position) {
        self.open.position = Some(position);
        self.last_commit = Some(Instant::now());
        self.is_split = false;
        self.close();
    }

    /// Lets the flush thread write the records of the open unit, but not commit them.
    pub(crate) fn split(&mut self) {
        let tables = std::mem::take(&mut self.open.tables);
        self.open.bytes -= table_bytes(&tables);
        self.is_split = true;
        self.close();
        self.stage_tables(tables);
    }

    /// Returns the time of the last commit if the closed units are few and small, and free no space.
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

    /// Adds changes that are not the writer's, and returns true if they have closed a unit. Deletions never
    /// wait for the open unit. Tables join it if there is one, to keep their order with the writer's.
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

    /// Closes an empty unit before the open one, so that a commit follows.
    pub(crate) fn close_empty(&mut self) {
        self.enqueue(Pending::default());
    }

    fn stage_tables(&mut self, tables: Vec<TableChange>) {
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

    /// Returns the encoded pair of `key`, if it is in the tail.
    pub(crate) fn get(&self, key: &RevKey) -> Option<Bytes> {
        let at = self.records.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
        Some(self.records[at].1.clone())
    }

    /// Returns the first revision in the tail. All earlier ones are in the segments.
    pub(crate) fn first(&self) -> Option<RevKey> {
        self.records.front().map(|(key, _)| *key)
    }

    /// Returns up to `limit` records with `from <= revision <= to`, in order.
    pub(crate) fn scan(&self, from: Revision, to: Revision, limit: usize) -> Vec<(RevKey, Bytes)> {
        let start = self.records.partition_point(|(key, _)| key.revision() < from);
        let within = self.records.range(start..).take_while(|(key, _)| key.revision() <= to);
        within.take(limit).cloned().collect()
    }

    /// Returns the next chunk of closed units, or `None` if all are written.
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

    /// Adds the first records of `unit`, which must be the first unit and is longer than a chunk.
    /// Returns false if all its records fit into one chunk, which must then have the rest of the
    /// unit, too.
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

    /// Drops the content of `chunk`, because it is written.
    pub(crate) fn written(&mut self, chunk: &Chunk) {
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
    }

    /// Size of the closed units in bytes.
    pub(crate) fn closed_bytes(&self) -> usize {
        self.closed_bytes
    }

    /// Number of records, deletions and table entries in closed units.
    pub(crate) fn closed_changes(&self) -> usize {
        self.closed_changes
    }

    /// Size of the whole tail in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.closed_bytes + self.open.bytes
    }

    /// Number of units closed since the start.
    pub(crate) fn closed_count(&self) -> u64 {
        self.closed_count
    }

    /// Number of closed units that are written.
    pub(crate) fn written_count(&self) -> u64 {
        self.written_count
    }

    /// Returns true if no commit is possible until the rest of a unit is written.
    pub(crate) fn has_written_part(&self) -> bool {
        self.has_written_part
    }

    /// Drops everything, because the content was replaced by that of `durable`. Threads that wait
    /// for a unit stop waiting.
    pub(crate) fn replace(&mut self, durable: &DurablePosition) {
        let count = self.closed_count;
        *self = Tail::after(durable);
        (self.closed_count, self.written_count) = (count, count);
    }
}

/// Number of records that the queue keeps memory for when it is empty after a burst.
const SPARE_RECORDS: usize = 16_384;

fn table_bytes(tables: &[TableChange]) -> usize {
    tables.iter().map(|change| change.key.len() + change.value.as_ref().map_or(0, cost)).sum()
}

fn cost(value: &Bytes) -> usize {
    value.len() + size_of::<(RevKey, Bytes)>()
}
