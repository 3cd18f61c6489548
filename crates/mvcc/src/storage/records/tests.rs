use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Duration;

use kvd_api::pb::mvccpb::KeyValue;
use kvd_base::seed::seed;
use parking_lot::Mutex;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::backend::Batch;
use crate::backend::memory::Memory;
use crate::backend::schema::Table;
use crate::options::EngineKind;

const LAST: Revision = Revision::LAST;

impl Records {
    /// Returns up to `limit` records with `from <= revision <= to`, in order.
    pub(crate) fn scan(
        &self,
        from: Revision,
        to: Revision,
        limit: usize,
    ) -> Result<Vec<(RevKey, Bytes)>> {
        let mut records = Vec::new();
        let mut next = Some(from);
        while let Some(from) = next {
            let page = self.scan_page(from, to, limit - records.len())?;
            next = page.last().and_then(|(key, _)| key.revision().next());
            records.extend(page);
        }
        Ok(records)
    }
}

/// An engine in memory that survives its store, as a disk does. Tests can make it fail.
#[derive(Default)]
struct Disk {
    memory: Memory,
    /// Number of writes that will succeed. A negative number means all.
    writes_left: AtomicI64,
    fail_flush: AtomicBool,
    writes: AtomicU64,
    flushes: AtomicU64,
}

impl Disk {
    fn new() -> Arc<Self> {
        Arc::new(Disk { writes_left: AtomicI64::new(-1), ..Disk::default() })
    }
}

impl Backend for Disk {
    fn write(&self, batch: &Batch) -> Result<()> {
        self.writes.fetch_add(1, Ordering::SeqCst);
        if self.writes_left.load(Ordering::SeqCst) == 0 {
            let message = "no space left on device".to_owned();
            return Err(Error::Engine { action: "write a batch", message });
        }
        self.writes_left.fetch_sub(1, Ordering::SeqCst);
        self.memory.write(batch)
    }

    fn flush(&self) -> Result<()> {
        self.flushes.fetch_add(1, Ordering::SeqCst);
        if self.fail_flush.load(Ordering::SeqCst) {
            let message = "input/output error".to_owned();
            return Err(Error::Engine { action: "flush", message });
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.memory.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], page: Page) -> Result<Vec<(Bytes, Bytes)>> {
        self.memory.scan(from, to, page)
    }

    fn size(&self) -> Result<u64> {
        self.memory.size()
    }

    fn close(&self) -> Result<()> {
        Ok(()) // the disk stays
    }
}

fn options() -> Options {
    // Nothing is written unless a test requests it.
    let flush_interval = Duration::from_secs(3600);
    Options {
        engine: EngineKind::Redb,
        flush_interval,
        segment_bytes_min: 16 << 10,
        ..Options::default()
    }
}

struct Fixture {
    root: tempfile::TempDir,
    disk: Arc<Disk>,
}

impl Fixture {
    fn new() -> Self {
        Fixture { root: tempfile::tempdir().expect("tempdir"), disk: Disk::new() }
    }

    fn open(&self, options: &Options) -> (Records, Recovered) {
        self.try_open(options).expect("open")
    }

    fn try_open(&self, options: &Options) -> Result<(Records, Recovered)> {
        let (directory, condition) = Directory::open(self.root.path(), options.engine)?;
        std::fs::write(directory.generation_dir().join("engine"), "x").expect("the engine's file");
        let opened = Records::start(directory, condition, self.disk.clone(), options, |_| Ok(()));
        opened.map(|(records, recovered, ())| (records, recovered))
    }

    fn segment_files(&self) -> Vec<std::path::PathBuf> {
        let entries = std::fs::read_dir(self.root.path().join("db/1/segments")).expect("a folder");
        let mut paths: Vec<_> = entries.map(|entry| entry.expect("read").path()).collect();
        paths.sort();
        paths
    }
}

/// Returns an encoded pair with this value.
pub(crate) fn pair(value: impl Into<Bytes>) -> Bytes {
    let pair = KeyValue { key: "key".into(), value: value.into(), ..KeyValue::default() };
    pair.encode_to_vec().into()
}

fn position(index: u64) -> Position {
    Position { index, bytes: format!("p{index}").into() }
}

fn record(main: i64, sub: i64) -> (RevKey, Bytes) {
    (Revision::new(main, sub).key(), pair(format!("value {main}.{sub}.")))
}

fn all(records: &Records) -> Vec<String> {
    let records = records.scan(Revision::default(), LAST, usize::MAX).expect("scan");
    records.iter().map(|(key, _)| format!("{key:?}")).collect()
}

fn table(value: &'static str) -> Vec<TableChange> {
    let key = Bytes::from_static(b"key");
    vec![TableChange { table: Table::Meta, key, value: Some(Bytes::from_static(value.as_bytes())) }]
}

#[test]
fn reads_agree_with_a_plain_map() {
    let mut rng = StdRng::seed_from_u64(seed());
    let fixture = Fixture::new();
    let (records, _) = fixture.open(&Options { cache_bytes: 4 << 10, ..options() });
    let mut model = BTreeMap::new();
    let mut main = 1;
    let mut index = 0;
    for _ in 0..400 {
        match rng.random_range(0..10) {
            0..4 => {
                main += 1;
                let count = rng.random_range(1..60);
                let changes: Vec<_> = (0..count).map(|sub| record(main, sub)).collect();
                model.extend(changes.iter().cloned());
                records.stage(changes, Vec::new());
            }
            4..7 => {
                index += 1;
                records.commit(position(index));
            }
            7 if rng.random() => drop(records.defragment().expect("rewrite")),
            7 => records.write_back.write_out().expect("write"),
            8 => records.flush().expect("flush"),
            _ => {
                // As a compaction does: it deletes only existing records that it has read.
                records.write_back.write_out().expect("write");
                let from = 0;
                let to = rng.random_range(0..=main);
                let deletes: Vec<_> = records
                    .scan(Revision::new(from, 0), Revision::new(to, 0), 20)
                    .expect("scan")
                    .into_iter()
                    .map(|(key, _)| key)
                    .collect();
                deletes.iter().for_each(|key| drop(model.remove(key)));
                records.append(CompactionChanges { deletes, tables: Vec::new() });
                index += 1;
                records.commit(position(index));
                records.write_back.write_out().expect("write");
            }
        }
        let from = Revision::new(rng.random_range(0..=main), rng.random_range(0..60));
        let to = Revision::new(rng.random_range(0..=main + 1), rng.random_range(0..60));
        let limit = rng.random_range(1..100);
        let expected: Vec<_> = model
            .iter()
            .filter(|(key, _)| (from..=to).contains(&key.revision()))
            .take(limit)
            .map(|(key, value)| (*key, value.clone()))
            .collect();
        assert_eq!(records.scan(from, to, limit).expect("scan"), expected, "{from} ..= {to}");
        let within = model.iter().filter(|(key, _)| (from..=to).contains(&key.revision()));
        let crcs = within.map(|(key, pair)| u64::from(Summary::of(*key, pair).crc));
        assert_eq!(records.sum(from, to), crcs.sum::<u64>());
        let stored = records.get(from).expect("get");
        if let Some(value) = model.get(&from.key()) {
            assert_eq!(stored.as_ref(), Some(value));
        }
    }
    records.commit(position(index + 1));
    records.flush().expect("flush");
    let live: usize = model.iter().map(|(key, value)| key.as_bytes().len() + value.len()).sum();
    assert_eq!(records.write_back.segments().digest().bytes, live as u64);
    drop(records);
    // This fails if the number of records in the durable position is wrong.
    std::fs::remove_file(fixture.root.path().join("db/1.clean")).expect("an orderly close");
    let (records, recovered) = fixture.open(&options());
    assert_eq!(recovered.position, Some(position(index + 1)));
    let keys: Vec<_> = model.keys().map(|key| format!("{key:?}")).collect();
    assert_eq!(all(&records), keys);
}

#[test]
fn a_unit_that_was_not_finished_is_removed_at_open() {
    let fixture = Fixture::new();
    let (records, _) = fixture.open(&options());
    records.stage(vec![record(2, 0)], table("old"));
    records.commit(position(1));
    records.flush().expect("flush");
    // The records fill several segments. The batch with the tables and the position fails.
    fixture.disk.writes_left.store(0, Ordering::SeqCst);
    records.stage((0..12_500).map(|sub| record(3, sub)).collect(), table("new"));
    records.commit(position(2));
    assert!(matches!(records.flush(), Err(Error::Failed { .. })));
    drop(records);
    assert!(fixture.segment_files().len() > 3);

    fixture.disk.writes_left.store(-1, Ordering::SeqCst);
    let (records, recovered) = fixture.open(&options());
    assert_eq!(recovered.position, Some(position(1)));
    assert_eq!(recovered.tables.entries().next().expect("an entry").2, "old");
    assert_eq!(all(&records), ["2.0"]);
    assert!(fixture.segment_files().len() > 3, "a start removes nothing");
    records.write_back.commit_now().expect("a commit");
    assert_eq!(fixture.segment_files().len(), 1);
    // The log replays the same revisions.
    records.stage((0..12_500).map(|sub| record(3, sub)).collect(), table("new"));
    records.commit(position(2));
    drop(records);
    let (records, recovered) = fixture.open(&options());
    assert_eq!(recovered.position, Some(position(2)));
    assert_eq!(recovered.tables.entries().next().expect("an entry").2, "new");
    assert_eq!(all(&records).len(), 12_501);
}

#[test]
fn uncommitted_changes_are_not_written() {
    let fixture = Fixture::new();
    let (records, recovered) = fixture.open(&options());
    assert_eq!(recovered.position, None);
    records.stage(vec![record(2, 0)], table("open"));
    records.append(CompactionChanges { deletes: vec![record(2, 0).0], tables: Vec::new() });
    assert!(records.get(Revision::new(2, 0)).expect("get").is_some(), "readable at once");
    drop(records);
    let (records, recovered) = fixture.open(&options());
    assert!(recovered.position.is_none() && recovered.tables.entries().count() == 0);
    assert!(all(&records).is_empty());
}

#[test]
fn deletions_without_an_open_unit_do_not_wait_for_one() {
    let fixture = Fixture::new();
    let (records, _) = fixture.open(&options());
    records.stage(vec![record(2, 0), record(2, 1)], Vec::new());
    records.commit(position(1));
    let twice = vec![record(2, 0).0, record(2, 0).0];
    records.append(CompactionChanges { deletes: twice.clone(), tables: Vec::new() });
    records.append(CompactionChanges { deletes: twice, tables: table("done") });
    drop(records);
    std::fs::remove_file(fixture.root.path().join("db/1.clean")).expect("an orderly close");
    let (records, recovered) = fixture.open(&options());
    assert_eq!(recovered.tables.entries().next().expect("an entry").2, "done");
    assert_eq!(all(&records), ["2.1"]);
}

#[test]
fn the_log_may_be_purged_up_to_the_flush_before_the_last() {
    let fixture = Fixture::new();
    let flushed = Arc::new(Mutex::new(Vec::new()));
    let indexes = flushed.clone();
    let on_flush = Arc::new(move |index, _| indexes.lock().push(index));
    let (records, _) = fixture.open(&Options { on_flush: Some(on_flush), ..options() });
    let purgeable = records.purgeable_index();
    for index in 1..=3_u64 {
        records.commit(position(index * 10));
        records.flush().expect("flush");
        assert_eq!(purgeable.load(Ordering::SeqCst), (index - 1) * 10);
    }
    records.flush().expect("nothing to flush");
    assert_eq!(purgeable.load(Ordering::SeqCst), 20);
    drop(records);
    let (records, _) = fixture.open(&options());
    assert_eq!(records.purgeable_index().load(Ordering::SeqCst), 0, "not known any more");
    records.commit(position(40));
    records.flush().expect("flush");
    assert_eq!(records.purgeable_index().load(Ordering::SeqCst), 30);
    assert_eq!(*flushed.lock(), [0, 10, 20]);
}

#[test]
fn a_fault_is_reported_once_and_nothing_is_retried() {
    for fail_flush in [false, true] {
        let fixture = Fixture::new();
        let faults = Arc::new(Mutex::new(Vec::new()));
        let messages = faults.clone();
        let on_fault = Arc::new(move |error: &Error| messages.lock().push(error.to_string()));
        let max = Options { on_fault: Some(on_fault), unflushed_bytes_max: 1, ..options() };
        let (records, _) = fixture.open(&max);
        if fail_flush {
            fixture.disk.fail_flush.store(true, Ordering::SeqCst);
        } else {
            fixture.disk.writes_left.store(0, Ordering::SeqCst);
        }
        records.stage(vec![record(2, 0)], Vec::new());
        records.commit(position(1));
        assert!(matches!(records.flush(), Err(Error::Failed { .. })));
        let calls = (&fixture.disk.writes, &fixture.disk.flushes);
        let before = (calls.0.load(Ordering::SeqCst), calls.1.load(Ordering::SeqCst));
        // The writer no longer waits for the failed engine, and the records can be read.
        records.stage(vec![record(3, 0)], Vec::new());
        records.commit(position(2));
        assert!(records.get(Revision::new(3, 0)).expect("get").is_some());
        assert!(matches!(records.flush(), Err(Error::Failed { .. })));
        let text = if fail_flush { "input/output error" } else { "no space left on device" };
        assert!(records.failure().expect("a fault").contains(text));
        records.close();
        assert_eq!(before, (calls.0.load(Ordering::SeqCst), calls.1.load(Ordering::SeqCst)));
        assert_eq!(faults.lock().len(), 1);
        assert!(!fixture.root.path().join("db/1.clean").exists());
    }
}

#[test]
fn the_writer_waits_when_too_much_is_unwritten() {
    let fixture = Fixture::new();
    let (records, _) = fixture.open(&Options { unflushed_bytes_max: 1000, ..options() });
    let gate = records.write_back.generation.lock();
    let value = pair(vec![7; 2 << 20]); // enough for the thread to start writing
    records.stage(vec![(record(2, 0).0, value)], Vec::new());
    records.commit(position(1));
    let writer = records.clone();
    let (done, waiting) = std::sync::mpsc::channel();
    let thread = thread::spawn(move || {
        writer.stage(vec![record(3, 0)], Vec::new());
        done.send(()).expect("the test waits");
    });
    assert!(waiting.recv_timeout(Duration::from_millis(100)).is_err(), "it waits");
    drop(gate);
    waiting.recv_timeout(Duration::from_secs(20)).expect("it continues");
    thread.join().expect("no panic");
}

#[test]
fn damage_is_found_and_named_and_nothing_is_changed() {
    let fixture = Fixture::new();
    let (records, _) = fixture.open(&Options { cache_bytes: 0, ..options() });
    records.stage((0..50).map(|sub| record(2, sub)).collect(), table("fine"));
    records.commit(position(1));
    records.flush().expect("flush");
    let path = &fixture.segment_files()[0];
    let good = std::fs::read(path).expect("read");
    let mut bad = good.clone();
    bad[good.windows(4).position(|it| it == b"2.7.").expect("there")] ^= 1;
    std::fs::write(path, bad).expect("write");
    let error = records.get(Revision::new(2, 7)).expect_err("damaged");
    assert!(error.to_string().contains("the record of revision 2.7"), "{error}");
    assert!(records.scan(Revision::default(), LAST, usize::MAX).is_err());
    assert!(records.failure().expect("it has failed").contains("2.7"));
    drop(records);
    let writes = fixture.disk.writes.load(Ordering::SeqCst);
    let error = fixture.try_open(&options()).map(|_| ()).expect_err("damaged");
    assert!(error.to_string().contains("2.7"), "{error}");
    std::fs::write(path, &good[..good.len() - 1]).expect("write");
    let error = fixture.try_open(&options()).map(|_| ()).expect_err("the end is missing");
    assert!(error.to_string().contains("cut short"), "{error}");
    assert_eq!(fixture.disk.writes.load(Ordering::SeqCst), writes);
    std::fs::write(path, good).expect("write");
    fixture.try_open(&options()).expect("whole again");
}

#[test]
fn a_flush_happens_by_itself_when_the_interval_is_over() {
    let fixture = Fixture::new();
    let (done, flushed) = std::sync::mpsc::channel();
    let on_flush = Arc::new(move |index, _| done.send(index).expect("the test waits"));
    let flush_interval = Duration::from_millis(5);
    let (records, _) =
        fixture.open(&Options { on_flush: Some(on_flush), flush_interval, ..options() });
    for index in 1..=3 {
        records.commit(position(index));
        let flushed_index = flushed.recv_timeout(Duration::from_secs(20)).expect("a flush");
        assert_eq!(flushed_index, index - 1);
    }
}
