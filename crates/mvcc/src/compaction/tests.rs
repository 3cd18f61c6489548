//! Compactions of stores with many segments, against the records that they had before.

use std::collections::BTreeMap;

use kvd_api::pb::mvccpb::KeyValue;
use kvd_base::seed::seed;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::{Options, Position, Writer, copied_record};

fn open(dir: &tempfile::TempDir) -> (Store, Writer) {
    let options = Options {
        segment_bytes_min: 4 << 10,
        compaction_sleep: Duration::ZERO,
        ..Options::default()
    };
    crate::open(dir.path(), options).expect("opens")
}

fn records(store: &Store) -> Vec<(RevKey, Bytes)> {
    let mut content = store.content().expect("starts");
    let pages = std::iter::repeat_with(|| content.next_records().expect("reads"));
    pages.take_while(|page| !page.is_empty()).flatten().collect()
}

/// Returns the records that must remain after a compaction at `at`. No revision changes a key twice.
fn remaining(records: &[(RevKey, Bytes)], at: i64) -> Vec<(RevKey, Bytes)> {
    let (old, recent) = records.split_at(records.partition_point(|it| it.0.revision().main <= at));
    let mut newest = BTreeMap::new();
    for record in old {
        newest.insert(crate::watch::record_key(&record.1), record.clone());
    }
    newest.retain(|_, (key, _)| !key.is_tombstone() || key.revision().main == at);
    let mut kept = Vec::from_iter(newest.into_values().chain(recent.iter().cloned()));
    kept.sort();
    kept
}

#[test]
fn compactions_leave_the_visible_records_and_hash_as_a_full_scan_does() {
    let random = &mut StdRng::seed_from_u64(seed());
    let dir = tempfile::tempdir().expect("a directory");
    let (mut store, mut writer) = open(&dir);
    for round in 0..30 {
        for _ in 0..random.random_range(2..400) {
            let number = random.random_range(0..2000);
            let key = Bytes::from(format!("{number:04}"));
            let mut txn = writer.txn();
            if random.random_ratio(1, 50) {
                let end = format!("{:04}", number + random.random_range(1..200));
                txn.delete_range(&key, end.as_bytes(), false).expect("deletes");
            } else {
                txn.put(key, vec![0; number % 50].into(), 0).expect("puts");
            }
        }
        writer.commit(Position::default());
        let before = records(&store);
        let previous = store.compacted_revision();
        let at = random.random_range(previous.max(1) + 1..=store.current_revision());
        writer.compact(at).expect("is new");
        writer.commit(Position::default());
        store.wait_compacted(at);

        let kept = remaining(&before, at);
        assert_eq!(records(&store), kept, "round {round}");
        let mut hash = crc32c::crc32c(b"key");
        for record in before.iter().filter(|it| it.0.revision().main <= at) {
            if record.0.revision().main > previous || kept.binary_search(record).is_ok() {
                hash = crc32c::crc32c_append(hash, record.0.as_bytes());
                hash = crc32c::crc32c_append(hash, &record.1);
            }
        }
        assert_eq!(store.hash_kv(at).expect("hashes").hash, hash, "round {round}");
        if round % 7 == 3 {
            store.defragment().expect("rewrites");
        } else if round % 7 == 5 {
            drop((store, writer));
            (store, writer) = open(&dir);
        }
    }
}

#[test]
fn records_before_a_copied_gap_are_removed_even_after_a_restart() {
    for restarts in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut store, mut writer) = open(&dir);
        writer.txn().put("k".into(), "old".into(), 0).expect("puts");
        let pair = KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision: 9,
            version: 5,
            ..KeyValue::default()
        };
        let newest = [(Revision::new(9, 0).key(), pair.encode_to_vec().into())];
        let hold = store.parts().records.compaction_hold();
        let copied = newest.clone().map(|(key, pair)| copied_record(key, pair));
        writer.copy_gap(&copied, 9).expect("copies");
        writer.commit(Position::default());
        if restarts {
            drop((store, writer));
            (store, _) = open(&dir);
        }
        drop(hold);
        store.wait_compacted(9);
        assert_eq!(records(&store), newest, "restarts: {restarts}");
    }
}

#[test]
fn a_copied_deletion_of_a_deleted_key_stays_until_the_next_compaction() {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, mut writer) = open(&dir);
    writer.txn().put("k".into(), "v".into(), 0).expect("puts");
    writer.txn().delete_keys(["k"]);
    let deletion = [(Revision::new(9, 0).tombstone_key(), crate::read::encode_tombstone(b"k"))];
    writer
        .copy_gap(&deletion.clone().map(|(key, pair)| copied_record(key, pair)), 9)
        .expect("copies");
    writer.commit(Position::default());
    store.wait_compacted(9);
    assert_eq!(records(&store), deletion);
    writer.copy_compaction(10).expect("compacts");
    writer.commit(Position::default());
    store.wait_compacted(10);
    assert_eq!(records(&store), []);
}
