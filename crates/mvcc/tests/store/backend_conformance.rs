//! Tests for all engines: the guarantees that the store needs, and the behaviour after a disk
//! failure.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kvd_base::seed::seed;
use kvd_mvcc::backend::redb::Redb;
use kvd_mvcc::backend::{self, Backend, Batch, Page};
use kvd_mvcc::{EngineKind, Error};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const KINDS: [EngineKind; 3] = [EngineKind::Memory, EngineKind::Redb, EngineKind::Sled];
const DURABLE: [EngineKind; 2] = [EngineKind::Redb, EngineKind::Sled];
const CACHE: usize = 1 << 20;

type Model = BTreeMap<Bytes, Bytes>;

fn open(kind: EngineKind, dir: &Path) -> Box<dyn Backend> {
    backend::open(kind, dir, CACHE).expect("open")
}

fn key(number: u32) -> Bytes {
    Bytes::from(format!("key {number:06}"))
}

fn everything(engine: &dyn Backend) -> Vec<(Bytes, Bytes)> {
    engine.scan(b"", b"\xff", Page::pairs(usize::MAX)).expect("scan")
}

/// Creates a batch of random changes, and applies the same changes to the model.
fn random_batch(rng: &mut StdRng, model: &mut Model, keys: u32) -> Batch {
    let mut batch = Batch::default();
    for _ in 0..rng.random_range(1..200) {
        let key = key(rng.random_range(0..keys));
        if rng.random_range(0..3) == 0 {
            model.remove(&key);
            batch.delete(key);
        } else {
            // Engines may store long values in several pieces.
            let most = if rng.random_range(0..20) == 0 { 20_000 } else { 600 };
            let value = vec![rng.random(); rng.random_range(0..most)];
            model.insert(key.clone(), value.clone().into());
            batch.put(key, value);
        }
    }
    batch
}

#[test]
fn engines_agree_with_a_plain_map() {
    let seed = seed();
    for kind in KINDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().expect("tempdir");
        let mut engine = open(kind, dir.path());
        let mut model = Model::new();
        for round in 0..60 {
            let batch = random_batch(&mut rng, &mut model, 2000);
            engine.write(&batch).expect("write");
            if round % 7 == 0 {
                engine.flush().expect("flush");
                engine.maintain().expect("maintain");
            }
            if round % 14 == 0 {
                engine.shrink().expect("shrink");
            }
            if round % 20 == 19 && kind != EngineKind::Memory {
                engine.close().expect("close");
                assert!(matches!(engine.get(b"key"), Err(Error::Closed)), "{kind}");
                assert!(matches!(engine.write(&batch), Err(Error::Closed)), "{kind}");
                drop(engine);
                engine = open(kind, dir.path());
            }
            let random_key = key(rng.random_range(0..2100));
            assert_eq!(engine.get(&random_key).expect("get"), model.get(&random_key).cloned());
            let from = key(rng.random_range(0..2100));
            let to = key(rng.random_range(0..2100));
            let limit = rng.random_range(1..300);
            let pairs = engine.scan(&from, &to, Page::pairs(limit)).expect("scan");
            let expected: Vec<_> = model
                .iter()
                .filter(|(key, _)| from <= **key && **key < to)
                .take(limit)
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            assert_eq!(pairs, expected, "{kind}");
            let count = rng.random_range(0..300);
            let mut keys: Vec<Bytes> = (0..count).map(|_| key(rng.random_range(0..2100))).collect();
            keys.sort();
            let mut pairs = Vec::new();
            let each = &mut |place: usize, value: &[u8]| pairs.push((place, value.to_vec()));
            engine.get_each(&keys, each).expect("get each");
            let places = keys.iter().enumerate();
            let expected: Vec<_> =
                places.filter_map(|(place, key)| Some((place, model.get(key)?.to_vec()))).collect();
            assert_eq!(pairs, expected, "{kind}");
        }
        assert!(engine.size().expect("size") > 0);
        assert_eq!(everything(&*engine), model.into_iter().collect::<Vec<_>>(), "{kind}");
    }
}

#[test]
fn the_last_change_of_a_batch_counts() {
    for kind in KINDS {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(kind, dir.path());
        let mut batch = Batch::default();
        batch.put("a", "1");
        batch.put("a", "2");
        batch.put("b", "1");
        batch.delete("b");
        batch.delete("c");
        batch.put("c", "");
        batch.delete("never there");
        engine.write(&batch).expect("write");
        let expected = [("a".into(), "2".into()), ("c".into(), Bytes::new())];
        assert_eq!(everything(&*engine), expected, "{kind}");
    }
}

#[test]
fn pages_end_by_pairs_or_bytes_and_never_empty_before_the_end() {
    for kind in KINDS {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(kind, dir.path());
        let mut batch = Batch::default();
        (0..100).for_each(|number| batch.put(key(number), vec![1; 1000]));
        engine.write(&batch).expect("write");
        let page = |pairs, bytes| {
            let page = Page { pairs, bytes };
            engine.scan(b"", b"\xff", page).expect("scan").len()
        };
        assert_eq!((page(10, usize::MAX), page(1000, 5000), page(1000, 1)), (10, 5, 1), "{kind}");
        assert!(engine.scan(b"z", b"a", Page::pairs(9)).expect("scan").is_empty());
        assert!(engine.scan(b"key 9", b"key 9", Page::pairs(9)).expect("scan").is_empty());
    }
}

#[test]
fn flushed_batches_survive_a_reopen_without_a_close() {
    for kind in DURABLE {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(kind, dir.path());
        let mut batch = Batch::default();
        (0..5000).for_each(|number| batch.put(key(number), vec![2; 100]));
        engine.write(&batch).expect("write");
        engine.flush().expect("flush");
        drop(engine);
        assert_eq!(everything(&*open(kind, dir.path())).len(), 5000, "{kind}");
    }
}

#[test]
fn a_directory_opens_once() {
    for kind in DURABLE {
        let dir = tempfile::tempdir().expect("tempdir");
        let _engine = open(kind, dir.path());
        assert!(backend::open(kind, dir.path(), CACHE).is_err(), "{kind}");
    }
}

/// sled releases its lock a moment after it was closed.
#[test]
fn a_directory_that_was_closed_just_now_opens() {
    let dir = tempfile::tempdir().expect("tempdir");
    drop(open(EngineKind::Sled, dir.path()));
    let lock = File::open(dir.path()).expect("the directory");
    lock.lock().expect("the lock is free");
    thread::scope(|scope| {
        scope.spawn(move || {
            thread::sleep(Duration::from_millis(100));
            drop(lock);
        });
        open(EngineKind::Sled, dir.path());
    });
}

/// One writer and four readers, while sled's handles are recycled. Each batch sets all keys to its
/// number. If a reader sees the numbers go back, a batch was undone.
#[test]
fn readers_continue_while_one_thread_writes() {
    for kind in KINDS {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(kind, dir.path());
        let number = |value: &Bytes| u32::from_be_bytes(value[..4].try_into().expect("4 bytes"));
        let batch_of = |round: u32| {
            let mut batch = Batch::default();
            let value = [&round.to_be_bytes()[..], &[0; 200_000]].concat();
            (0..20).for_each(|name| batch.put(key(name), value.clone()));
            batch
        };
        engine.write(&batch_of(0)).expect("write");
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            for reader in 0..4 {
                let engine = &engine;
                let done = &done;
                scope.spawn(move || {
                    let mut last = 0;
                    while !done.load(Ordering::Relaxed) {
                        let value = engine.get(&key(reader)).expect("get").expect("there");
                        assert!(number(&value) >= last);
                        last = number(&value);
                        let page = Page { pairs: 5, bytes: usize::MAX };
                        assert_eq!(engine.scan(&key(3), &key(9), page).expect("scan").len(), 5);
                    }
                });
            }
            // 80 MB, which is more than sled writes before a recycle.
            for round in 1..20 {
                engine.write(&batch_of(round)).expect("write");
                engine.flush().expect("flush");
                engine.maintain().expect("maintain");
            }
            done.store(true, Ordering::Relaxed);
        });
        assert!(everything(&*engine).iter().all(|(_, value)| number(value) == 19), "{kind}");
    }
}

/// A storage in memory that survives its database. It fails from a certain call on.
#[derive(Clone, Default)]
struct FailingStorage {
    bytes: Arc<Mutex<Vec<u8>>>,
    /// Number of calls that will succeed. A negative number means all.
    left: Arc<AtomicI64>,
}

impl fmt::Debug for FailingStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FailingStorage")
    }
}

impl FailingStorage {
    fn change(&self) -> io::Result<std::sync::MutexGuard<'_, Vec<u8>>> {
        match self.left.load(Ordering::SeqCst) {
            0 => Err(io::Error::from(io::ErrorKind::StorageFull)),
            _ => {
                self.left.fetch_sub(1, Ordering::SeqCst);
                Ok(self.bytes.lock().expect("no panic"))
            }
        }
    }
}

impl redb::StorageBackend for FailingStorage {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(self.bytes.lock().expect("no panic").len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        let bytes = self.bytes.lock().expect("no panic");
        let offset = offset as usize;
        out.copy_from_slice(&bytes[offset..offset + out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        self.change()?.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        Ok(self.change().map(drop)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        let offset = offset as usize;
        self.change()?[offset..offset + data.len()].copy_from_slice(data);
        Ok(())
    }
}

/// Every batch sets all keys to one number. After a failure of any call, the reopened database must
/// have one whole batch that is not older than the last flush.
#[test]
fn a_full_disk_is_an_error_and_tears_no_batch() {
    let mut rng = StdRng::seed_from_u64(seed());
    for _ in 0..40 {
        let storage = FailingStorage::default();
        storage.left.store(-1, Ordering::SeqCst);
        let engine = Redb::open_storage(storage.clone(), CACHE).expect("open");
        storage.left.store(rng.random_range(0..400), Ordering::SeqCst);
        let mut flushed = None;
        let mut written = None;
        let mut failed = None;
        for round in 0..60_u32 {
            let mut batch = Batch::default();
            (0..50).for_each(|name| batch.put(key(name), format!("{round:08}")));
            if let Err(error) = engine.write(&batch) {
                failed = Some(error);
                break;
            }
            written = Some(round);
            if round % 3 == 0 {
                if let Err(error) = engine.flush() {
                    failed = Some(error);
                    break;
                }
                flushed = written;
            }
        }
        if let Some(error) = failed {
            assert!(matches!(error, Error::Engine { .. }), "{error}");
            // Reads may still work, but writes must not.
            assert!(engine.flush().is_err());
        }
        drop(engine);
        storage.left.store(-1, Ordering::SeqCst);
        let pairs = everything(&Redb::open_storage(storage, CACHE).expect("open"));
        let mut numbers: Vec<_> = pairs.iter().map(|(_, value)| value).collect();
        numbers.dedup();
        assert!(numbers.len() <= 1, "torn: {numbers:?}");
        let survivor = numbers.first().map(|number| {
            std::str::from_utf8(number).expect("text").parse::<u32>().expect("a number")
        });
        // A failed flush may still have reached the disk.
        assert!(survivor >= flushed && survivor <= written, "{flushed:?} {survivor:?} {written:?}");
    }
}

/// sled does its own I/O, so the test damages its files instead of making calls fail. Any damage
/// must result in an error, or in content that the store's checks can judge. It must never cause a
/// panic or a hang.
#[test]
fn damaged_sled_files_are_an_error_not_a_panic() {
    let mut rng = StdRng::seed_from_u64(seed());
    for _ in 0..6 {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(EngineKind::Sled, dir.path());
        let mut batch = Batch::default();
        (0..500).for_each(|number| batch.put(key(number), vec![number as u8; 100]));
        engine.write(&batch).expect("write");
        engine.close().expect("close");
        drop(engine);
        let mut files = Vec::new();
        list(dir.path(), &mut files);
        files.retain(|file| file.metadata().expect("metadata").len() > 0);
        let file = &files[rng.random_range(0..files.len())];
        let mut bytes = std::fs::read(file).expect("read");
        let at = rng.random_range(0..bytes.len());
        bytes[at] ^= 0x55;
        std::fs::write(file, bytes).expect("write");
        let outcome = backend::open(EngineKind::Sled, dir.path(), CACHE).and_then(|engine| {
            let pairs = engine.scan(b"", b"\xff", Page::pairs(usize::MAX))?;
            engine.close()?;
            Ok(pairs.len())
        });
        println!("{} byte {at}: {outcome:?}", file.display());
        let answered =
            matches!(outcome, Ok(0..=500) | Err(Error::Engine { .. } | Error::Corrupt { .. }));
        assert!(answered, "{outcome:?}");
    }
}

fn list(dir: &Path, files: &mut Vec<std::path::PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("read_dir") {
        let path = entry.expect("entry").path();
        if path.is_dir() {
            list(&path, files);
        } else {
            files.push(path);
        }
    }
}
