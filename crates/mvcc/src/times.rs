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
//! entries with their revisions.
//!
//! The times are in a small table, so they are replicated, stored and included in snapshots. Older releases
//! and etcd ignore them.

use bytes::{BufMut, Bytes, BytesMut};

use crate::backend::schema::Table;
use crate::store::Store;
use crate::write::Writer;

/// Timestamps of revisions older than [`EXACT`] are thinned out to one per this many seconds.
pub const STEP: i64 = 10;
/// Revision times younger than this many seconds keep a resolution of one second.
const EXACT: i64 = 24 * HOUR;
const HOUR: i64 = 3600;
const PREFIX: &[u8] = b"time";

fn key(revision: i64) -> Bytes {
    let mut key = BytesMut::with_capacity(PREFIX.len() + 8);
    key.put_slice(PREFIX);
    key.put_i64(revision);
    key.freeze()
}

fn decode((key, value): &(Bytes, Bytes)) -> Option<(i64, i64)> {
    let revision = key.strip_prefix(PREFIX)?.try_into().ok()?;
    let seconds = value[..].try_into().ok()?;
    Some((i64::from_be_bytes(revision), i64::from_be_bytes(seconds)))
}

impl Writer {
    /// Records that the current revision was written at the Unix time `seconds`. Does nothing unless that is
    /// later than the last recorded time.
    pub fn note_time(&mut self, seconds: i64) {
        let current = self.store().current_revision();
        let last = self.store().table_last(Table::Meta, PREFIX).as_ref().and_then(decode);
        if last.is_none_or(|(_, last)| seconds > last) {
            let value = Bytes::copy_from_slice(&seconds.to_be_bytes());
            self.table_put(Table::Meta, key(current), value);
        }
        if last.is_some_and(|(_, last)| seconds / HOUR > last / HOUR) {
            self.thin_times(seconds - EXACT);
        }
    }

    /// Thins out the revision timestamps older than the Unix time `before`, keeping the first in every
    /// [`STEP`] seconds.
    fn thin_times(&mut self, before: i64) {
        for pair in self.store().revision_times().windows(2) {
            let (_, earlier) = pair[0];
            let (revision, seconds) = pair[1];
            if seconds < before && seconds / STEP == earlier / STEP {
                self.table_delete(Table::Meta, &key(revision));
            }
        }
    }

    /// Removes the times of the revisions that a compaction at `revision` discards.
    pub(crate) fn compact_times(&mut self, revision: i64) {
        let times = self.store().revision_times();
        // Keep the newest entry at or below the compacted revision: it dates the oldest remaining revisions.
        let gone = times.partition_point(|(noted, _)| *noted <= revision).saturating_sub(1);
        for (noted, _) in &times[..gone] {
            self.table_delete(Table::Meta, &key(*noted));
        }
    }
}

impl Store {
    /// Returns when revisions were written, as ascending `(revision, Unix time in seconds)` pairs.
    pub fn revision_times(&self) -> Vec<(i64, i64)> {
        self.table_scan(Table::Meta).iter().filter_map(decode).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::{Options, Position, open};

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
                assert_eq!(store.revision_times(), [(2, 100), (3, 105), (5, 110)]);
            }
            writer.commit(Position { index: index as u64 + 1, ..Position::default() });
        }
        let thinned = [(2, 100), (5, 110), (6, 90_000), (7, 90_001)];
        assert_eq!(store.revision_times(), thinned);
        writer.compact(5).expect("is new");
        writer.commit(Position { index: 7, ..Position::default() });
        assert_eq!(store.revision_times(), thinned[1..]);
        store.flush().expect("flush");
        drop((store, writer));
        let (store, _writer) = open(dir.path(), options).expect("open");
        assert_eq!(store.revision_times(), thinned[1..]);
    }
}
