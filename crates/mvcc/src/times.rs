//! Records when revisions were written.
//!
//! ```text
//! Table::Meta   "time" revision (8) ─► seconds since 1970 (8)
//! ```
//!
//! There is one entry for each second in which there were writes, and it also applies to the following
//! revisions, up to the next entry. After a day, only one entry per [`STEP`] is kept, because the table is in
//! memory. Members whose entries differ after an upgrade agree again from the next second on.
//!
//! Times never decrease: a clock that is set back is ignored until it has caught up. Compaction removes
//! entries with their revisions. If there are many, its background job removes them in batches.
//!
//! The times are in a small table, so they are replicated, stored and included in snapshots. Older releases
//! and etcd ignore them.

use bytes::Bytes;

use crate::backend::schema::Table;
use crate::parts::StoreParts;
use crate::storage::tables::Tables;
use crate::store::Store;
use crate::write::Writer;

/// Timestamps of revisions older than [`EXACT`] are thinned out to one per this many seconds.
pub const STEP: i64 = 10;
/// Revision times younger than this many seconds keep a resolution of one second.
const EXACT: i64 = 24 * HOUR;
const HOUR: i64 = 3600;
const PREFIX: &[u8] = b"time";
/// Maximum number of entries that are removed while a compaction is applied, and so in one flush unit.
const REMOVED_AT_ONCE: usize = if cfg!(test) { 4 } else { 4096 };

fn key(revision: i64) -> [u8; 12] {
    let mut key = [0; 12];
    key[..PREFIX.len()].copy_from_slice(PREFIX);
    key[PREFIX.len()..].copy_from_slice(&revision.max(0).to_be_bytes());
    key
}

fn decode((key, value): &(Bytes, Bytes)) -> Option<(i64, i64)> {
    let revision = key.strip_prefix(PREFIX)?.try_into().ok()?;
    let seconds = value[..].try_into().ok()?;
    Some((i64::from_be_bytes(revision), i64::from_be_bytes(seconds)))
}

/// Returns the entry that dates `revision`: the newest one at or below it.
fn entry_for(tables: &Tables, revision: i64) -> Option<(i64, i64)> {
    decode(&tables.last_up_to(Table::Meta, &key(revision))?)
}

impl StoreParts {
    /// Returns the entries from revision `first` on.
    fn times_from(&self, first: i64) -> impl Iterator<Item = (i64, i64)> + Clone + use<> {
        let rows = self.ledger.read(|tables| tables.rows_from(Table::Meta, &key(first)));
        rows.filter_map(|row| decode(&row))
    }

    /// Returns the keys of the entries that date no revision after a compaction at `revision`.
    pub(crate) fn obsolete_times(&self, revision: i64) -> impl Iterator<Item = Bytes> + use<> {
        let (kept, rows) =
            self.ledger.read(|it| (entry_for(it, revision), it.rows_from(Table::Meta, PREFIX)));
        rows.filter_map(|row| decode(&row))
            .take_while(move |entry| Some(*entry) < kept)
            .map(|(noted, _)| Bytes::copy_from_slice(&key(noted)))
    }
}

impl Writer {
    /// Records that the current revision was written at the Unix time `seconds`. Does nothing unless that is
    /// later than the last recorded time.
    pub fn note_time(&mut self, seconds: i64) {
        let current = self.store().current_revision();
        let last = self.parts().ledger.read(|tables| entry_for(tables, i64::MAX));
        if last.is_none_or(|(_, last)| seconds > last) {
            let value = Bytes::copy_from_slice(&seconds.to_be_bytes());
            self.table_put(Table::Meta, Bytes::copy_from_slice(&key(current)), value);
        }
        if last.is_some_and(|(_, last)| seconds / HOUR > last / HOUR) {
            self.thin_times(seconds - EXACT);
        }
    }

    /// Thins out the revision timestamps older than the Unix time `before`, keeping the first in every
    /// [`STEP`] seconds.
    fn thin_times(&mut self, before: i64) {
        let parts = self.parts();
        // Skip what a compaction is removing, so that the result does not depend on its progress.
        let oldest = parts.ledger.read(|tables| entry_for(tables, parts.index.compacted()));
        let times = parts.times_from(self.thinned_until.max(oldest.map_or(0, |(noted, _)| noted)));
        let mut last_step = None;
        for (revision, seconds) in times.take_while(|(_, seconds)| *seconds < before) {
            if last_step.replace(seconds / STEP) == Some(seconds / STEP) {
                self.table_delete(Table::Meta, &key(revision));
            } else {
                self.thinned_until = revision;
            }
        }
    }

    /// Begins to remove the times of the revisions that a compaction at `revision` discards.
    pub(crate) fn compact_times(&mut self, revision: i64) {
        for key in self.parts().obsolete_times(revision).take(REMOVED_AT_ONCE) {
            self.table_delete(Table::Meta, &key);
        }
    }
}

impl Store {
    /// Returns when revisions were written, as ascending `(revision, Unix time in seconds)` pairs.
    pub fn revision_times(&self) -> impl Iterator<Item = (i64, i64)> + Clone + use<> {
        self.parts().times_from(0)
    }

    /// Returns the last of [`Self::revision_times`], without reading the others.
    pub fn newest_revision_time(&self) -> Option<i64> {
        self.parts().ledger.read(|tables| entry_for(tables, i64::MAX)).map(|(_, seconds)| seconds)
    }

    /// Like [`Self::revision_times`] for the revisions after `revision`, but includes the more precise times
    /// that are kept in memory until the backup has uploaded them.
    pub fn times_after(&self, revision: i64) -> impl Iterator<Item = (i64, i64)> + Clone + use<> {
        let mut stored = self.parts().times_from(revision.saturating_add(1)).peekable();
        let mut precise = self.parts().edits.times_after(revision).into_iter().peekable();
        std::iter::from_fn(move || {
            let next = *stored.peek().into_iter().chain(precise.peek()).min()?;
            stored.next_if_eq(&next);
            precise.next_if_eq(&next);
            Some(next)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::{Options, Position, open};

    #[test]
    fn many_times_are_removed_in_the_background_even_after_a_restart() {
        let dir = tempfile::tempdir().expect("tempdir");
        let options = Options { compaction_batch_limit: 7, ..Options::default() };
        let (store, mut writer) = open(dir.path(), options.clone()).expect("open");
        for revision in 2..=50 {
            writer.txn().put(revision.to_string().into(), "v".into(), 0).expect("put");
            writer.note_time(revision * 10);
        }
        let hold = store.parts().records.compaction_hold();
        writer.compact(49).expect("is new");
        writer.commit(Position::default());
        assert_eq!(store.revision_times().count(), 49 - super::REMOVED_AT_ONCE);
        drop((store, writer, hold));
        for _ in 0..2 {
            let (store, _writer) = open(dir.path(), options.clone()).expect("open");
            store.wait_compacted(49);
            assert_eq!(Vec::from_iter(store.revision_times()), [(49, 490), (50, 500)]);
        }
    }

    #[test]
    fn times_are_thinned_after_a_day_and_compacted_with_their_revisions() {
        let dir = tempfile::tempdir().expect("tempdir");
        let options = Options { flush_interval: Duration::from_secs(3600), ..Options::default() };
        let (store, mut writer) = open(dir.path(), options.clone()).expect("open");
        // Revisions 2 to 7. The clock goes back once.
        for (index, seconds) in [100, 105, 90, 110, 90_000, 90_001].into_iter().enumerate() {
            let mut txn = writer.txn();
            txn.put("k".into(), "v".into(), 0).expect("put");
            txn.end();
            writer.note_time(seconds);
            if seconds == 110 {
                assert_eq!(Vec::from_iter(store.revision_times()), [(2, 100), (3, 105), (5, 110)]);
            }
            writer.commit(Position { index: index as u64 + 1, ..Position::default() });
        }
        let thinned = [(2, 100), (5, 110), (6, 90_000), (7, 90_001)];
        assert_eq!(Vec::from_iter(store.revision_times()), thinned);
        writer.compact(5).expect("is new");
        writer.commit(Position { index: 7, ..Position::default() });
        assert_eq!(Vec::from_iter(store.revision_times()), thinned[1..]);
        store.flush().expect("flush");
        drop((store, writer));
        let (store, _writer) = open(dir.path(), options).expect("open");
        assert_eq!(Vec::from_iter(store.revision_times()), thinned[1..]);
    }
}
