//! Replays the events on a simulated disk, to find the state of the disk and of the page cache.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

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
    unsynced_directory_changes: Vec<Event>,
    unsynced_changes: BTreeMap<u64, Vec<Event>>,
    /// The page cache's content for each file on which a sync has failed. It may differ from the content on
    /// disk.
    cached_files: HashMap<u64, CachedFile>,
}

/// A file in the page cache.
#[derive(Default)]
struct CachedFile {
    content: Vec<u8>,
    /// The blocks that a failed sync marked as clean without writing them to the disk.
    lost_blocks: BTreeSet<u64>,
}

impl Replay {
    pub(super) fn new(initial_files: &BTreeMap<PathBuf, Vec<u8>>) -> Replay {
        // Number the files in the same way as `SimDisk::with_files`.
        Replay {
            names: initial_files
                .iter()
                .zip(0..)
                .map(|((path, _), file)| (path.clone(), file))
                .collect(),
            files: initial_files
                .iter()
                .zip(0..)
                .map(|((_, content), file)| (file, content.clone()))
                .collect(),
            unsynced_directory_changes: Vec::new(),
            unsynced_changes: BTreeMap::new(),
            cached_files: HashMap::new(),
        }
    }

    pub(super) fn push(&mut self, event: &Event, event_number: u64) {
        match event {
            Event::Write { file, .. } | Event::Resize { file, .. } => {
                let event = match self.cached_files.get_mut(file) {
                    Some(cached) => cached.apply_change(event),
                    None => event.clone(),
                };
                self.unsynced_changes.entry(*file).or_default().push(event);
            }
            Event::Sync { file } => {
                for event in self.unsynced_changes.remove(file).unwrap_or_default() {
                    apply_content_change(self.files.entry(*file).or_default(), &event, &mut || {
                        true
                    });
                }
            }
            Event::FailedSync { file } => self.fail_sync(*file, event_number),
            Event::DropCache => {
                for (file, cached) in &mut self.cached_files {
                    cached.evict_lost_blocks(self.files.entry(*file).or_default());
                }
            }
            Event::SyncDir { dir } => {
                for event in std::mem::take(&mut self.unsynced_directory_changes) {
                    if parent(&event) == Some(dir) {
                        apply_directory_change(&mut self.names, &event);
                    } else {
                        self.unsynced_directory_changes.push(event);
                    }
                }
            }
            Event::Create { .. } | Event::Rename { .. } | Event::Remove { .. } => {
                self.unsynced_directory_changes.push(event.clone());
            }
        }
    }

    /// Simulates a failed sync: a random part of the dirty blocks reaches the disk, and the rest are marked
    /// as clean without being written. A change of the file's length remains unsynced.
    fn fail_sync(&mut self, file: u64, event_number: u64) {
        let durable_content = self.files.entry(file).or_default();
        let unsynced_changes = self.unsynced_changes.remove(&file).unwrap_or_default();
        let cached_file = self.cached_files.entry(file).or_insert_with(|| {
            let mut content = durable_content.clone();
            for event in &unsynced_changes {
                apply_content_change(&mut content, event, &mut || true);
            }
            CachedFile { content, lost_blocks: BTreeSet::new() }
        });
        // Seed with the event's number, so that every replay loses the same blocks. A test may already have
        // read the result of an earlier replay.
        let mut rng = StdRng::seed_from_u64(event_number);
        let dirty_blocks: BTreeSet<u64> = unsynced_changes.iter().flat_map(blocks).collect();
        for block in dirty_blocks {
            if rng.random_bool(0.5) {
                apply_content_change(
                    durable_content,
                    &cached_file.write_event_for_block(block, file),
                    &mut || true,
                );
            } else {
                cached_file.lost_blocks.insert(block);
            }
        }
        let file_length = cached_file.content.len() as u64;
        self.unsynced_changes.insert(file, vec![Event::Resize { file, bytes: file_length }]);
    }

    /// Returns the page cache's content for each file on which a sync has failed.
    pub(super) fn into_cached(self) -> impl Iterator<Item = (u64, Vec<u8>)> {
        self.cached_files.into_iter().map(|(file, cached_file)| (file, cached_file.content))
    }

    /// Simulates a power cut, which keeps or loses each unsynced change at random. Returns the surviving
    /// files.
    pub(super) fn cut_power(mut self, rng: &mut StdRng) -> BTreeMap<PathBuf, Vec<u8>> {
        let survival_rate = [0.0, 0.5, 0.95, 1.0][rng.random_range(0..4)];
        for event in &self.unsynced_directory_changes {
            // A rename is kept or lost as a whole.
            if rng.random_bool(survival_rate) {
                apply_directory_change(&mut self.names, event);
            }
        }
        for (file, events) in &self.unsynced_changes {
            let content = self.files.entry(*file).or_default();
            for event in events {
                apply_content_change(content, event, &mut || rng.random_bool(survival_rate));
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
    fn apply_change(&mut self, event: &Event) -> Event {
        apply_content_change(&mut self.content, event, &mut || true);
        let Event::Write { file, .. } = event else {
            return event.clone();
        };
        let touched_blocks: Vec<u64> = blocks(event).collect();
        for block in &touched_blocks {
            self.lost_blocks.remove(block);
        }
        let (Some(first), Some(last)) = (touched_blocks.first(), touched_blocks.last()) else {
            return event.clone();
        };
        self.write_event_for_blocks(*file, *first, *last)
    }

    fn write_event_for_block(&self, block: u64, file: u64) -> Event {
        self.write_event_for_blocks(file, block, block)
    }

    fn write_event_for_blocks(&self, file: u64, first: u64, last: u64) -> Event {
        let end = self.content.len().min(((last + 1) * BLOCK_BYTES) as usize);
        let start = end.min((first * BLOCK_BYTES) as usize);
        Event::Write {
            file,
            offset: start as u64,
            bytes: Bytes::copy_from_slice(&self.content[start..end]),
        }
    }

    /// Drops the lost blocks, so that they are read from the disk again.
    fn evict_lost_blocks(&mut self, durable_content: &[u8]) {
        for block in std::mem::take(&mut self.lost_blocks) {
            let start = (block * BLOCK_BYTES) as usize;
            let end = self.content.len().min(start + BLOCK_BYTES as usize);
            for (position, byte) in (start..).zip(&mut self.content[start.min(end)..end]) {
                *byte = durable_content.get(position).copied().unwrap_or(0);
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

pub(super) fn apply_directory_change(names: &mut BTreeMap<PathBuf, u64>, event: &Event) {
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

/// Applies a write or resize to `content`. `survives` is called once per written block, or once for a resize,
/// and decides whether that change is kept.
pub(super) fn apply_content_change(
    content: &mut Vec<u8>,
    event: &Event,
    survives: &mut dyn FnMut() -> bool,
) {
    match event {
        Event::Resize { bytes, .. } if survives() => content.resize(*bytes as usize, 0),
        Event::Write { offset, bytes, .. } => {
            let mut position = *offset;
            let end = *offset + bytes.len() as u64;
            while position < end {
                let block_end = end.min((position / BLOCK_BYTES + 1) * BLOCK_BYTES);
                if survives() {
                    let piece = &bytes[(position - offset) as usize..(block_end - offset) as usize];
                    if content.len() < block_end as usize {
                        content.resize(block_end as usize, 0);
                    }
                    content[position as usize..block_end as usize].copy_from_slice(piece);
                }
                position = block_end;
            }
        }
        _ => {}
    }
}
