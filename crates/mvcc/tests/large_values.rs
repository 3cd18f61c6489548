//! The memory that the store's work takes when its values are large. Their total size must not matter.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use kvd_mvcc::{Options, Position, Store, Writer};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MIB: usize = 1 << 20;
/// Number of values, each of 1 MiB.
const VALUES: u64 = 120;
/// Number of short pairs between them.
const SMALL: u64 = 10_000;
/// Memory for the engine's cache, a few pages of records and what the allocator keeps.
const ROOM: usize = 40 * MIB;

fn options() -> Options {
    Options {
        cache_bytes: MIB,
        engine_cache_bytes: 4 * MIB,
        unflushed_bytes_max: 8 * MIB,
        compaction_sleep: Duration::ZERO,
        ..Options::default()
    }
}

/// Returns a line of `/proc/self/status` in bytes.
fn status(name: &str) -> usize {
    let status = fs::read_to_string("/proc/self/status").expect("readable");
    let line = status.lines().find(|line| line.starts_with(name));
    let kilobytes = line.and_then(|line| line.split_whitespace().nth(1));
    kilobytes.expect(name).parse::<usize>().expect("a number") * 1024
}

/// Makes a call that may take only [`ROOM`].
fn within_room<T>(what: &str, call: impl FnOnce() -> T) -> T {
    fs::write("/proc/self/clear_refs", "5").expect("resets the peak");
    let before = status("VmRSS:");
    let result = call();
    let taken = status("VmHWM:").saturating_sub(before);
    println!("{what}: {} MiB", taken / MIB);
    assert!(taken < ROOM, "{what} takes {taken} bytes of memory");
    result
}

fn put_all(writer: &mut Writer) {
    for number in 0..VALUES {
        let value = vec![number as u8; MIB];
        let mut txn = writer.txn();
        txn.put(format!("key {}", number % 10).into(), value.into(), 0).expect("put");
        if number == VALUES / 2 {
            for small in 0..SMALL {
                let key = format!("small {small}");
                txn.put(key.into(), "value".into(), 0).expect("put");
            }
        }
        txn.end();
        writer.commit(position(number));
    }
}

fn position(index: u64) -> Position {
    Position { index, bytes: Bytes::new() }
}

fn save(store: &Store, path: &Path) {
    let mut file = File::create(path).expect("created");
    let mut snapshot = store.snapshot().expect("begins");
    while let Some(chunk) = snapshot.next_chunk().expect("reads") {
        file.write_all(&chunk).expect("written");
    }
}

#[test]
fn no_work_takes_memory_for_all_values() {
    let dir = tempfile::tempdir().expect("a folder");
    let store_dir = dir.path().join("store");
    let snapshot = dir.path().join("snapshot");
    let open = || kvd_mvcc::open(&store_dir, options()).expect("opens");
    let (store, mut writer) = open();
    put_all(&mut writer);
    store.flush().expect("flushes");
    let size = |store: &Store| store.measure(b"\0", b"\0", &Default::default()).expect("visits");
    let written = size(&store);
    drop(writer);
    store.close();

    let (store, writer) = within_room("opening", open);
    assert_eq!(size(&store), written);
    within_room("a hash", || store.hash_kv(0).expect("reads"));
    within_room("a whole hash", || store.hash().expect("reads"));
    within_room("a snapshot", || save(&store, &snapshot));
    within_room("defragmenting", || store.defragment().expect("copies"));
    drop(writer);
    store.close();

    // As after a kill.
    fs::remove_file(store_dir.join("db/1.clean")).expect("closed in order");
    let (store, mut writer) = within_room("opening after a kill", open);
    within_room("compacting", || {
        let revision = store.current_revision();
        writer.compact(revision).expect("is new");
        writer.commit(position(VALUES));
        store.wait_compacted(revision);
        store.flush().expect("flushes");
    });
    within_room("installing a snapshot", || {
        writer.install(&snapshot, position(VALUES + 1)).expect("installs");
    });
    assert_eq!(size(&store), written);
}
