//! The metadata tables of a backup while it is read.
//!
//! There may be millions of leases and revision times, and a verification holds them beside the member's own.
//! They are therefore packed as in the store.

use bytes::Bytes;
use kvd_backup::TableSink;
use kvd_mvcc::Table;

use crate::datadir::snapshot::TIME;

#[derive(Clone, Default)]
pub struct ReplayedTables {
    leases_and_times: kvd_mvcc::Tables,
    /// Includes the tables that this release does not know.
    pub(super) others: kvd_backup::Tables,
}

impl TableSink for ReplayedTables {
    fn change(&mut self, table: u8, key: &[u8], value: Option<&[u8]>) {
        if table == Table::Lease as u8 {
            self.leases_and_times.change(Table::Lease, key, value);
        } else if is_time_row(table, key) {
            self.leases_and_times.change(Table::Meta, key, value);
        } else {
            self.others.change(table, key, value);
        }
    }
}

impl ReplayedTables {
    /// Returns all entries as `(table, key, value)`. Except in [`Table::Meta`], each table's keys ascend.
    pub fn entries(&self) -> impl Iterator<Item = (u8, Bytes, Bytes)> {
        let packed = self.leases_and_times.entries();
        (self.others.iter())
            .map(|((table, key), value)| (*table, key.clone(), value.clone()))
            .chain(packed.map(|(table, key, value)| (table as u8, key, value)))
    }

    pub(super) fn lease(&self, id: i64) -> Option<Bytes> {
        self.leases_and_times.get(Table::Lease, &id.to_be_bytes())
    }
}

pub(super) fn is_time_row(table: u8, key: &[u8]) -> bool {
    table == Table::Meta as u8 && key.starts_with(TIME)
}
