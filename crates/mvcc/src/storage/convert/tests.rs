//! The archives of the releases are opened by `tests/suite/clusters/released.rs`.

use std::fs;
use std::path::Path;

use bytes::{BufMut, Bytes};

use crate::backend::{self, Batch, schema};
use crate::integrity::local_digest::Digest;
use crate::storage::records::tests::pair;
use crate::{EngineKind, Error, Options, RevKey, Revision, Table};

const RECORDS: i64 = 300;

fn record(main: i64) -> (RevKey, Bytes) {
    (Revision::new(main, 0).key(), pair(format!("value {main}.")))
}

/// Writes a store of format 1 as after a crash, with one record above its position.
fn write_format_1(dir: &Path, engine: EngineKind, change: impl FnOnce(&mut Batch)) {
    fs::create_dir_all(dir.join("db/1")).unwrap();
    fs::write(dir.join("FORMAT"), format!("kvd-mvcc 1\nengine {engine}\n")).unwrap();
    fs::write(dir.join("CURRENT"), "1\n").unwrap();
    let mut batch = Batch::default();
    let mut digest = Digest::default();
    for (key, pair) in (2..=RECORDS + 1).map(record) {
        let name = [b"k", key.as_bytes()].concat();
        let sealed = schema::seal(&name, &pair);
        if key.revision().main <= RECORDS {
            digest += schema::digest(&name, &sealed);
        }
        batch.put(name, sealed);
    }
    let mut position = Vec::new();
    for number in [7, RECORDS as u64, 0, digest.count, digest.bytes] {
        position.put_u64(number);
    }
    for (name, value) in [(&b"p"[..], &position[..]), (b"t\x06lease", b"record")] {
        batch.put(name, schema::seal(name, value));
    }
    change(&mut batch);
    let engine = backend::open(engine, &dir.join("db/1"), 1 << 20).unwrap();
    engine.write(&batch).unwrap();
    engine.close().unwrap();
}

fn assert_whole(dir: &Path, engine: EngineKind) {
    let options = Options { engine, segment_bytes_min: 1000, ..Options::default() };
    // The second open finds what the first has written.
    for _ in 0..2 {
        let (store, _writer) = crate::open(dir, options.clone()).unwrap();
        let records = &store.parts().records;
        let stored = records.scan(Revision::default(), Revision::LAST, usize::MAX);
        assert_eq!(stored.unwrap(), Vec::from_iter((2..=RECORDS).map(record)));
        assert_eq!(store.applied().unwrap().index, 7);
        assert_eq!(store.table_get(Table::Lease, b"lease").unwrap(), "record");
        assert!(format_of(dir).starts_with("kvd-mvcc 3"));
        assert!(!dir.join("db/1").exists());
    }
}

fn format_of(dir: &Path) -> String {
    fs::read_to_string(dir.join("FORMAT")).unwrap()
}

#[test]
fn an_older_store_is_converted() {
    for engine in [EngineKind::Redb, EngineKind::Sled] {
        let dir = tempfile::tempdir().unwrap();
        write_format_1(dir.path(), engine, |_| ());
        assert_whole(dir.path(), engine);
    }
}

#[test]
fn a_conversion_begins_again_after_a_crash_before_the_switch() {
    let done = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    write_format_1(done.path(), EngineKind::Redb, |_| ());
    assert_whole(done.path(), EngineKind::Redb);
    write_format_1(dir.path(), EngineKind::Redb, |_| ());
    for name in ["FORMAT", "db/2"] {
        fs::rename(done.path().join(name), dir.path().join(name)).unwrap();
    }
    assert_whole(dir.path(), EngineKind::Redb);
}

#[test]
fn a_damaged_older_store_stays_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let lost = [b"k", record(77).0.as_bytes()].concat();
    write_format_1(dir.path(), EngineKind::Redb, |batch| batch.delete(lost));
    let refusal = crate::open(dir.path(), Options::default()).err();
    assert!(matches!(refusal, Some(Error::Corrupt { .. })), "{refusal:?}");
    assert!(format_of(dir.path()).starts_with("kvd-mvcc 1"));
    assert_eq!(fs::read_dir(dir.path().join("db")).unwrap().count(), 1);
}

#[test]
fn an_older_store_stays_as_it_is_without_room_for_its_copy() {
    let dir = tempfile::tempdir().unwrap();
    let mut position = Vec::new();
    for number in [7, 2, 0, 1, 1 << 60] {
        position.put_u64(number);
    }
    let claim = |batch: &mut Batch| batch.put(&b"p"[..], schema::seal(b"p", &position));
    write_format_1(dir.path(), EngineKind::Redb, claim);
    let refusal = crate::open(dir.path(), Options::default()).err();
    assert!(matches!(refusal, Some(Error::NoRoom { .. })), "{refusal:?}");
    assert!(format_of(dir.path()).starts_with("kvd-mvcc 1"));
    assert_eq!(fs::read_dir(dir.path().join("db")).unwrap().count(), 1);
}
