use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::backend::schema::Table;
use crate::open;
use crate::options::{EngineKind, Options, Position};
use crate::read::RangeOptions;
use crate::store::Store;
use crate::write::Writer;

const ENGINES: [EngineKind; 2] = [EngineKind::Redb, EngineKind::Sled];

fn options(engine: EngineKind) -> Options {
    Options { engine, segment_bytes_min: 64 << 10, ..Options::default() }
}

fn position(index: u64) -> Position {
    Position { index, bytes: Bytes::from_static(b"position") }
}

fn put(writer: &mut Writer, index: u64, key: &str, bytes: usize) {
    let mut txn = writer.txn();
    txn.put(key.to_owned().into(), vec![index as u8; bytes].into(), 0).unwrap();
    txn.end();
    writer.commit(position(index));
}

/// A store with a tenth of its records compacted, too few for a rewrite in the background.
fn full_of_holes(dir: &Path, engine: EngineKind) -> (Store, Writer) {
    let (store, mut writer) = open(dir, options(engine)).unwrap();
    for index in 1..=1_000 {
        put(&mut writer, index, &format!("key {}", if index % 10 == 1 { 0 } else { index }), 4_000);
    }
    writer.table_put(Table::Lease, "lease".into(), "record".into());
    writer.commit(position(1_001));
    // Without this, a fast machine would write nothing to the disk before the compaction.
    store.flush().unwrap();
    let current = store.current_revision();
    writer.compact(current).unwrap();
    writer.commit(position(1_002));
    store.wait_compacted(current);
    store.flush().unwrap();
    (store, writer)
}

fn segment_files(dir: &Path) -> Vec<fs::DirEntry> {
    let entries = fs::read_dir(dir.join("db/1/segments")).unwrap();
    entries.map(Result::unwrap).collect()
}

/// Waits until the files of the segments have at most `bytes`.
fn until_files_fit(dir: &Path, bytes: u64) {
    let deadline = Instant::now() + Duration::from_secs(120);
    let length = |entry: &fs::DirEntry| entry.metadata().map_or(0, |it| it.len());
    while segment_files(dir).iter().map(length).sum::<u64>() > bytes {
        assert!(Instant::now() < deadline, "the space does not return");
        thread::sleep(Duration::from_millis(10));
    }
}

fn value_of(store: &Store, key: &str) -> Bytes {
    let response = store.range(key.as_bytes(), b"", &RangeOptions::default()).unwrap();
    response.kvs[0].clone()
}

#[test]
fn a_compaction_that_was_asked_for_is_finished_first() {
    let dir = tempfile::tempdir().unwrap();
    let slow = Options { compaction_batch_limit: 100, ..Options::default() };
    let (store, mut writer) = open(dir.path(), slow).unwrap();
    for index in 1..=1_000 {
        put(&mut writer, index, "key", 4_000);
    }
    store.flush().unwrap();
    writer.compact(store.current_revision()).unwrap();
    writer.commit(position(1_001));
    let done = store.defragment().unwrap();
    assert!(done.after < 200_000, "{done:?}");
}

#[test]
fn space_is_given_back_and_nothing_is_lost() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut writer) = full_of_holes(dir.path(), engine);
        let hash = store.hash_kv(0).unwrap();
        let all = store.hash().unwrap();
        let done = store.defragment().unwrap();
        assert!(done.after < done.before, "{engine}: {done:?}");
        assert!(done.after < store.size_in_use() + 200_000, "{engine}: {done:?}");
        assert_eq!(store.hash_kv(0).unwrap(), hash);
        assert_eq!(store.hash().unwrap(), all);
        put(&mut writer, 1_003, "after", 10);
        let after = value_of(&store, "after");
        store.close();
        let (store, _writer) = open(dir.path(), options(engine)).unwrap();
        assert_eq!(store.applied().unwrap(), position(1_003));
        assert_eq!(value_of(&store, "after"), after);
        assert!(store.table_get(Table::Lease, b"lease").is_some());
        assert_eq!(fs::read_dir(dir.path().join("db")).unwrap().count(), 1);
    }
}

#[test]
fn reads_and_writes_continue_during_a_defragmentation() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut writer) = full_of_holes(dir.path(), EngineKind::Redb);
    let done = AtomicBool::new(false);
    let last = 4_000;
    thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for index in 1_003..=last {
                if index % 100 == 0 {
                    writer.compact(store.current_revision()).unwrap();
                }
                put(&mut writer, index, &format!("key {}", index * 7 % 500), 100);
            }
            done.store(true, Ordering::Release);
        });
        let reading = scope.spawn(|| {
            while !done.load(Ordering::Acquire) {
                value_of(&store, "key 7");
            }
        });
        while !done.load(Ordering::Acquire) {
            store.defragment().unwrap();
        }
        reading.join().unwrap();
        writing.join().unwrap();
    });
    store.defragment().unwrap();
    let hash = store.hash_kv(0).unwrap();
    store.close();
    let (store, _writer) = open(dir.path(), options(EngineKind::Redb)).unwrap();
    assert_eq!(store.applied().unwrap(), position(last));
    assert_eq!(store.hash_kv(0).unwrap(), hash);
    store.scrub(&mut || true).unwrap();
}

#[test]
fn a_copy_that_fails_leaves_the_store_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut writer) = full_of_holes(dir.path(), EngineKind::Redb);
    // A folder where the next segment should be.
    let count = segment_files(dir.path()).len();
    let next = dir.path().join(format!("db/1/segments/{:08}.seg", count + 1));
    fs::create_dir(&next).unwrap();
    assert!(store.defragment().is_err());
    put(&mut writer, 1_003, "after", 10);
    store.flush().unwrap();
    fs::remove_dir(&next).unwrap();
    store.defragment().unwrap();
    assert_eq!(store.applied().unwrap(), position(1_003));
}

#[test]
fn space_returns_by_itself_and_deleted_keys_stay_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        segment_bytes_min: 1 << 20,
        flush_interval: Duration::from_millis(10),
        ..Options::default()
    };
    let (store, mut writer) = open(dir.path(), options.clone()).unwrap();
    for index in 1..=1_000 {
        put(&mut writer, index, &format!("{} {index}", index % 2), 12_000);
    }
    let mut txn = writer.txn();
    txn.delete_range(b"0", b"1", false).unwrap();
    txn.end();
    put(&mut writer, 1_001, "last", 1);
    writer.compact(store.current_revision()).unwrap();
    writer.commit(position(1_002));
    store.wait_compacted(store.current_revision());
    store.flush().unwrap();
    until_files_fit(dir.path(), store.size_in_use() * 13 / 10);
    let hash = store.hash_history(0).unwrap();
    store.close();
    // The segment with the tombstones is rewritten, but some with the deleted pairs are not.
    let (store, _writer) = open(dir.path(), options).unwrap();
    store.defragment().unwrap();
    assert_eq!((store.keys_count(), store.hash_kv(0).unwrap()), (501, hash));
}

#[test]
fn near_the_quota_few_dead_records_stay() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut writer) = full_of_holes(dir.path(), EngineKind::Redb);
    let live = store.size_in_use();
    assert!(store.size() > live * 11 / 10);
    store.set_quota(store.size());
    writer.commit(position(1_003));
    until_files_fit(dir.path(), live * 104 / 100);
}

#[test]
fn a_copy_that_lacks_records_is_abandoned_and_the_store_continues() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut writer) = open(dir.path(), Options::default()).unwrap();
    put(&mut writer, 1, "kept", 10);
    store.flush().unwrap();
    let before = value_of(&store, "kept");
    let write_back = &store.parts().records.write_back;
    let segments = write_back.segments();
    let ids = [segments.sizes()[0].id];
    assert!(write_back.replace_segments(&segments, &ids, segments.begin_copy()).is_err());
    assert!(store.abandoned_work().is_some());
    put(&mut writer, 2, "later", 10);
    store.flush().unwrap();
    assert_eq!(segments.digest().count, 2);
    assert_eq!(value_of(&store, "kept"), before);
}
