//! Turns the entries of a plan into the records and the small tables of one point.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::chunk::Entry;
use crate::restore::planner::Plan;

/// Entries of the small tables, by the number of the table and the key.
pub type Tables = BTreeMap<(u8, Bytes), Bytes>;

/// The state of a point while its entries are read.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// The tables at the point.
    pub tables: Tables,
    /// The first block of all tables after the point. A restarted member writes such a block, because it does
    /// not know when the tables changed.
    pub later_tables: Tables,
    /// The revision whose tables were restored, if they may not be those of the point.
    pub tables_of: Option<i64>,
    revision: i64,
    index: u64,
    /// The log index of each delta, with the revision before it.
    starts: BTreeMap<u64, i64>,
    /// The encoded revision of the last record.
    last_record: Bytes,
    /// The log index of the block that has begun `tables`.
    block: Option<u64>,
    /// The log index of the block in `later_tables`.
    later_block: Option<u64>,
}

impl Replay {
    /// Prepares for the entries of `plan`.
    pub fn new(plan: &Plan) -> Replay {
        let deltas = plan.segments.iter().skip(1).map(|stored| stored.segment);
        Replay {
            revision: plan.revision,
            index: u64::MAX,
            starts: deltas.map(|delta| (delta.index, delta.since)).collect(),
            ..Replay::default()
        }
    }

    /// Leaves out the changes of tables after a log index.
    pub fn stop_at(&mut self, index: u64) {
        self.index = index;
    }

    /// Takes the next entry. Returns the encoded revision and the value if it is a record of the point.
    pub fn apply(&mut self, entry: Entry) -> Option<(Bytes, Bytes)> {
        match entry {
            Entry::Record { key, value } => {
                let revision = key.first_chunk().map_or(0, |main| i64::from_be_bytes(*main));
                // A delta may begin before the end of the full backup.
                if revision <= self.revision && key > self.last_record {
                    self.last_record = key.clone();
                    return Some((key, value));
                }
            }
            Entry::AllTables { index, revision } => self.begin_block(index, revision),
            Entry::Edit { index, revision, table, key, value } => {
                if let Some(tables) = self.tables_for(index, revision) {
                    // A copy, because a slice would keep its whole chunk in memory.
                    let key = (table, Bytes::copy_from_slice(&key));
                    match value {
                        Some(value) => tables.insert(key, Bytes::copy_from_slice(&value)),
                        None => tables.remove(&key),
                    };
                }
            }
            Entry::Time { .. } | Entry::Hash(_) => {}
        }
        None
    }

    fn is_later(&self, index: u64, revision: i64) -> bool {
        revision > self.revision || index > self.index
    }

    fn begin_block(&mut self, index: u64, revision: i64) {
        let is_later = self.is_later(index, revision);
        if !is_later || self.block.is_none() {
            self.tables.clear();
            self.block = Some(index);
            self.tables_of = is_later.then_some(revision);
        } else if self.later_block.is_none() {
            self.later_block = Some(index);
            self.tables_of = self.starts.get(&index).copied();
        }
    }

    /// Returns the tables that an edit changes, or `None` if it has no effect on the point.
    fn tables_for(&mut self, index: u64, revision: i64) -> Option<&mut Tables> {
        if let Some(later) = self.later_block {
            return (later == index).then_some(&mut self.later_tables);
        }
        let block = self.block?;
        (index == block || index > block && !self.is_later(index, revision))
            .then_some(&mut self.tables)
    }
}
