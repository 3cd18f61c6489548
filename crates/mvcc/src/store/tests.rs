//! Golden scripts for a store, and tests that scripts cannot express. Update the scripts with
//! `UPDATE_GOLDENFILES=1`, then read the diff.

use std::error::Error as StdError;
use std::fmt::Write as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use goldenscript::Argument;
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;
use tempfile::TempDir;

use super::*;
use crate::index::restore::{build_index, resume};
use crate::jobs::{FINISHED, SCHEDULED, encode_revision};
use crate::open;
use crate::options::{CompactionStep, EngineKind, Options};
use crate::write::{WriteTxn, Writer};

const DEADLINE: Duration = Duration::from_secs(30);

type Outcome<T> = std::result::Result<T, Box<dyn StdError>>;

struct Runner {
    dir: TempDir,
    open: Option<(Store, Writer)>,
    index: u64,
    cache_bytes: usize,
}

impl Runner {
    fn new() -> Self {
        Runner::with_cache(Options::default().cache_bytes)
    }

    fn with_cache(cache_bytes: usize) -> Self {
        let dir = TempDir::new().expect("a directory");
        let mut runner = Runner { dir, open: None, index: 0, cache_bytes };
        runner.reopen().expect("opens");
        runner
    }

    fn reopen(&mut self) -> Result<()> {
        if let Some((store, writer)) = self.open.take() {
            drop(writer);
            store.close();
        }
        let options = Options {
            engine: EngineKind::Redb,
            compaction_batch_limit: 2,
            compaction_sleep: Duration::ZERO,
            cache_bytes: self.cache_bytes,
            ..Options::default()
        };
        self.open = Some(open(self.dir.path(), options)?);
        Ok(())
    }

    fn commit(&mut self) {
        self.index += 1;
        let position = Position { index: self.index, bytes: Bytes::new() };
        self.writer().commit(position);
    }

    fn store(&self) -> &Store {
        &self.open.as_ref().expect("open").0
    }

    fn writer(&mut self) -> &mut Writer {
        &mut self.open.as_mut().expect("open").1
    }
}

fn show(kv: &Bytes) -> Outcome<String> {
    let kv = KeyValue::decode(kv.clone())?;
    let key = kv.key.escape_ascii();
    let value = kv.value.escape_ascii();
    let KeyValue { create_revision, mod_revision, version, lease, .. } = kv;
    Ok(format!("{key}={value} c={create_revision} m={mod_revision} v={version} l={lease}"))
}

fn show_all(result: &RangeResult) -> Outcome<String> {
    let mut output = String::new();
    for kv in &result.kvs {
        writeln!(output, "{}", show(kv)?)?;
    }
    writeln!(output, "count={} revision={}", result.count, result.revision)?;
    Ok(output)
}

fn unescape(text: &str) -> Vec<u8> {
    if text == "NUL" { vec![0] } else { text.as_bytes().to_vec() }
}

/// `key=value` puts, `-key` deletes, `?key` reads.
fn change(txn: &mut WriteTxn<'_>, args: &[Argument], lease: i64) -> Outcome<String> {
    let mut output = String::new();
    for arg in args {
        match arg {
            Argument::KeyValue(key, value) => {
                txn.put(Bytes::from(unescape(key)), value.clone().into(), lease)?;
            }
            Argument::Positional(word) if let Some(key) = word.strip_prefix('-') => {
                let (deleted, _) = txn.delete_range(key.as_bytes(), b"", false)?;
                writeln!(output, "deleted {deleted}")?;
            }
            Argument::Positional(word) if let Some(key) = word.strip_prefix('?') => {
                let range = txn.range(key.as_bytes(), b"", &RangeOptions::default())?;
                write!(output, "{}", show_all(&range)?)?;
            }
            _ => return Err(format!("not a step of a transaction: {arg}").into()),
        }
    }
    Ok(output)
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Outcome<String> {
        let mut args = command.consume_args();
        let mut output = String::new();
        match command.name.as_str() {
            // txn [lease=N] key=value -key ?key ...: one transaction.
            "txn" => {
                let lease = args.take_key("lease").map_or(Ok(0), str::parse)?;
                let changes: Vec<_> = args.by_ref().cloned().collect();
                let mut txn = self.writer().txn();
                write!(output, "{}", change(&mut txn, &changes, lease)?)?;
                let revision = txn.end();
                writeln!(output, "revision {revision}")?;
                self.commit();
            }
            // delete key [range_end]: deletes a range and prints the deleted pairs.
            "delete" => {
                let key = unescape(args.next_pos().ok_or("key not given")?);
                let end = args.next_pos().map(unescape).unwrap_or_default();
                let mut txn = self.writer().txn();
                let (deleted, prev) = txn.delete_range(&key, &end, true)?;
                let detached = format!("{:?}", txn.detached());
                let revision = txn.end();
                for kv in prev {
                    writeln!(output, "{}", show(&kv)?)?;
                }
                writeln!(output, "deleted {deleted} detached {detached} revision {revision}")?;
                self.commit();
            }
            // get key [range_end] [rev=N] [limit=N] [keys] [count]
            "get" => {
                let mut options = RangeOptions {
                    revision: args.take_key("rev").map_or(Ok(0), str::parse)?,
                    limit: args.take_key("limit").map_or(Ok(0), str::parse)?,
                    ..RangeOptions::default()
                };
                let mut rest: Vec<_> = std::iter::from_fn(|| args.next_pos()).collect();
                rest.retain(|arg| match *arg {
                    "keys" => std::mem::replace(&mut options.keys_only, true),
                    "count" => std::mem::replace(&mut options.count_only, true),
                    _ => true,
                });
                let key = unescape(rest.first().ok_or("key not given")?);
                let end = rest.get(1).map(|end| unescape(end)).unwrap_or_default();
                output = show_all(&self.store().range(&key, &end, &options)?)?;
            }
            "compact" => {
                let revision = args.next_pos().ok_or("revision not given")?.parse()?;
                self.writer().compact(revision)?;
                self.commit();
                self.store().wait_compacted(revision);
            }
            "hash" => {
                let revision = args.next_pos().ok_or("revision not given")?.parse()?;
                let hash = self.store().hash_kv(revision)?;
                writeln!(output, "{hash:?}")?;
            }
            // records: every stored record.
            "records" => {
                let store = self.store();
                store.flush()?; // carries out the deletions
                let records = &store.parts().records;
                for (key, pair) in records.scan(Revision::default(), Revision::LAST, usize::MAX)? {
                    writeln!(output, "{key:?} {}", show(&pair)?)?;
                }
            }
            "status" => {
                let store = self.store();
                let current = store.current_revision();
                let compacted = store.compacted_revision();
                let keys = store.keys_count();
                let leased = store.leased_keys();
                let index = store.applied().map(|position| position.index);
                writeln!(output, "current={current} compacted={compacted} keys={keys}")?;
                writeln!(output, "leased={leased:?} applied={index:?}")?;
            }
            "reopen" => self.reopen()?,
            name => return Err(format!("unknown command {name}").into()),
        }
        if !matches!(command.name.as_str(), "txn" | "get") {
            args.reject_next()?;
        }
        Ok(output)
    }
}

#[test]
fn scripts() {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/testscripts/store");
    for entry in std::fs::read_dir(dir).expect("the scripts are there") {
        let path = entry.expect("readable").path();
        goldenscript::run(&mut Runner::new(), path).expect("the script runs");
    }
}

fn in_memory() -> Options {
    Options { engine: EngineKind::Memory, ..Options::default() }
}

fn memory() -> (TempDir, Store, Writer) {
    let dir = TempDir::new().expect("a directory");
    let (store, writer) = open(dir.path(), in_memory()).expect("opens");
    (dir, store, writer)
}

fn put(writer: &mut Writer, key: &str, value: &str) -> i64 {
    let mut txn = writer.txn();
    let key = Bytes::from(key.to_owned());
    let value = Bytes::from(value.to_owned());
    txn.put(key, value, 0).expect("puts");
    let revision = txn.end();
    writer.commit(Position { index: revision.unsigned_abs(), bytes: Bytes::new() });
    revision
}

/// Receives the finished steps of a store's compactions.
struct Steps(mpsc::Receiver<CompactionStep>);

impl Steps {
    fn of(options: &mut Options) -> Steps {
        let (sender, steps) = mpsc::channel();
        // The receiver may be gone at the end of a test.
        options.on_compaction = Some(Arc::new(move |step| {
            let _ = sender.send(step);
        }));
        Steps(steps)
    }

    fn wait(&self, is_wanted: impl Fn(CompactionStep) -> bool) {
        while !is_wanted(self.0.recv_timeout(DEADLINE).expect("the step is done")) {}
    }
}

/// Requests a compaction and starts its job.
fn compact(writer: &mut Writer, revision: i64) {
    writer.compact(revision).expect("is new");
    writer.commit(Position { index: 100 + revision.unsigned_abs(), bytes: Bytes::new() });
}

/// Returns the number of records after all requested deletions.
fn records(store: &Store) -> usize {
    store.flush().expect("flushes");
    let mut count = 0;
    let records = &store.parts().records;
    records.each_summary(Revision::LAST, |_| count += 1);
    count
}

fn save(store: &Store, file: &Path) -> Position {
    let mut snapshot = store.snapshot().expect("starts");
    let mut content = Vec::new();
    while let Some(chunk) = snapshot.next_chunk().expect("reads") {
        content.extend_from_slice(&chunk);
    }
    std::fs::write(file, content).expect("writes");
    snapshot.position().clone()
}

#[test]
fn a_transaction_is_invisible_before_its_end() {
    let (_dir, store, mut writer) = memory();
    put(&mut writer, "a", "old");
    let mut txn = writer.txn();
    txn.put("a".into(), "new".into(), 0).expect("puts");
    txn.put("b".into(), "new".into(), 0).expect("puts");
    let options = RangeOptions::default();
    let range = || store.range(b"\0", b"\0", &options).expect("reads");
    assert_eq!(range().count, 1);
    assert_eq!(KeyValue::decode(range().kvs[0].clone()).expect("a pair").value, "old");
    assert_eq!(txn.range(b"\0", b"\0", &options).expect("reads").count, 2);
    let future = store.range(b"a", b"", &RangeOptions { revision: 3, ..options });
    assert!(matches!(future, Err(Error::FutureRevision { requested: 3, current: 2 })));
    assert_eq!(txn.end(), 3);
    assert_eq!((range().count, range().revision), (2, 3));
}

#[test]
fn no_limit_is_too_large() {
    let (_dir, store, mut writer) = memory();
    put(&mut writer, "a", "old");
    let txn = writer.txn();
    for keys_only in [false, true] {
        let options = RangeOptions { limit: usize::MAX, keys_only, ..RangeOptions::default() };
        let settled = store.range(b"\0", b"\0", &options).expect("reads");
        let pending = txn.range(b"\0", b"\0", &options).expect("reads");
        assert_eq!((settled.kvs.len(), pending.kvs.len()), (1, 1));
    }
    txn.end();
}

#[test]
fn a_range_of_many_slices_counts_and_limits_exactly() {
    let (_dir, store, mut writer) = memory();
    let mut txn = writer.txn();
    for key in 0..10_000 {
        txn.put(format!("{key:05}").into(), "v".into(), 0).expect("puts");
    }
    txn.end();
    let range = |key: &str, end: &str, limit| {
        let options = RangeOptions { limit, ..RangeOptions::default() };
        let range = store.range(key.as_bytes(), end.as_bytes(), &options).expect("reads");
        (range.kvs.len(), range.count)
    };
    assert_eq!(range("0", "\0", 0), (10_000, 10_000));
    assert_eq!(range("\0", "\0", 3), (3, 10_000));
    assert_eq!(range("00001", "09999", 5000), (5000, 9998));
    assert_eq!(range("5", "4", 0), (0, 0));
    assert_eq!(range("5", "5", 0), (0, 0));
}

#[test]
fn a_long_list_is_read_piece_by_piece() {
    let mut runner = Runner::with_cache(0);
    let keys = (0..1000).map(|number| format!("{:03}", number * 7 % 1000));
    for (number, key) in keys.enumerate() {
        put(runner.writer(), &key, &format!("value {number}"));
        if number == 600 {
            // These records are in the engine, later ones are not.
            runner.commit();
            runner.store().flush().expect("flushes");
        }
    }
    let store = runner.store().clone();
    let single = |number: i32| {
        let key = format!("{number:03}");
        let options = RangeOptions::default();
        let response = store.range(key.as_bytes(), b"", &options).expect("reads");
        response.kvs[0].clone()
    };
    let pairs: Vec<Bytes> = (0..1000).map(single).collect();
    let range = |options| store.range(b"\0", b"\0", &options).expect("reads");
    assert_eq!(range(RangeOptions::default()).kvs, pairs);

    let list = |whole_bytes, limit| {
        let options = ListOptions { whole_bytes, limit, ..ListOptions::default() };
        store.list(b"\0", b"\0", &options).expect("lists")
    };
    let Listing::Whole(whole) = list(1 << 20, 10) else {
        panic!("ten pairs are short");
    };
    assert_eq!((&whole.kvs[..], whole.count), (&pairs[..10], 1000));
    let Listing::Long(mut long) = list(1000, 0) else {
        panic!("a thousand pairs are longer than a thousand bytes");
    };
    let read = |long: &listing::LongRange, places: Range<usize>| {
        let first = places.start;
        let mut copies = vec![Bytes::new(); places.len()];
        let done = long.read(places, |place, pair| {
            copies[place - first] = Bytes::copy_from_slice(pair);
        });
        done.map(|()| copies)
    };
    let lengths = pairs.iter().map(|pair| pair.len() as u32);
    assert_eq!(long.lengths, lengths.collect::<Vec<_>>());

    // Compaction waits for the reader.
    for number in 0..1000 {
        put(runner.writer(), &format!("{number:03}"), "newer");
    }
    let newest = store.current_revision();
    runner.writer().compact(newest).expect("is new");
    runner.commit();
    assert_eq!(read(&long, 0..400).expect("reads"), pairs[..400]);
    assert_eq!(read(&long, 400..1000).expect("reads"), pairs[400..]);
    drop(long.hold.take());
    store.wait_compacted(newest);
    store.flush().expect("flushes");
    assert!(matches!(read(&long, 0..400), Err(Error::Interrupted { .. })));
}

#[test]
fn a_compaction_waits_while_a_snapshot_is_read() {
    let dir = TempDir::new().expect("a directory");
    let mut options = in_memory();
    let steps = Steps::of(&mut options);
    let (store, mut writer) = open(dir.path(), options).expect("opens");
    for value in ["1", "2", "3"] {
        put(&mut writer, "a", value);
    }
    let snapshot = store.snapshot().expect("starts");
    compact(&mut writer, 4);
    steps.wait(|step| matches!(step, CompactionStep::Index(_)));
    // A job that did not wait would end meanwhile. A slow machine cannot make this fail.
    let started = Instant::now();
    store.wait_compacted_unless(4, || started.elapsed() > Duration::from_millis(100));
    store.flush().expect("flushes");
    assert_eq!(records(&store), 3);
    drop(snapshot);
    store.wait_compacted(4);
    assert_eq!(records(&store), 1);
}

#[test]
fn a_compaction_that_a_restart_cuts_short_is_finished_after_it() {
    let dir = TempDir::new().expect("a directory");
    let mut options = Options {
        engine: EngineKind::Redb,
        compaction_batch_limit: 2,
        compaction_sleep: Duration::from_secs(3600),
        ..Options::default()
    };
    let steps = Steps::of(&mut options);
    let (store, mut writer) = open(dir.path(), options.clone()).expect("opens");
    for value in 2..=10 {
        assert_eq!(put(&mut writer, "a", "v"), value);
    }
    compact(&mut writer, 10);
    steps.wait(|step| matches!(step, CompactionStep::Batch(_)));
    drop(writer);
    store.close();

    options.compaction_sleep = Duration::ZERO;
    let (store, _writer) = open(dir.path(), options).expect("opens again");
    store.wait_compacted(10);
    assert_eq!(records(&store), 1);
}

/// A compaction would remove revisions of the old content, which the new one may have.
#[test]
fn no_compaction_outlives_the_content_that_a_snapshot_replaces() {
    let (from_dir, from, mut from_writer) = memory();
    for key in ["a", "a", "b"] {
        put(&mut from_writer, key, "v");
    }
    let file = from_dir.path().join("snapshot");
    let position = save(&from, &file);
    for started in [true, false] {
        let dir = TempDir::new().expect("a directory");
        let mut options = in_memory();
        let steps = Steps::of(&mut options);
        let (store, mut writer) = open(dir.path(), options).expect("opens");
        for value in ["1", "2", "3"] {
            put(&mut writer, "a", value);
        }
        let hold = store.parts().records.compaction_hold();
        if started {
            compact(&mut writer, 4);
            steps.wait(|step| matches!(step, CompactionStep::Index(_)));
        } else {
            writer.compact(4).expect("is new");
        }
        writer.install(&file, position.clone()).expect("installs");
        drop(hold);
        // Compactions run one after the other, so after the second nothing of the first is left.
        compact(&mut writer, 2);
        store.wait_compacted(2);
        assert_eq!(records(&store), 3, "started: {started}");
    }
}

#[test]
fn a_snapshot_has_nothing_that_a_finished_compaction_removed() {
    let dir = TempDir::new().expect("a directory");
    let options = Options { flush_interval: Duration::from_secs(3600), ..in_memory() };
    let (store, mut writer) = open(dir.path(), options).expect("opens");
    for value in ["1", "2", "3"] {
        put(&mut writer, "a", value);
    }
    // The engine has the records, and no request to delete any.
    store.flush().expect("flushes");
    compact(&mut writer, 4);
    store.wait_compacted(4);
    let mut content = store.content().expect("starts");
    assert_eq!(content.next_records().expect("reads").len(), 1);
}

#[test]
fn a_snapshot_ends_when_its_content_is_replaced() {
    let (dir, store, mut writer) = memory();
    put(&mut writer, "a", "v");
    let file = dir.path().join("snapshot");
    let position = save(&store, &file);
    let mut content = store.content().expect("starts");
    writer.install(&file, position).expect("installs");
    let read = content.next_records();
    assert!(matches!(read, Err(Error::Interrupted { .. })), "{read:?}");
}

#[test]
fn a_snapshot_that_cannot_be_read_back_leaves_no_empty_store() {
    let dir = TempDir::new().expect("a directory");
    let options = Options { segment_bytes_min: 1, ..Options::default() };
    let (store, mut writer) = open(&dir.path().join("store"), options).expect("opens");
    for key in ["a", "b", "c"] {
        put(&mut writer, key, "v");
    }
    let file = dir.path().join("snapshot");
    let position = save(&store, &file);
    let snapshot = std::fs::read(file).expect("reads");
    let prepared = store.prepare(&mut &snapshot[..], position).expect("writes");
    for segment in std::fs::read_dir(dir.path().join("store/db/2/segments")).expect("exists") {
        std::fs::write(segment.expect("is listed").path(), "").expect("truncates");
    }
    writer.switch_to(prepared, || Ok::<_, Error>(())).expect_err("the segments are empty");
    let error = store.range(b"a", b"", &RangeOptions::default()).err();
    assert!(matches!(error, Some(Error::Closed)), "{error:?}");
}

/// A backup of etcd may be restored at a higher revision, with everything below compacted.
#[test]
fn no_revision_is_given_twice_when_the_newest_records_are_gone() {
    let (_dir, store, mut writer) = memory();
    put(&mut writer, "a", "v");
    for name in [FINISHED, SCHEDULED] {
        let compacted = encode_revision(9);
        let tables = crate::Tables::from_iter([(Table::Meta, Bytes::from_static(name), compacted)]);
        let mut state = build_index(&store.parts().records.write_back.segments()).expect("reads");
        resume(&mut state, &tables).expect("valid");
        assert_eq!(state.current(), 9);
    }
}

#[test]
fn an_installed_snapshot_replaces_everything() {
    let (_from_dir, from, mut from_writer) = memory();
    for value in ["1", "2", "3"] {
        put(&mut from_writer, "a", value);
    }
    from_writer.compact(3).expect("is new");
    from_writer.table_put(Table::Alarm, "k".into(), "v".into());
    from_writer.commit(Position { index: 40, bytes: "p".into() });
    let dir = TempDir::new().expect("a directory");
    let file = dir.path().join("snapshot");
    let position = save(&from, &file);

    let (_dir, store, mut writer) = memory();
    put(&mut writer, "b", "mine");
    let pin = store.pin(2).expect("exists");
    writer.install(&file, position.clone()).expect("installs");
    let read = pin.range(b"a", b"z", &RangeOptions::default());
    assert!(matches!(read, Err(Error::Interrupted { .. })), "{read:?}");
    drop(pin);
    assert_eq!(store.applied(), Some(position));
    assert_eq!((store.current_revision(), store.compacted_revision()), (4, 3));
    assert_eq!(store.table_get(Table::Alarm, b"k"), Some("v".into()));
    let range = store.range(b"\0", b"\0", &RangeOptions::default()).expect("reads");
    assert_eq!((range.count, range.kvs.len()), (1, 1));
    store.wait_compacted(3);
    assert_eq!(put(&mut writer, "b", "new"), 5);
    put(&mut from_writer, "b", "new");
    let hash = |store: &Store| store.hash_kv(5).expect("hashes");
    assert_eq!(hash(&store), hash(&from));
}

#[test]
fn a_bounded_count_stops_at_its_bound_but_not_before_the_limit() {
    let (_dir, store, mut writer) = memory();
    let mut txn = writer.txn();
    for key in 0..100 {
        txn.put(format!("{key:02}").into(), "v".into(), 0).expect("puts");
    }
    txn.end();
    let read = |limit, count_max, count_only| {
        let options = RangeOptions { limit, count_max, count_only, ..RangeOptions::default() };
        let range = store.range(b"01", b"90", &options).expect("reads");
        (range.kvs.len(), range.count)
    };
    assert_eq!(read(5, 0, false), (5, 89));
    assert_eq!(read(5, 1, false), (5, 5));
    assert_eq!(read(5, 20, false), (5, 20));
    assert_eq!(read(0, 20, false), (89, 89));
    assert_eq!(read(0, 20, true), (0, 20));
    assert_eq!(read(0, 89, true), (0, 89));
    assert_eq!(read(0, 1000, true), (0, 89));
}
