//! Replays a plan's entries to produce the records and metadata tables at the restore point.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::chunk::Entry;
use crate::restore::planner::Plan;

/// The rows of the metadata tables (leases, users and so on), keyed by table number and key.
pub type Tables = BTreeMap<(u8, Bytes), Bytes>;

/// Receives the changes that a [`Replay`] makes to the metadata tables.
pub trait TableSink: Default {
    /// Sets a value, or removes it if `value` is `None`.
    fn change(&mut self, table: u8, key: &[u8], value: Option<&[u8]>);
}

impl TableSink for Tables {
    fn change(&mut self, table: u8, key: &[u8], value: Option<&[u8]>) {
        let key = (table, Bytes::copy_from_slice(key));
        match value {
            Some(value) => self.insert(key, Bytes::copy_from_slice(value)),
            None => self.remove(&key),
        };
    }
}

/// The state that accumulates while a plan's entries are replayed.
#[derive(Clone, Debug, Default)]
pub struct Replay<T = Tables> {
    /// The tables at the restore point.
    pub tables: T,
    /// The first complete table dump after the restore point. A restarted member writes such a dump, because
    /// it does not know when the tables changed.
    pub later_tables: T,
    /// `None` if `tables` matches the restore point exactly. Otherwise, the revision at which `tables` is
    /// known to be accurate.
    pub tables_revision: Option<i64>,
    target_revision: i64,
    target_index: u64,
    /// Maps each delta's log index to the revision after which it starts.
    start_revision_by_delta_index: BTreeMap<u64, i64>,
    /// The encoded revision of the last record.
    last_record_key: Bytes,
    /// The log index of the complete table dump (`Entry::AllTables`) from which `tables` was loaded.
    dump_index: Option<u64>,
    /// The log index of the dump in `later_tables`.
    later_dump_index: Option<u64>,
}

impl<T: TableSink> Replay<T> {
    /// Prepares for the entries of `plan`.
    pub fn new(plan: &Plan) -> Self {
        let deltas = plan.segments.iter().skip(1).map(|stored| stored.segment);
        Replay {
            target_revision: plan.revision,
            target_index: u64::MAX,
            start_revision_by_delta_index: deltas.map(|delta| (delta.index, delta.since)).collect(),
            ..Replay::default()
        }
    }

    /// Makes the replay ignore changes to the metadata tables after the log index `index`.
    pub fn stop_at(&mut self, index: u64) {
        self.target_index = index;
    }

    /// Applies the next entry. If it is a record to restore, returns its encoded revision and value.
    pub fn apply(&mut self, entry: Entry) -> Option<(Bytes, Bytes)> {
        match entry {
            Entry::Record { key, value } => {
                let revision = key.first_chunk().map_or(0, |main| i64::from_be_bytes(*main));
                // Skip records that were already returned, because the first delta may overlap the full
                // backup.
                if revision <= self.target_revision && key > self.last_record_key {
                    self.last_record_key = key.clone();
                    return Some((key, value));
                }
            }
            Entry::AllTables { index, revision } => self.begin_table_dump(index, revision),
            Entry::Edit { index, revision, table, key, value } => {
                if let Some(tables) = self.tables_for(index, revision) {
                    tables.change(table, &key, value.as_deref());
                }
            }
            Entry::Time { .. } | Entry::Hash(_) => {}
        }
        None
    }

    fn is_after_target(&self, index: u64, revision: i64) -> bool {
        revision > self.target_revision || index > self.target_index
    }

    fn begin_table_dump(&mut self, index: u64, revision: i64) {
        let is_after_target = self.is_after_target(index, revision);
        // Load the first table dump even if it is newer than the restore point, because the backup has no
        // older one.
        if !is_after_target || self.dump_index.is_none() {
            self.tables = T::default();
            self.dump_index = Some(index);
            self.tables_revision = is_after_target.then_some(revision);
        } else if self.later_dump_index.is_none() {
            self.later_dump_index = Some(index);
            self.tables_revision = self.start_revision_by_delta_index.get(&index).copied();
        }
    }

    /// Returns the tables to which the edit at this log index and revision applies, or `None` if the restore
    /// ignores the edit.
    fn tables_for(&mut self, index: u64, revision: i64) -> Option<&mut T> {
        if let Some(later) = self.later_dump_index {
            return (later == index).then_some(&mut self.later_tables);
        }
        let dump_index = self.dump_index?;
        (index == dump_index || index > dump_index && !self.is_after_target(index, revision))
            .then_some(&mut self.tables)
    }
}
