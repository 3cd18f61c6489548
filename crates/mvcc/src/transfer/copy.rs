//! Copies the history of another store, with its revisions.
//!
//! [`Writer::txn`] assigns its own revisions. Here the records keep the revisions that they have at the
//! source, so that the copy has the same content and the same `HashKV`.
//!
//! Like a [deletion](crate::WriteTxn::delete_range), a large revision is written in slices that stay above
//! the current revision and outside the last commit. Readers, watchers and a restart see all of it or none.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::CopiedRecord;

use super::copied::{Slices, check_order};
use crate::error::Result;
use crate::index::IndexContent;
use crate::index::restore::restore_record;
use crate::revision::RevKey;
use crate::watch::record_key;
use crate::write::Writer;

impl Writer {
    /// Adds records copied from another store, keeping their revisions. They must be whole revisions above
    /// the current one, in order.
    ///
    /// Watchers get the events at once, unless `is_partial` says that the source has compacted some of the
    /// revisions. Events then resume at [`Writer::end_copy`].
    ///
    /// Returns the revisions that look like a lease's expiry: those that only delete keys of a single lease.
    ///
    /// Fails with [`Error::Corrupt`](crate::Error::Corrupt) if a record is out of order or cannot be decoded.
    pub fn copy(&mut self, records: &[CopiedRecord], is_partial: bool) -> Result<Vec<i64>> {
        let after = self.store().current_revision();
        check_order(records, after)?;
        let main =
            |record: &CopiedRecord| RevKey::decode(&record.key).ok().map(|it| it.revision().main);
        let mut expired = Vec::new();
        for revision in records.chunk_by(|a, b| main(a) == main(b)) {
            if self.copy_revision(Slices::new(revision, after), is_partial)? {
                expired.push(self.store().current_revision());
            }
        }
        Ok(expired)
    }

    /// Skips ahead to revision `compacted`, when the store being copied has compacted revisions that this
    /// store has not received. `records` are the source's surviving records up to that revision. Readers see
    /// all of them at once, and a watcher that would miss events is cancelled.
    ///
    /// Fails like [`Writer::copy`].
    pub fn copy_gap(&mut self, records: &[CopiedRecord], compacted: i64) -> Result<()> {
        let after = self.store().current_revision();
        check_order(records, after)?;
        self.open_unit();
        let parts = self.parts();
        // Staging may wait for the disk, so it has a pass of its own, which does not block readers.
        let mut slices = Slices::new(records, after);
        while !slices.is_done() {
            let slice = slices.next(&parts.index.read())?;
            self.stage_slice(slice, slices.is_done());
        }
        let mut content = parts.index.lock();
        let mut slices = Slices::new(records, after);
        while !slices.is_done() {
            for (key, pair) in slices.next(&content)? {
                restore_record(&mut content, &key, pair)?;
            }
        }
        content.raise_current(compacted);
        let previous = content.compacted();
        content.set_compacted(compacted);
        parts.history_start.store(compacted, Ordering::SeqCst);
        parts.index.unlock(content);
        parts.hub.reset(compacted);
        // The skipped revisions are incomplete, so an incremental backup must not continue across them.
        parts.edits.begin_removal(compacted);
        self.schedule(compacted, previous);
        Ok(())
    }

    /// Copies the records of one revision. Returns true if it only deletes keys of a single lease.
    fn copy_revision(&mut self, mut slices: Slices<'_>, is_partial: bool) -> Result<bool> {
        self.open_unit();
        let parts = self.parts();
        let previous = parts.index.current();
        let mut main = previous;
        let mut ended_lease = None;
        loop {
            let records = slices.next(&parts.index.read())?;
            let is_last = slices.is_done();
            // Add the records before the index entries, so that a reader finds every record that the index
            // refers to.
            self.stage_slice(records.clone(), is_last);
            let mut content = parts.index.lock();
            for (key, pair) in &records {
                if ended_lease != Some(0) {
                    let lease = deleted_lease(&content, key, pair);
                    let is_same = ended_lease.is_none_or(|ended| ended == lease);
                    ended_lease = Some(if is_same { lease } else { 0 });
                }
                restore_record(&mut content, key, pair.clone())?;
                main = key.revision().main;
            }
            if is_last {
                content.raise_current(main);
                parts.index.unlock(content);
                if !is_partial {
                    parts.hub.publish(main, Some(records));
                }
                return Ok(ended_lease.is_some_and(|lease| lease != 0));
            }
            content.hide_after(previous);
            parts.index.unlock(content);
            if !is_partial {
                parts.hub.stage(&records);
            }
        }
    }

    /// Passes a slice to the records. Unless it is the last, it is written early, to free its memory.
    fn stage_slice(&self, slice: Vec<(RevKey, Bytes)>, is_last: bool) {
        if is_last {
            self.parts().records.stage(slice, Vec::new());
        } else if !slice.is_empty() {
            self.parts().records.stage_part(slice);
        }
    }

    /// Compacts at `revision`, as the source did. If the source's newest records were compacted away, raises
    /// the current revision to `revision`. Does nothing if `revision` is already compacted.
    pub fn copy_compaction(&mut self, revision: i64) -> Result<()> {
        let store = self.store();
        if revision <= store.compacted_revision() {
            return Ok(());
        }
        if revision > store.current_revision() {
            let index = &self.parts().index;
            let mut content = index.lock();
            content.raise_current(revision);
            index.unlock(content);
            self.parts().edits.begin_removal(revision);
        }
        self.compact(revision)
    }

    /// Resumes watch events after `copy` was called with `is_partial`. A watcher that has missed compacted
    /// events is cancelled, and a backup that has missed them starts again with a full backup.
    pub fn end_copy(&mut self) {
        let parts = self.parts();
        parts.history_start.store(parts.index.compacted(), Ordering::SeqCst);
        parts.edits.begin_removal(parts.index.compacted());
        parts.hub.reset(parts.index.current());
    }
}

/// Returns the lease of the key that a record deletes, or 0 if the key has none or the record is a put.
fn deleted_lease(content: &IndexContent, key: &RevKey, pair: &[u8]) -> i64 {
    if key.is_tombstone() { content.lease(record_key(pair)) } else { 0 }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvd_api::pb::mvccpb::KeyValue;
    use prost::Message;

    use super::*;
    use crate::watch::Event;
    use crate::{EngineKind, Options, Position, RangeOptions, Revision, Store, copied_record};

    fn opened(dir: &tempfile::TempDir) -> (Store, Writer) {
        let options = Options { engine: EngineKind::Redb, ..Options::default() };
        crate::open(dir.path(), options).expect("opens")
    }

    fn commit(writer: &mut Writer, index: u64) {
        writer.commit(Position { index, ..Position::default() });
    }

    /// A history with deletions, transactions, leases and a compaction.
    fn write_history(writer: &mut Writer) {
        for round in 0..40_u64 {
            let key = |n: u64| Bytes::from(format!("k{}", n % 7));
            let mut txn = writer.txn();
            txn.put(key(round), format!("v{round}").into(), (round % 3) as i64).expect("put");
            txn.put(key(round + 1), "x".into(), 0).expect("put");
            txn.end();
            if round % 5 == 4 {
                let mut txn = writer.txn();
                txn.delete_range(&key(round), b"", false).expect("delete");
                txn.end();
            }
        }
        commit(writer, 1);
    }

    fn records(store: &Store) -> Vec<(RevKey, Bytes)> {
        let mut content = store.content().expect("content");
        let mut all = Vec::new();
        loop {
            let some = content.next_records().expect("records");
            if some.is_empty() {
                return all;
            }
            all.extend(some);
        }
    }

    fn to_copy(records: &[(RevKey, Bytes)]) -> Vec<CopiedRecord> {
        records.iter().map(|(key, pair)| copied_record(*key, pair.clone())).collect()
    }

    /// Returns a source with 300 leased keys and one more revision, which deletes 3 to 99 and 250 to 298, and
    /// a copy that lacks that revision.
    fn copy_before_deletion(dirs: &[tempfile::TempDir; 2]) -> (Store, Store, Writer) {
        let name = |number: u32| Bytes::from(format!("k{number:03}"));
        let (source, mut writer) = opened(&dirs[0]);
        for number in 0..300 {
            writer.txn().put(name(number), "v".into(), 7).expect("puts");
        }
        commit(&mut writer, 1);
        let (copy, mut copier) = opened(&dirs[1]);
        copier.copy(&to_copy(&records(&source)), false).expect("copies");
        commit(&mut copier, 1);
        writer.txn().delete_keys((3..100).chain(250..299).map(name));
        commit(&mut writer, 2);
        (source, copy, copier)
    }

    /// Returns the deletion of [`copy_before_deletion`] as its first record with `runs`.
    fn deletion(source: &Store, runs: &[u32]) -> [CopiedRecord; 1] {
        let first = to_copy(&records(source)).swap_remove(300);
        [CopiedRecord { runs: runs.to_vec(), ..first }]
    }

    #[test]
    fn runs_become_the_tombstones_of_the_source() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (source, copy, mut copier) = copy_before_deletion(&dirs);
        let expired = copier.copy(&deletion(&source, &[0, 96, 150, 49]), false).expect("copies");
        commit(&mut copier, 2);
        assert_eq!(expired, [302]);
        assert_eq!(records(&copy), records(&source));
        assert_eq!(copy.leased_keys(), source.leased_keys());
    }

    #[test]
    fn readers_and_a_restart_see_nothing_of_an_unfinished_revision() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (source, copy, mut copier) = copy_before_deletion(&dirs);
        copy.flush().expect("flushes");
        // The last run has too many keys, so the copy stops after several slices.
        assert!(copier.copy(&deletion(&source, &[0, 96, 150, 51]), false).is_err());
        assert_eq!((copy.current_revision(), copy.keys_count()), (301, 300));
        drop((copy, copier));
        let (copy, _) = opened(&dirs[1]);
        assert_eq!((copy.current_revision(), copy.keys_count()), (301, 300));
    }

    #[test]
    fn a_copy_has_the_history_and_the_hash_of_its_source_also_after_a_restart() {
        let source_dir = tempfile::tempdir().unwrap();
        let copy_dir = tempfile::tempdir().unwrap();
        let (source, mut writer) = opened(&source_dir);
        write_history(&mut writer);
        writer.compact(20).expect("compacts");
        commit(&mut writer, 2);
        source.wait_compacted(20);

        let (copy, mut copier) = opened(&copy_dir);
        for (number, records) in records(&source)
            .chunk_by(|(a, _), (b, _)| a.revision().main / 8 == b.revision().main / 8)
            .enumerate()
        {
            copier.copy(&to_copy(records), true).expect("copies");
            commit(&mut copier, number as u64 + 1);
        }
        copier.copy_compaction(20).expect("compacts");
        copier.end_copy();
        commit(&mut copier, 100);
        copy.wait_compacted(20);
        let compare = |copy: &Store| {
            let everything = RangeOptions::default();
            assert_eq!(copy.current_revision(), source.current_revision());
            assert_eq!(
                copy.range(b"", b"\0", &everything).unwrap(),
                source.range(b"", b"\0", &everything).unwrap()
            );
            assert_eq!(copy.leased_keys(), source.leased_keys());
            for revision in [0, 21, 30] {
                assert_eq!(
                    copy.hash_kv(revision).unwrap().hash,
                    source.hash_kv(revision).unwrap().hash
                );
            }
        };
        compare(&copy);
        // The source's compaction has hashed records that the copy never had.
        assert_eq!(copy.hash_kv(20).unwrap(), source.hash_history(20).unwrap());
        copy.flush().expect("flush");
        drop((copy, copier));
        compare(&opened(&copy_dir).0);
    }

    #[test]
    fn a_copy_that_missed_compacted_revisions_gets_the_rest_at_once() {
        let source_dir = tempfile::tempdir().unwrap();
        let copy_dir = tempfile::tempdir().unwrap();
        let (source, mut writer) = opened(&source_dir);
        let (copy, mut copier) = opened(&copy_dir);
        write_history(&mut writer);
        copier.copy(&to_copy(&records(&source)), false).expect("copies");
        commit(&mut copier, 1);
        let copied = copy.current_revision();

        write_history(&mut writer);
        let compacted = source.current_revision() - 5;
        writer.compact(compacted).expect("compacts");
        commit(&mut writer, 2);
        source.wait_compacted(compacted);
        let rest = records(&source);
        let (rest, later) =
            rest.split_at(rest.partition_point(|(key, _)| key.revision().main <= compacted));
        // The source has no records of keys that were deleted before.
        let name = |pair: &Bytes| KeyValue::decode(pair.clone()).expect("a pair").key;
        let kept: Vec<Bytes> = rest.iter().map(|(_, pair)| name(pair)).collect();
        let everything = RangeOptions::default();
        let there = copy.range(b"", b"\0", &everything).expect("reads").kvs;
        let gone = there.iter().map(name).filter(|key| !kept.contains(key));
        let gone = (1000..).zip(gone).map(|(sub, key)| {
            let deletion = KeyValue { key, ..KeyValue::default() };
            let at = Revision::new(compacted, sub).tombstone_key();
            (at, Bytes::from(deletion.encode_to_vec()))
        });
        let rest = &rest[rest.partition_point(|(key, _)| key.revision().main <= copied)..];
        let rest: Vec<_> = rest.iter().cloned().chain(gone).collect();
        copier.copy_gap(&to_copy(&rest), compacted).expect("copies");
        copier.copy(&to_copy(later), false).expect("copies");
        commit(&mut copier, 2);
        copy.wait_compacted(compacted);
        assert_eq!(
            copy.range(b"", b"\0", &everything).unwrap(),
            source.range(b"", b"\0", &everything).unwrap()
        );
        let hash = |store: &Store| store.hash_history(0).unwrap().hash;
        assert_eq!(hash(&copy), hash(&source));
        assert!(copy.range(b"", b"\0", &RangeOptions { revision: copied, ..everything }).is_err());
    }

    #[test]
    fn a_copy_returns_no_previous_value_from_before_its_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let (copy, mut copier) = opened(&dir);
        let pair = |key: KeyValue| Bytes::from(KeyValue { key: "k".into(), ..key }.encode_to_vec());
        let put =
            KeyValue { create_revision: 2, mod_revision: 2, version: 1, ..KeyValue::default() };
        let deletion = (Revision::new(3, 0).tombstone_key(), pair(KeyValue::default()));
        let records = [(Revision::new(2, 0).key(), pair(put)), deletion.clone()];
        copier.copy(&to_copy(&records), true).expect("copies");
        commit(&mut copier, 1);
        let events = [Arc::new(Event::new(deletion.0, deletion.1))];
        let previous_lengths = || crate::listing::previous(copy.parts(), &events).lengths;
        assert_ne!(previous_lengths(), [0]);

        let _stalled_reader = copy.parts().index.holds.hold(2);
        copier.copy_compaction(3).expect("compacts");
        copier.end_copy();
        commit(&mut copier, 2);
        assert_eq!(previous_lengths(), [0]);
    }

    #[test]
    fn records_that_are_not_newer_are_refused_and_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut writer) = opened(&dir);
        let record = |main, sub| {
            let pair = KeyValue {
                key: "k".into(),
                create_revision: main,
                mod_revision: main,
                version: 1,
                ..KeyValue::default()
            };
            let key = Revision::new(main, sub).key();
            copied_record(key, pair.encode_to_vec().into())
        };
        assert!(writer.copy(&[record(1, 0)], false).is_err());
        assert!(writer.copy(&[record(5, 1), record(5, 0)], false).is_err());
        let with_run = CopiedRecord { runs: vec![0, 1], ..record(5, 0) };
        assert!(writer.copy(&[with_run, record(5, 1)], false).is_err());
        assert_eq!(store.current_revision(), 1);
        writer.copy(&[record(5, 0)], false).expect("copies");
        assert_eq!(store.current_revision(), 5);
    }
}
