//! Readers on other threads see the state before a snapshot's installation or after it, and never a mixture.
//!
//! Each revision rewrites all keys. Each snapshot comes from a store that has removed half of the records of
//! the revision before its last one.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kvd_mvcc::{Content, EngineKind, Error, Options, Position, RangeOptions, Store};

const KEYS: usize = 600;
const INSTALLS: i64 = 12;

struct Snapshot {
    bytes: Vec<u8>,
    revision: i64,
    hash: u32,
}

fn options() -> Options {
    Options {
        engine: EngineKind::Memory,
        // A compaction stops after its first batch.
        compaction_sleep: Duration::from_secs(3600),
        compaction_batch_limit: 1,
        ..Options::default()
    }
}

fn position(revision: i64) -> Position {
    Position { index: revision.unsigned_abs(), ..Position::default() }
}

/// Returns the revision of each record.
fn revisions(mut content: Content) -> Result<Vec<i64>, Error> {
    let mut revisions = Vec::new();
    loop {
        let page = content.next_records()?;
        if page.is_empty() {
            return Ok(revisions);
        }
        revisions.extend(page.iter().map(|(key, _)| key.revision().main));
    }
}

fn half_compacted_snapshot(revision: i64) -> Result<Snapshot, Error> {
    let dir = tempfile::tempdir().expect("a directory");
    let kept = KEYS + KEYS / 2;
    let compaction_batch_limit = (revision - 1) as usize * KEYS - kept;
    let (store, mut writer) =
        kvd_mvcc::open(dir.path(), Options { compaction_batch_limit, ..options() })?;
    while store.current_revision() < revision {
        let mut txn = writer.txn();
        for key in 0..KEYS {
            txn.put(key.to_string().into(), "value".into(), 0)?;
        }
    }
    writer.compact(revision)?;
    writer.commit(position(revision));
    let deadline = Instant::now() + Duration::from_secs(60);
    while revisions(store.content()?)?.len() != kept {
        assert!(Instant::now() < deadline, "the compaction does not stop half-way");
        thread::sleep(Duration::from_millis(30));
    }
    let mut reader = store.snapshot()?;
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.next_chunk()? {
        bytes.extend(chunk);
    }
    Ok(Snapshot { bytes, revision, hash: store.hash_history(0)?.hash })
}

struct Follower {
    store: Store,
    snapshots: Vec<Snapshot>,
    /// The revision of the last snapshot whose tables were loaded.
    loaded: AtomicI64,
}

impl Follower {
    fn read_content(&self) -> Result<(), Error> {
        let content = self.store.content()?;
        let revision = content.revision();
        let newest = revisions(content)?.into_iter().filter(|it| *it == revision);
        assert_eq!(newest.count(), KEYS, "the content lacks keys");
        Ok(())
    }

    fn read_changes(&self) -> Result<(), Error> {
        let after = self.store.current_revision();
        let content = self.store.changes(after, 0)?.content;
        let expected = (content.position().index.cast_signed() - after) as usize * KEYS;
        assert_eq!(revisions(content)?.len(), expected, "the changes lack records");
        Ok(())
    }

    fn read_past(&self) -> Result<(), Error> {
        let options =
            RangeOptions { revision: self.store.current_revision(), ..Default::default() };
        assert_eq!(self.store.range(b"\0", b"\0", &options)?.kvs.len(), KEYS, "a read lacks keys");
        Ok(())
    }

    fn read_newest(&self) -> Result<(), Error> {
        let revision = self.store.range(b"0", b"", &RangeOptions::default())?.revision;
        assert!(self.store.compacted_revision() >= revision, "the compaction lags");
        assert!(self.loaded.load(Ordering::SeqCst) >= revision, "the tables lag");
        Ok(())
    }

    fn read_hash(&self) -> Result<(), Error> {
        let hash = self.store.hash_history(0)?;
        let snapshot = self.snapshots.iter().find(|it| it.revision == hash.revision);
        assert_eq!(Some(hash.hash), snapshot.map(|it| it.hash), "the hash is wrong");
        Ok(())
    }
}

#[test]
fn a_snapshot_becomes_visible_in_one_step() -> Result<(), Error> {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, mut writer) = kvd_mvcc::open(dir.path(), options())?;
    let snapshots =
        Result::from_iter((1..=INSTALLS).map(|it| half_compacted_snapshot(2 * it + 1)))?;
    let follower = &Follower { store, snapshots, loaded: AtomicI64::new(0) };
    let mut install = |Snapshot { bytes, revision, .. }: &Snapshot| {
        let prepared = follower.store.prepare(&mut &bytes[..], position(*revision))?;
        writer.switch_to(prepared, || {
            // Gives the readers time to arrive in the middle of the installation.
            thread::sleep(Duration::from_millis(10));
            follower.loaded.store(*revision, Ordering::SeqCst);
            Ok::<_, Error>(())
        })
    };
    install(&follower.snapshots[0])?;
    let reads = [
        Follower::read_content,
        Follower::read_changes,
        Follower::read_past,
        Follower::read_newest,
        Follower::read_hash,
    ];
    thread::scope(|scope| {
        let installer = scope.spawn(|| follower.snapshots[1..].iter().try_for_each(install));
        thread::scope(|readers| {
            for read in reads {
                let installer = &installer;
                readers.spawn(move || {
                    while !installer.is_finished() {
                        match read(follower) {
                            Err(Error::Compacted { .. } | Error::Interrupted { .. }) => {}
                            result => result.expect("reads, or reports the installation"),
                        }
                    }
                    read(follower).expect("reads after the last installation");
                });
            }
        });
        installer.join().expect("does not panic")
    })
}

#[test]
fn a_reader_hands_over_its_thread_before_it_waits_for_an_installation() -> Result<(), Error> {
    static IS_HANDED_OVER: AtomicBool = AtomicBool::new(false);
    fn hand_over(wait: &mut dyn FnMut()) {
        IS_HANDED_OVER.store(true, Ordering::SeqCst);
        wait();
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (store, mut writer) =
        kvd_mvcc::open(dir.path(), Options { on_wait: Some(hand_over), ..options() })?;
    let snapshot = half_compacted_snapshot(3)?;
    let prepared = store.prepare(&mut &snapshot.bytes[..], position(snapshot.revision))?;
    writer.set_installing(true);
    thread::scope(|scope| {
        writer.switch_to(prepared, || {
            assert!(!IS_HANDED_OVER.load(Ordering::SeqCst));
            scope.spawn(|| assert_eq!(store.keys_count(), KEYS as u64));
            let deadline = Instant::now() + Duration::from_secs(20);
            while !IS_HANDED_OVER.load(Ordering::SeqCst) {
                assert!(Instant::now() < deadline, "the reader blocks its thread");
                thread::sleep(Duration::from_millis(1));
            }
            Ok(())
        })
    })
}
