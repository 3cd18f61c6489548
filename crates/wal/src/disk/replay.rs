//! Replays the events on a simulated disk, to find the state of the disk and of the page cache.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Size of the blocks in which an un-synced write is kept or lost.
const BLOCK_BYTES: u64 = 4096;

/// One recorded change to the disk. Events are numbered in the order in which they happened.
#[derive(Debug, Clone)]
pub(super) enum Event {
    Create { path: PathBuf, file: u64 },
    Rename { from: PathBuf, to: PathBuf },
    Remove { path: PathBuf },
    SyncDir { dir: PathBuf },
    Write { file: u64, offset: u64, bytes: Bytes },
    Resize { file: u64, bytes: u64 },
    Sync { file: u64 },
    FailedSync { file: u64 },
    DropCache,
}

/// The durable state after some events, and the changes that wait for a sync.
pub(super) struct Replay {
    names: BTreeMap<PathBuf, u64>,
    files: HashMap<u64, Vec<u8>>,
    unsynced_names: Vec<Event>,
    unsynced: BTreeMap<u64, Vec<Event>>,
    /// Files with a failed sync, as the page cache has them.
    cached: HashMap<u64, CachedFile>,
}

/// A file in the page cache.
#[derive(Default)]
struct CachedFile {
    content: Vec<u8>,
    /// Blocks that count as clean although the disk has other content.
    lost: BTreeSet<u64>,
}

impl Replay {
    pub(super) fn new(base: &BTreeMap<PathBuf, Vec<u8>>) -> Replay {
        // Number the files in the same way as `SimDisk::with_files`.
        Replay {
            names: base.iter().zip(0..).map(|((path, _), file)| (path.clone(), file)).collect(),
            files: base
                .iter()
                .zip(0..)
                .map(|((_, content), file)| (file, content.clone()))
                .collect(),
            unsynced_names: Vec::new(),
            unsynced: BTreeMap::new(),
            cached: HashMap::new(),
        }
    }

    pub(super) fn push(&mut self, event: &Event, number: u64) {
        match event {
            Event::Write { file, .. } | Event::Resize { file, .. } => {
                let event = match self.cached.get_mut(file) {
                    Some(cached) => cached.change(event),
                    None => event.clone(),
                };
                self.unsynced.entry(*file).or_default().push(event);
            }
            Event::Sync { file } => {
                for event in self.unsynced.remove(file).unwrap_or_default() {
                    apply_content(self.files.entry(*file).or_default(), &event, &mut || true);
                }
            }
            Event::FailedSync { file } => self.fail_sync(*file, number),
            Event::DropCache => {
                for (file, cached) in &mut self.cached {
                    cached.forget_lost(self.files.entry(*file).or_default());
                }
            }
            Event::SyncDir { dir } => {
                for event in std::mem::take(&mut self.unsynced_names) {
                    if parent(&event) == Some(dir) {
                        apply_name(&mut self.names, &event);
                    } else {
                        self.unsynced_names.push(event);
                    }
                }
            }
            Event::Create { .. } | Event::Rename { .. } | Event::Remove { .. } => {
                self.unsynced_names.push(event.clone());
            }
        }
    }

    /// Writes some of the dirty blocks and forgets that the others are dirty. The length of the
    /// file is metadata and continues to wait for a sync.
    fn fail_sync(&mut self, file: u64, number: u64) {
        let durable = self.files.entry(file).or_default();
        let unsynced = self.unsynced.remove(&file).unwrap_or_default();
        let cached = self.cached.entry(file).or_insert_with(|| {
            let mut content = durable.clone();
            for event in &unsynced {
                apply_content(&mut content, event, &mut || true);
            }
            CachedFile { content, lost: BTreeSet::new() }
        });
        // The same event always loses the same blocks, because a reader may have seen the result.
        let mut rng = StdRng::seed_from_u64(number);
        let dirty: BTreeSet<u64> = unsynced.iter().flat_map(blocks).collect();
        for block in dirty {
            if rng.random_bool(0.5) {
                apply_content(durable, &cached.block(block, file), &mut || true);
            } else {
                cached.lost.insert(block);
            }
        }
        let bytes = cached.content.len() as u64;
        self.unsynced.insert(file, vec![Event::Resize { file, bytes }]);
    }

    /// Returns the files with a failed sync, as readers see them.
    pub(super) fn into_cached(self) -> impl Iterator<Item = (u64, Vec<u8>)> {
        let cached = self.cached.into_iter();
        cached.map(|(file, cached)| (file, cached.content))
    }

    /// Simulates a power cut, which keeps or loses each unsynced change at random. Returns the surviving
    /// files.
    pub(super) fn cut_power(mut self, rng: &mut StdRng) -> BTreeMap<PathBuf, Vec<u8>> {
        let survival_rate = [0.0, 0.5, 0.95, 1.0][rng.random_range(0..4)];
        for event in &self.unsynced_names {
            // A rename is kept or lost as a whole.
            if rng.random_bool(survival_rate) {
                apply_name(&mut self.names, event);
            }
        }
        for (file, events) in &self.unsynced {
            let content = self.files.entry(*file).or_default();
            for event in events {
                apply_content(content, event, &mut || rng.random_bool(survival_rate));
            }
        }
        let files = &mut self.files;
        self.names
            .into_iter()
            .map(|(path, file)| (path, files.get(&file).cloned().unwrap_or_default()))
            .collect()
    }
}

impl CachedFile {
    /// Applies a change to the cached content. Returns it widened to whole blocks, as the page cache would
    /// write it.
    fn change(&mut self, event: &Event) -> Event {
        apply_content(&mut self.content, event, &mut || true);
        let Event::Write { file, .. } = event else {
            return event.clone();
        };
        let touched: Vec<u64> = blocks(event).collect();
        for block in &touched {
            self.lost.remove(block);
        }
        let (Some(first), Some(last)) = (touched.first(), touched.last()) else {
            return event.clone();
        };
        self.write_of_blocks(*file, *first, *last)
    }

    fn block(&self, block: u64, file: u64) -> Event {
        self.write_of_blocks(file, block, block)
    }

    fn write_of_blocks(&self, file: u64, first: u64, last: u64) -> Event {
        let end = self.content.len().min(((last + 1) * BLOCK_BYTES) as usize);
        let start = end.min((first * BLOCK_BYTES) as usize);
        Event::Write {
            file,
            offset: start as u64,
            bytes: Bytes::copy_from_slice(&self.content[start..end]),
        }
    }

    /// Drops the lost blocks, so that they are read from the disk again.
    fn forget_lost(&mut self, durable: &[u8]) {
        for block in std::mem::take(&mut self.lost) {
            let start = (block * BLOCK_BYTES) as usize;
            let end = self.content.len().min(start + BLOCK_BYTES as usize);
            for at in start.min(end)..end {
                self.content[at] = durable.get(at).copied().unwrap_or(0);
            }
        }
    }
}

/// Returns the blocks that a write touches.
fn blocks(event: &Event) -> impl Iterator<Item = u64> + use<> {
    match event {
        Event::Write { offset, bytes, .. } if !bytes.is_empty() => {
            offset / BLOCK_BYTES..(offset + bytes.len() as u64).div_ceil(BLOCK_BYTES)
        }
        _ => 0..0,
    }
}

fn parent(event: &Event) -> Option<&Path> {
    match event {
        Event::Create { path, .. } | Event::Remove { path } => path.parent(),
        Event::Rename { to, .. } => to.parent(),
        _ => None,
    }
}

pub(super) fn apply_name(names: &mut BTreeMap<PathBuf, u64>, event: &Event) {
    match event {
        Event::Create { path, file } => {
            names.insert(path.clone(), *file);
        }
        Event::Remove { path } => {
            names.remove(path);
        }
        Event::Rename { from, to } => {
            if let Some(file) = names.remove(from) {
                names.insert(to.clone(), file);
            }
        }
        _ => {}
    }
}

/// Applies a write block by block, if `survives` returns true for the block. A resize is one step.
pub(super) fn apply_content(
    content: &mut Vec<u8>,
    event: &Event,
    survives: &mut dyn FnMut() -> bool,
) {
    match event {
        Event::Resize { bytes, .. } if survives() => content.resize(*bytes as usize, 0),
        Event::Write { offset, bytes, .. } => {
            let mut at = *offset;
            let end = *offset + bytes.len() as u64;
            while at < end {
                let stop = end.min((at / BLOCK_BYTES + 1) * BLOCK_BYTES);
                if survives() {
                    let piece = &bytes[(at - offset) as usize..(stop - offset) as usize];
                    if content.len() < stop as usize {
                        content.resize(stop as usize, 0);
                    }
                    content[at as usize..stop as usize].copy_from_slice(piece);
                }
                at = stop;
            }
        }
        _ => {}
    }
}
