//! The read side of a store: ranges, hashes, sizes, snapshots and watch streams.

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::backend::schema::Table;
use crate::error::{Error, Result};
use crate::index::KeyRange;
use crate::integrity::hash_kv::{Checksum, HashKv};
use crate::listing::{self, ListOptions, Listing, LongRange, RangeSize, Weight};
use crate::options::Position;
use crate::parts::{OpenStore, StoreParts};
use crate::pin::Pin;
use crate::read::{self, RangeOptions, RangeResult, View};
use crate::revision::{Revision, RevisionCursor};
use crate::storage::records::Prepared;
use crate::storage::rewrite::Defragmented;
use crate::storage::tables::Rows;
use crate::transfer::content::Content;
use crate::transfer::edits::Changes;
use crate::transfer::snapshot::SnapshotReader;
use crate::watch::{self, Event, WatchLag, WatchStats, WatchStream};

/// Estimates of the memory that grows with a store's content, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUse {
    /// The index entries of existing keys, and the slots of all records.
    pub keys: u64,
    pub deleted_keys: u64,
    /// The times of revisions, and their sizes under each prefix that has a quota.
    pub revision_details: u64,
    pub lease_records: u64,
}

/// A read handle to the store. Clones refer to the same store.
#[derive(Clone)]
pub struct Store {
    open: Arc<OpenStore>,
}

impl Store {
    pub(crate) fn of(open: Arc<OpenStore>) -> Self {
        Store { open }
    }

    pub(crate) fn parts(&self) -> &StoreParts {
        &self.open.parts
    }

    /// The revision of the last transaction that changed something, or 1 in a new store.
    pub fn current_revision(&self) -> i64 {
        self.parts().index.current()
    }

    /// The revision of the last compaction, finished or not, or -1 if there was none. Reads below
    /// it fail.
    pub fn compacted_revision(&self) -> i64 {
        self.parts().index.compacted()
    }

    /// The Raft log position of the last [`Writer::commit`](crate::Writer::commit), or that of the data on
    /// disk right after opening. Returns `None` for a new store.
    pub fn applied(&self) -> Option<Position> {
        self.parts().ledger.applied()
    }

    /// Reads the key-value pairs in `[key, range_end)` in byte order of key. If `range_end` is empty, the
    /// range is `key` alone. If it is a zero byte, the range has all keys from `key` on.
    ///
    /// Fails with [`Error::Compacted`] below the compacted revision, with [`Error::FutureRevision`] above the
    /// current one, or on a storage error. Source: etcd `KV.Range`, `storage/mvcc/kvstore_txn.go`.
    pub fn range(
        &self,
        key: &[u8],
        range_end: &[u8],
        options: &RangeOptions,
    ) -> Result<RangeResult> {
        let parts = self.parts();
        let range = KeyRange::new(key, range_end);
        let view = View::At(options.revision);
        read::range(&parts.index, view, range, options, &parts.records)
    }

    /// Reads a range of any length. If it is larger than `options.whole_bytes`, the [`Listing`] contains no
    /// values, and the caller reads them piece by piece. Call it from a thread that may block.
    ///
    /// Fails like [`range`](Store::range).
    pub fn list(&self, key: &[u8], range_end: &[u8], options: &ListOptions) -> Result<Listing> {
        let parts = self.parts();
        let hold = parts.index.holds.hold(self.revision_at(options.revision));
        let view = View::At(options.revision);
        let range = KeyRange::new(key, range_end);
        listing::list(parts, view, hold, range, options.limit, options.whole_bytes)
    }

    /// Keeps the state at `revision` readable, or the current one if it is 0 or less.
    ///
    /// Fails if the revision is compacted or in the future.
    pub fn pin(&self, revision: i64) -> Result<Pin> {
        loop {
            let after = self.revision_at(revision).saturating_add(1);
            match Pin::new(&self.open.parts, Revision::new(after, 0)) {
                Err(Error::Compacted { .. }) if revision <= 0 => {}
                pin => return pin,
            }
        }
    }

    fn revision_at(&self, revision: i64) -> i64 {
        match revision {
            ..=0 => self.current_revision(),
            revision => revision,
        }
    }

    /// Estimates the cost of a range request from the index alone. Returns `None` as soon as it is clear that
    /// the request would visit more than `visited_max` keys.
    pub fn weigh(
        &self,
        key: &[u8],
        range_end: &[u8],
        options: &RangeOptions,
        visited_max: usize,
    ) -> Option<Weight> {
        let limit = match (options.count_only, options.limit) {
            (true, _) => 0,
            (false, 0) => u64::MAX,
            (false, limit) => limit as u64,
        };
        let range = KeyRange::new(key, range_end);
        (self.parts().index).weigh(range, options.revision, limit, visited_max)
    }

    /// Returns the size of the key-value pairs that a range with these `options` reads. Reads only the index.
    ///
    /// Fails if the revision is compacted or in the future.
    pub fn measure(
        &self,
        key: &[u8],
        range_end: &[u8],
        options: &RangeOptions,
    ) -> Result<RangeSize> {
        let range = KeyRange::new(key, range_end);
        let view = View::At(options.revision);
        listing::measure(&self.parts().index, view, range, options)
    }

    /// Returns the value of `key` in a metadata table, including uncommitted changes.
    pub fn table_get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.parts().ledger.get(table, key)
    }

    /// Returns all entries of a metadata table in key order, including uncommitted changes.
    pub fn table_scan(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        self.table_rows(table).collect()
    }

    /// Like [`Self::table_scan`], for a table that may be too large to copy.
    pub fn table_rows(&self, table: Table) -> Rows {
        self.parts().ledger.read(|tables| tables.rows(table))
    }

    pub fn table_len(&self, table: Table) -> usize {
        self.parts().ledger.read(|tables| tables.count(table))
    }

    pub fn keys_count(&self) -> u64 {
        self.parts().index.live().unsigned_abs()
    }

    /// Returns the existing keys that have a lease, with the lease, in order of key. Visits all
    /// keys.
    pub fn leased_keys(&self) -> Vec<(Bytes, i64)> {
        let mut leased = Vec::new();
        self.visit_leased_keys(|key, lease| leased.push((key, lease)));
        leased
    }

    /// Passes the [leased keys](Store::leased_keys) to `each`, which must not use the store.
    pub fn visit_leased_keys(&self, mut each: impl FnMut(Bytes, i64)) {
        let everything = KeyRange::new(b"", b"\0");
        self.parts().index.visit_latest(everything, None, |key, _, lease| {
            if lease != 0 {
                each(Bytes::copy_from_slice(key), lease);
            }
        });
    }

    /// Calls `each`, in order, with the keys after `key` that exist at `revision`, until it returns false.
    /// `each` must not use the store.
    ///
    /// Fails if `revision` is compacted or in the future.
    pub fn visit_keys_after(
        &self,
        key: &[u8],
        revision: i64,
        mut each: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        let mut resume = None;
        let mut should_continue = true;
        loop {
            let content = self.parts().index.read();
            content.check(revision)?;
            resume = content.visit_keys_after(resume.as_deref().unwrap_or(key), revision, |key| {
                should_continue = each(key);
                should_continue
            });
            if resume.is_none() || !should_continue {
                return Ok(());
            }
        }
    }

    /// Returns the hash of the history up to `revision`, or up to the current revision if it is 0. It equals
    /// etcd's hash for the same history. If a recent compaction was at `revision`, returns the hash that it
    /// computed. Visits all keys but reads no values. Call it from a thread that may block.
    ///
    /// Fails if `revision` is compacted or in the future. Source: etcd `Maintenance.HashKV`,
    /// `storage/mvcc/hash.go`.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv> {
        let parts = self.parts();
        match self.compaction_hashes().into_iter().find(|hash| hash.revision == revision) {
            Some(hash) => Ok(HashKv { current_revision: parts.index.current(), ..hash }),
            None => self.hash_history(revision),
        }
    }

    /// Like [`hash_kv`](Store::hash_kv), but always computes the hash instead of reusing a compaction's. Any
    /// store with the same history and compacted revision therefore returns the same value.
    ///
    /// Fails like [`hash_kv`](Store::hash_kv).
    pub fn hash_history(&self, revision: i64) -> Result<HashKv> {
        self.parts().between_installs(|| self.hash_records(revision))
    }

    fn hash_records(&self, revision: i64) -> Result<HashKv> {
        let parts = self.parts();
        // Stops compactions from starting another batch.
        let _hold = parts.records.compaction_hold();
        let _waiter = parts.queue.add_waiter();
        let gate = parts.keep_gate.lock();
        let current = parts.index.current();
        let compacted = parts.index.compacted();
        if revision > current {
            return Err(Error::FutureRevision { requested: revision, current });
        }
        if revision > 0 && revision < compacted {
            return Err(Error::Compacted { requested: revision, compacted });
        }
        let revision = if revision == 0 { current } else { revision };
        let mut keep = parts.index.keep(revision);
        let has_keys = !keep.is_empty();
        if !has_keys {
            keep = parts.index.keep(compacted);
        }
        drop(gate);
        let mut keep = RevisionCursor(&keep);
        let mut checksum = Checksum::of_bucket();
        let last = Revision::new(revision, i64::MAX);
        parts.records.each_summary(last, |record| {
            // At or below the compacted revision, hash only the puts that the compaction keeps, which `keep`
            // lists.
            let at = record.key.revision();
            if at.main > compacted || keep.seek(at) {
                checksum = checksum.and_record(record);
            }
        });
        Ok(HashKv {
            hash: checksum.crc,
            compact_revision: compacted,
            revision,
            current_revision: current,
            has_keys,
        })
    }

    /// Returns the hashes that the last compactions computed, ordered by revision. Omits a compaction that
    /// this store has copied without the records that it removed.
    pub fn compaction_hashes(&self) -> Vec<HashKv> {
        let start = self.parts().history_start.load(Ordering::SeqCst);
        self.parts().hashes.all().into_iter().filter(|hash| hash.revision > start).collect()
    }

    /// Returns a CRC-32C of all revisions and metadata tables. It combines stored checksums, so it reads no
    /// values.
    pub fn hash(&self) -> Result<u32> {
        self.parts().between_installs(|| Ok(self.hash_records_and_tables()))
    }

    fn hash_records_and_tables(&self) -> u32 {
        let parts = self.parts();
        let _hold = parts.records.compaction_hold();
        let (tables, _, revision) = parts.ledger.committed(|| parts.index.current());
        let mut checksum = Checksum::default();
        let last = Revision::new(revision, i64::MAX);
        parts.records.each_summary(last, |record| checksum = checksum.and_record(record));
        let mut hash = checksum.crc;
        for (table, key, value) in tables.entries_without_tokens() {
            hash = crc32c::crc32c_append(hash, format!("{table:?}").as_bytes());
            hash = crc32c::crc32c_append(hash, &key);
            hash = crc32c::crc32c_append(hash, &value);
        }
        hash
    }

    /// Sets the size that the store should stay below. The closer the store is to it, the sooner the space of
    /// compacted records is reclaimed.
    pub fn set_quota(&self, bytes: u64) {
        self.parts().records.write_back.quota.store(bytes, Ordering::Relaxed);
    }

    /// Number of bytes on disk, including unflushed changes.
    pub fn size(&self) -> u64 {
        self.parts().records.size()
    }

    /// Bytes on disk used by tombstones. A compaction keeps the tombstones of the compacted revision itself.
    pub fn tombstone_bytes(&self) -> u64 {
        self.parts().records.write_back.tombstone_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of disk space that the changes made so far may still need before they are durable.
    pub fn waiting_bytes(&self) -> u64 {
        let records = &self.parts().records;
        records.waiting_bytes() + records.flush_room()
    }

    /// Like `size`, but excludes space that can be reclaimed, such as compacted records.
    pub fn size_in_use(&self) -> u64 {
        self.parts().records.size_in_use()
    }

    /// The index up to which the Raft log may be purged. It lags one flush behind, so that the Raft log can
    /// replay the last flush if that turns out to be damaged. It is 0 before the second flush.
    pub fn purgeable_index(&self) -> Arc<AtomicU64> {
        self.parts().records.purgeable_index()
    }

    /// Blocks until everything that was committed before is durable.
    ///
    /// Fails with [`Error::Failed`] if the flush thread has stopped on an error.
    pub fn flush(&self) -> Result<()> {
        self.parts().records.flush()
    }

    /// Returns true if the writer would have to wait for the disk at the moment: the unflushed
    /// changes have reached their limit.
    pub fn is_behind(&self) -> bool {
        self.parts().records.is_behind()
    }

    /// Returns true while so many reads miss the page cache that every read of a stored value is treated as a
    /// wait for the disk.
    pub fn is_cold(&self) -> bool {
        self.parts().records.is_cold()
    }

    /// Starts a snapshot of the state at the last commit, after waiting for the writer to commit any open
    /// changes. The snapshot is streamed in bounded memory. Compactions remove nothing until the reader is
    /// dropped.
    ///
    /// Fails only on a storage error.
    pub fn snapshot(&self) -> Result<SnapshotReader> {
        Ok(SnapshotReader::new(self.content()?))
    }

    /// Writes another member's snapshot to disk next to the current data, as the state at `position`. Segment
    /// rewrites wait until the result is installed or dropped.
    ///
    /// Fails if the snapshot is damaged or in a newer format, or on an I/O error. The store remains usable.
    pub fn prepare(&self, snapshot: &mut dyn Read, position: Position) -> Result<Prepared> {
        let current_tables = self.parts().ledger.read(Clone::clone);
        self.parts().records.prepare_install(snapshot, position, &current_tables)
    }

    /// Returns a reader for all records and tables as of the last commit. It waits and blocks compactions
    /// like [`Store::snapshot`].
    ///
    /// Fails only on a storage error.
    pub fn content(&self) -> Result<Content> {
        let parts = self.parts();
        let hold = parts.records.compaction_hold();
        let installs = parts.finished_installs()?;
        let (tables, position, revision) = parts.ledger.committed(|| parts.index.current());
        let position = position.unwrap_or_default();
        let records = parts.records.clone();
        Content::new(records, hold, installs, tables, revision, position)
    }

    /// Returns the records after `revision` and the table changes after log `index`, up to the last commit,
    /// for the continuous backup. Compactions remove nothing until the result is dropped.
    ///
    /// Fails with [`Error::Compacted`] if a compaction may have removed records after `revision`. Also fails
    /// on a storage error.
    pub fn changes(&self, revision: i64, index: u64) -> Result<Changes> {
        let parts = self.parts();
        let hold = parts.records.compaction_hold();
        let installs = parts.finished_installs()?;
        let (tables, position, (current, edits)) = parts.ledger.committed_unless(
            || (parts.index.current(), parts.edits.after(index)),
            |(_, edits)| edits.is_some(),
        );
        let removed = parts.edits.removed();
        if removed > revision && revision > 0 {
            return Err(Error::Compacted { requested: revision, compacted: removed });
        }
        let position = position.unwrap_or_default();
        let records = parts.records.clone();
        let content =
            Content::new(records, hold, installs, tables, current, position)?.after(revision);
        let times = self.times_after(revision).take_while(|(noted, _)| *noted <= current).collect();
        Ok(Changes { content, edits, times })
    }

    /// Returns true if there may be records after `revision` or table changes after log `index` to back up.
    pub fn has_changed(&self, revision: i64, index: u64) -> bool {
        let parts = self.parts();
        parts.index.current() > revision || parts.edits.has_after(index)
    }

    /// Records that the backup has uploaded everything up to log `index` and `revision`.
    pub fn note_backup(&self, index: u64, revision: i64) {
        self.parts().edits.note_backup(index, revision);
    }

    /// Records whether the backup is paused. Compactions do not wait for a paused backup.
    pub fn set_backup_paused(&self, is_paused: bool) {
        self.parts().edits.set_paused(is_paused);
    }

    /// Returns true if a compaction is waiting for the continuous backup to upload the records that it will
    /// remove.
    pub fn is_compaction_waiting_for_backup(&self) -> bool {
        let parts = self.parts();
        parts.edits.needs(parts.index.compacted()) && !parts.queue.is_idle()
    }

    /// Reclaims the disk space of all compacted records now; background rewrites would reclaim most of it
    /// anyway. Reads and writes continue. First waits for any pending compaction, unless a reader or the
    /// backup blocks it. Needs free disk space for one segment. Call it from a thread that may block.
    ///
    /// Fails on a storage error, such as a full disk. The store remains usable.
    pub fn defragment(&self) -> Result<Defragmented> {
        let parts = self.parts();
        let compacted = parts.index.compacted();
        parts.queue.wait_unless(compacted, || {
            parts.records.compaction_held()
                || parts.index.holds.has_below(compacted)
                || parts.edits.needs(compacted)
        });
        parts.records.defragment()
    }

    /// Blocks until the compaction at `revision` has removed its records, or the store is closed or
    /// has failed. The compaction must be committed before. Call it from a thread that may block.
    pub fn wait_compacted(&self, revision: i64) {
        self.parts().queue.wait(revision);
    }

    /// Like [`wait_compacted`](Store::wait_compacted), but returns early when `gives_up` returns true.
    pub fn wait_compacted_unless(&self, revision: i64, gives_up: impl FnMut() -> bool) {
        self.parts().queue.wait_unless(revision, gives_up);
    }

    /// Returns true if a reader keeps the unfinished compaction at `revision` from removing its records.
    pub fn is_compaction_blocked(&self, revision: i64) -> bool {
        let holds = &self.parts().index.holds;
        self.open_contents() > 0 || holds.floor() < revision && holds.has_below(revision)
    }

    /// Returns the number of snapshots, backups and hashes that are reading the records and blocking
    /// compaction.
    pub fn open_contents(&self) -> usize {
        self.parts().records.write_back.holds.load(Ordering::Acquire)
    }

    /// Estimates the bytes that the requested compactions have yet to remove. Visits every key, so call it
    /// from a thread that may block.
    ///
    /// Fails with [`Error::Compacted`] if another compaction comes at the same moment.
    pub fn compactable_bytes(&self) -> Result<u64> {
        let pin = self.pin(self.compacted_revision())?;
        let kept = pin.measure(&[0], &[0], &RangeOptions::default())?.bytes;
        let last = Revision::new(pin.revision(), i64::MAX);
        let mut stored = 0;
        self.parts().records.each_summary(last, |record| stored += u64::from(record.length));
        Ok(stored.saturating_sub(kept))
    }

    /// Visits every key, so call it from a thread that may block.
    pub fn memory_use(&self) -> MemoryUse {
        let parts = self.parts();
        let (existing, deleted_keys) = parts.index.memory_bytes();
        let [times, lease_records] =
            [Table::Meta, Table::Lease].map(|table| parts.ledger.read(|it| it.memory_bytes(table)));
        MemoryUse {
            keys: existing + parts.records.write_back.segments().memory_bytes(),
            deleted_keys,
            revision_details: times + parts.index.meter_memory_bytes(),
            lease_records,
        }
    }

    /// Returns true while a compaction has records left to remove.
    pub fn is_compacting(&self) -> bool {
        let scheduled = self.table_get(Table::Meta, crate::jobs::SCHEDULED);
        scheduled > self.table_get(Table::Meta, crate::jobs::FINISHED)
    }

    /// Opens a watch stream for one client, initially without watchers. The stream does not keep the store
    /// open.
    pub fn watch_stream(&self) -> WatchStream {
        WatchStream::new(self.open.parts.clone())
    }

    /// Encodes `event` as `mvccpb.Event`, including the key's previous value unless there was none or it has
    /// been compacted.
    ///
    /// Fails with [`Error::TooLong`] if the previous key-value pair exceeds `bytes_max` bytes. Also fails on
    /// a storage error.
    pub fn event_with_short_prev(&self, event: &Event, bytes_max: usize) -> Result<Bytes> {
        watch::encode_with_prev(self.parts(), event, bytes_max.max(1))
    }

    /// Prefetches the previous values (`prev_kv`) of watch events into the value cache, in order, until they
    /// total `bytes_max` bytes. Blocks on the disk.
    ///
    /// Fails only on a storage error.
    pub fn cache_previous_pairs(&self, events: &[Arc<Event>], bytes_max: usize) -> Result<()> {
        let parts = self.parts();
        let mut bytes = 0;
        let revisions: Vec<Revision> = events
            .iter()
            .filter_map(|event| parts.index.get(&event.key(), event.mod_revision() - 1))
            .map_while(|previous| {
                bytes += previous.length as usize;
                (bytes <= bytes_max).then_some(previous.modified)
            })
            .collect();
        parts.records.get_and_cache(&revisions)?;
        Ok(())
    }

    /// Lists the key-value pair that each event replaced, without reading it. The events must be in revision
    /// order.
    pub fn previous_pairs(&self, events: &[Arc<Event>]) -> LongRange {
        listing::previous(self.parts(), events)
    }

    /// Number of watchers that have caught up, and so get their events directly from the writer.
    pub fn synced_watchers(&self) -> usize {
        self.parts().hub.synced_count()
    }

    /// Returns the numbers of streams, watchers and queued events. Scans every client's queue.
    pub fn watch_stats(&self) -> WatchStats {
        self.parts().hub.stats()
    }

    pub fn watch_streams(&self) -> i64 {
        self.parts().hub.streams()
    }

    /// Returns how many revisions the watch clients are behind. Scans every client's queue.
    pub fn watch_lag(&self) -> WatchLag {
        self.parts().hub.lag()
    }

    /// Closes all watch streams, including any that are opened later. The rest of the store keeps working.
    pub fn stop_watches(&self) {
        self.parts().hub.stop();
    }

    /// The fatal error of a background thread, if any. The store writes nothing after it, so the member must
    /// stop.
    pub fn failure(&self) -> Option<String> {
        self.parts().records.failure().or_else(|| self.parts().queue.failure())
    }

    /// Flushes committed changes, stops the threads and unlocks the directory. Reads through other
    /// clones may fail afterwards. Further calls do nothing.
    pub fn close(self) {
        self.open.close();
    }
}

#[cfg(test)]
mod tests;
