//! Simulates power cuts under redb.
//!
//! The test records every write, resize and sync of redb's storage, and rebuilds the storage at a
//! random event. Blocks that were not synced by then are kept or dropped at random. The storage
//! must open and have the result of a whole number of batches, not fewer than at the last finished
//! flush.
//!
//! In a second test a sync fails first, which leaves blocks in the page cache that the disk does
//! not have.
//!
//! sled does its own file I/O, so this is not possible for it. `tests/power_cut` of the workspace
//! cuts the power under a whole member with either engine, by a preloaded library.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kvd_mvcc::Error;
use kvd_mvcc::backend::redb::Redb;
use kvd_mvcc::backend::{Backend, Batch, Page};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redb::BackendError;

const BLOCK: usize = 4096;
const CACHE: usize = 1 << 18;
const BATCHES: u32 = 80;
const POSITION: &[u8] = b"position";

/// The recorded operations, in order.
#[derive(Clone)]
enum Event {
    Write(usize, Vec<u8>),
    Resize(usize),
    Sync,
}

#[derive(Clone, Default)]
struct Recorder {
    bytes: Arc<Mutex<Vec<u8>>>,
    events: Arc<Mutex<Vec<Event>>>,
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Recorder")
    }
}

impl Recorder {
    fn over(bytes: Vec<u8>) -> Self {
        Recorder { bytes: Arc::new(Mutex::new(bytes)), ..Recorder::default() }
    }

    fn record(&self, event: Event) {
        apply(&mut self.bytes.lock().expect("no panic"), &event);
        self.events.lock().expect("no panic").push(event);
    }

    fn count(&self) -> usize {
        self.events.lock().expect("no panic").len()
    }
}

impl redb::StorageBackend for Recorder {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.bytes.lock().expect("no panic").len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let bytes = self.bytes.lock().expect("no panic");
        let end = offset as usize + out.len();
        let content =
            bytes.get(offset as usize..end).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(content);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.record(Event::Resize(len as usize));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.record(Event::Sync);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.record(Event::Write(offset as usize, data.to_vec()));
        Ok(())
    }
}

fn apply(image: &mut Vec<u8>, event: &Event) {
    match event {
        Event::Write(offset, data) => {
            if image.len() < offset + data.len() {
                image.resize(offset + data.len(), 0);
            }
            image[*offset..offset + data.len()].copy_from_slice(data);
        }
        Event::Resize(length) => image.resize(*length, 0),
        Event::Sync => {}
    }
}

/// Returns the storage after a power cut that follows the first `cut` events. Each block of an
/// un-synced write, and each un-synced resize, survives with probability `keep`.
fn image(rng: &mut StdRng, events: &[Event], cut: usize, keep: f64) -> Vec<u8> {
    let events = &events[..cut];
    let synced = events.iter().rposition(|event| matches!(event, Event::Sync)).unwrap_or(0);
    let mut image = Vec::new();
    events[..synced].iter().for_each(|event| apply(&mut image, event));
    for event in &events[synced..] {
        match event {
            Event::Write(offset, data) => {
                let mut at = 0;
                while at < data.len() {
                    let end = data.len().min((offset + at) / BLOCK * BLOCK + BLOCK - offset);
                    if rng.random_bool(keep) {
                        apply(&mut image, &Event::Write(offset + at, data[at..end].to_vec()));
                    }
                    at = end;
                }
            }
            other if rng.random_bool(keep) => apply(&mut image, other),
            _ => {}
        }
    }
    image
}

/// A storage with a page cache whose syncs can fail as on Linux: some of the written blocks reach
/// the disk, all count as clean, and no later sync writes them unless they are written again.
#[derive(Clone, Default)]
struct Cached(Arc<Mutex<Pages>>);

#[derive(Default)]
struct Pages {
    cache: Vec<u8>,
    disk: Vec<u8>,
    dirty: BTreeSet<usize>,
    /// Number of syncs that succeed before one fails.
    good_syncs: Option<u32>,
    rng: Option<StdRng>,
}

impl fmt::Debug for Cached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cached")
    }
}

impl Pages {
    /// Writes each dirty block with probability `share`. All blocks are clean afterwards.
    fn write_back(&mut self, share: f64) {
        self.disk.resize(self.cache.len(), 0);
        for block in std::mem::take(&mut self.dirty) {
            let end = self.cache.len().min((block + 1) * BLOCK);
            let range = end.min(block * BLOCK)..end;
            if self.rng.as_mut().is_none_or(|rng| rng.random_bool(share)) {
                self.disk[range.clone()].copy_from_slice(&self.cache[range]);
            }
        }
    }
}

impl redb::StorageBackend for Cached {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().expect("no panic").cache.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let pages = self.0.lock().expect("no panic");
        let content = pages
            .cache
            .get(offset as usize..offset as usize + out.len())
            .ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(content);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut pages = self.0.lock().expect("no panic");
        pages.cache.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut pages = self.0.lock().expect("no panic");
        let left = pages.good_syncs;
        pages.good_syncs = left.and_then(|left| left.checked_sub(1));
        if left == Some(0) {
            pages.write_back(0.5);
            return Err(io::Error::from_raw_os_error(5).into());
        }
        pages.write_back(1.0);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut pages = self.0.lock().expect("no panic");
        let start = offset as usize;
        let end = offset as usize + data.len();
        if pages.cache.len() < end {
            pages.cache.resize(end, 0);
        }
        pages.cache[start..end].copy_from_slice(data);
        pages.dirty.extend(start / BLOCK..end.div_ceil(BLOCK));
        Ok(())
    }
}

/// Returns batch `number`. Its changes depend only on the number.
fn batch(number: u32, model: &mut BTreeMap<Bytes, Bytes>) -> Batch {
    let mut rng = StdRng::seed_from_u64(number.into());
    let mut batch = Batch::default();
    for _ in 0..60 {
        let key = Bytes::from(format!("key {:04}", rng.random_range(0..500)));
        if rng.random_range(0..4) == 0 {
            model.remove(&key);
            batch.delete(key);
        } else {
            let value = vec![number as u8; rng.random_range(0..700)];
            model.insert(key.clone(), value.clone().into());
            batch.put(key, value);
        }
    }
    let position = Bytes::copy_from_slice(&number.to_be_bytes());
    model.insert(Bytes::from_static(POSITION), position.clone());
    batch.put(POSITION, position);
    batch
}

fn model_at(number: u32) -> Vec<(Bytes, Bytes)> {
    let mut model = BTreeMap::new();
    (1..=number).for_each(|number| drop(batch(number, &mut model)));
    model.into_iter().collect()
}

fn position_of(engine: &Redb) -> u32 {
    engine
        .get(POSITION)
        .expect("get")
        .map_or(0, |bytes| u32::from_be_bytes(bytes[..].try_into().expect("4 bytes")))
}

/// A sync fails and the process ends. The next process continues with the content of the page cache
/// until the power is cut. Everything that it flushed must be there.
#[test]
fn data_lost_by_a_failed_sync_is_written_again() {
    let seed = kvd_base::seed::seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let mut unused = BTreeMap::new();
    for round in 0..60 {
        let storage = Cached::default();
        let pages = storage.0.clone();
        pages.lock().expect("no panic").rng = Some(StdRng::seed_from_u64(rng.random()));
        let engine = Redb::open_storage(storage.clone(), CACHE).expect("open");
        pages.lock().expect("no panic").good_syncs = Some(rng.random_range(0..12));
        let mut number = 0;
        let mut flushed = 0;
        loop {
            number += 1;
            // Writing sometimes syncs, too.
            if engine.write(&batch(number, &mut unused)).is_err() {
                break;
            }
            if rng.random_bool(0.4) {
                match engine.flush() {
                    Ok(()) => flushed = number,
                    Err(_) => break,
                }
            }
        }
        drop(engine);

        let engine = Redb::open_storage(storage, CACHE).expect("open after the failure");
        let position = position_of(&engine);
        assert!((flushed..=number).contains(&position), "round {round}");
        let last = position + rng.random_range(1..6);
        for number in position + 1..=last {
            engine.write(&batch(number, &mut unused)).expect("write");
            engine.flush().expect("flush");
        }
        engine.write(&batch(last + 1, &mut unused)).expect("write what is lost");
        let mut after = pages.lock().expect("no panic");
        after.write_back([0.0, 0.5, 1.0][round % 3]);
        let disk = Recorder::over(after.disk.clone());
        drop(after);
        let engine = Redb::open_storage(disk, CACHE)
            .unwrap_or_else(|error: Error| panic!("round {round}, after the power cut: {error}"));
        let kept = engine.scan(b"", b"\xff", Page::pairs(usize::MAX)).expect("scan");
        let position = position_of(&engine);
        assert!((last..=last + 1).contains(&position), "round {round}");
        assert_eq!(kept, model_at(position), "round {round}: torn");
    }
}

#[test]
fn a_power_cut_leaves_whole_batches_up_to_the_last_flush_or_later() {
    let seed = kvd_base::seed::seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let recorder = Recorder::default();
    let engine = Redb::open_storage(recorder.clone(), CACHE).expect("open");
    let created = recorder.count();
    // (number of events, batch) for each started batch and each finished flush.
    let mut begun = Vec::new();
    let mut flushed = vec![(created, 0)];
    let mut unused = BTreeMap::new();
    for number in 1..=BATCHES {
        begun.push((recorder.count(), number));
        engine.write(&batch(number, &mut unused)).expect("write");
        if rng.random_range(0..5) == 0 {
            engine.flush().expect("flush");
            flushed.push((recorder.count(), number));
            if rng.random_range(0..3) == 0 {
                engine.flush().expect("a second flush");
            }
        }
    }
    let events = recorder.events.lock().expect("no panic").clone();
    let at_cut = |list: &[(usize, u32)], cut: usize| {
        list.iter().filter(|(count, _)| *count <= cut).map(|(_, number)| *number).max()
    };
    let is_sync = |at: &usize| matches!(events[*at], Event::Sync);
    let syncs: Vec<usize> = (created..events.len()).filter(is_sync).map(|at| at - 4).collect();
    let mut later = 0;
    for round in 0..120 {
        // Half of the cuts are near a sync, where errors are most likely.
        let near = syncs[rng.random_range(0..syncs.len())] + rng.random_range(0..8);
        let anywhere = rng.random_range(created..=events.len());
        let cut = if round % 8 < 4 { anywhere } else { near.clamp(created, events.len()) };
        let keep = [0.0, 0.5, 0.95, 1.0][round % 4];
        let disk = Recorder::over(image(&mut rng, &events, cut, keep));
        let engine = Redb::open_storage(disk, CACHE)
            .unwrap_or_else(|error: Error| panic!("cut at {cut}, keep {keep}: {error}"));
        let pairs = engine.scan(b"", b"\xff", Page::pairs(usize::MAX)).expect("scan");
        let position = position_of(&engine);
        let least = at_cut(&flushed, cut);
        let most = at_cut(&begun, cut);
        let least = least.expect("the creation is there");
        assert!(
            (least..=most.unwrap_or(0)).contains(&position),
            "cut at {cut}, keep {keep}: batch {position}, flushed {least}, begun {most:?}"
        );
        assert_eq!(pairs, model_at(position), "cut at {cut}, keep {keep}: torn");
        later += u32::from(position > least);
        // The database can still be used.
        engine.write(&batch(position + 1, &mut unused)).expect("write");
        engine.flush().expect("flush");
        let pairs = engine.scan(b"", b"\xff", Page::pairs(usize::MAX)).expect("scan");
        assert_eq!(pairs, model_at(position + 1), "cut at {cut}, keep {keep}: after more writes");
    }
    println!("{} events, {later} images held more than the last flush", events.len());
}
