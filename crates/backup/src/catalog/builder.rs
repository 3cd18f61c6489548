//! Builds a catalog from a listing without holding the listing.
//!
//! The builder [folds](crate::runs) deltas once it has seen [`LOOKAHEAD_SEGMENTS`] later segments, so a
//! listing needs to be only roughly in order. If an object arrives too late for that, the builder starts over
//! and lists the history once for every [`SORTED_CHUNKS_MAX`] chunks, which it sorts itself.

use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;

use super::{Catalog, DamageMark, NOTICES_FOLDER, order};
use crate::destination::objects::{ListedObject, UNFINISHED_SUFFIX, keep_smallest};
use crate::error::Result;
use crate::repository::Repository;
use crate::runs;
use crate::segment::{Kind, Segment};
use crate::stored::StoredSegment;

const LOOKAHEAD_SEGMENTS: usize = 4096;
/// This many chunks need 12 MiB.
const SORTED_CHUNKS_MAX: usize = 150_000;

/// One object of a segment. The order is that of the names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ListedChunk {
    segment: Segment,
    number: u32,
    is_last: bool,
    size: u64,
    written: i64,
}

impl ListedChunk {
    fn parse(history: &str, object: &ListedObject) -> Option<ListedChunk> {
        let (folder, name) = relative_name(history, object).split_once('/')?;
        let kind = [Kind::Full, Kind::Delta].into_iter().find(|kind| kind.folder() == folder)?;
        let (segment, number, is_last) = Segment::parse(kind, name)?;
        Some(ListedChunk { segment, number, is_last, size: object.size, written: object.written })
    }
}

fn relative_name<'a>(history: &str, object: &'a ListedObject) -> &'a str {
    object.name.strip_prefix(history).unwrap_or(&object.name).trim_start_matches('/')
}

/// A catalog whose listing is in progress.
#[derive(Default)]
pub(super) struct Builder {
    /// Everything but the segments.
    catalog: Catalog,
    segments: HashMap<Segment, StoredSegment>,
    pinned_id: Option<u64>,
    /// The number of segments that the last folding left.
    folded_count: usize,
    /// The builder assumes that it has seen everything before this log index.
    complete_index: u64,
    is_out_of_order: bool,
}

impl Builder {
    /// Lists a history completely. The segment `pinned_id` stays unfolded.
    pub(super) async fn read(
        repository: &Repository,
        history: &str,
        pinned_id: Option<u64>,
    ) -> Result<Catalog> {
        let mut builder = Builder { pinned_id, ..Builder::default() };
        let mut add_page = |page: Vec<ListedObject>| {
            for object in &page {
                builder.add(history, object);
                builder.fold_if_due();
            }
            !builder.is_out_of_order
        };
        repository.objects.scan(history, &mut add_page).await?;
        if builder.is_out_of_order {
            builder = Builder { pinned_id, ..Builder::default() };
            builder.add_in_passes(repository, history).await?;
        }
        Ok(builder.finish())
    }

    async fn add_in_passes(&mut self, repository: &Repository, history: &str) -> Result<()> {
        let mut last_added: Option<ListedChunk> = None;
        loop {
            let mut chunks = BinaryHeap::new();
            let mut select = |page: Vec<ListedObject>| {
                for object in &page {
                    match ListedChunk::parse(history, object) {
                        None if last_added.is_none() => self.add(history, object),
                        Some(chunk) if Some(chunk) > last_added => {
                            keep_smallest(&mut chunks, chunk, SORTED_CHUNKS_MAX)
                        }
                        _ => {}
                    }
                }
                true
            };
            repository.objects.scan(history, &mut select).await?;
            let is_last_pass = chunks.len() < SORTED_CHUNKS_MAX;
            for chunk in chunks.into_sorted_vec() {
                self.add_chunk(chunk);
                self.fold_if_due();
                last_added = Some(chunk);
            }
            if is_last_pass {
                return Ok(());
            }
        }
    }

    /// Adds an object, unless kvd did not write it.
    pub(super) fn add(&mut self, history: &str, object: &ListedObject) {
        let name = relative_name(history, object);
        if name.ends_with(UNFINISHED_SUFFIX) {
            let name = name.to_owned();
            self.catalog.temporary_files.push(ListedObject { name, ..*object });
        } else if let Some((NOTICES_FOLDER, ancestor)) = name.split_once('/') {
            self.catalog.notices.insert(ancestor.to_owned(), object.written);
        } else if let Some(mark) = DamageMark::parse(name) {
            self.is_out_of_order |= mark.index < self.complete_index;
            self.catalog.marks.push(mark);
        } else if let Some(chunk) = ListedChunk::parse(history, object) {
            self.add_chunk(chunk);
        }
    }

    fn add_chunk(&mut self, chunk: ListedChunk) {
        let segment = chunk.segment;
        self.is_out_of_order |= segment.index < self.complete_index;
        let stored = self.segments.entry(segment).or_insert_with(|| StoredSegment {
            segment,
            bytes: 0,
            written: 0,
            chunks: Vec::with_capacity(1),
            has_empty_chunk: false,
            run: None,
        });
        stored.bytes += chunk.size;
        stored.has_empty_chunk |= chunk.size == 0;
        stored.written = stored.written.max(chunk.written);
        stored.chunks.push((chunk.number, chunk.is_last));
        stored.chunks.sort();
    }

    fn take_segments(&mut self) -> Vec<StoredSegment> {
        let mut segments = Vec::from_iter(std::mem::take(&mut self.segments).into_values());
        segments.sort_unstable_by_key(order);
        segments
    }

    /// Folds whenever the segments have doubled, so that the time stays linear even if nothing can be folded.
    fn fold_if_due(&mut self) {
        if self.segments.len() < 2 * self.folded_count.max(LOOKAHEAD_SEGMENTS) {
            return;
        }
        let segments = self.take_segments();
        // A sorted listing has all full backups first, so only the deltas show how far it has come.
        let mut deltas = segments.iter().filter(|stored| stored.segment.kind == Kind::Delta);
        let complete_index = deltas.nth_back(LOOKAHEAD_SEGMENTS).map_or(0, |it| it.segment.index);
        self.complete_index = self.complete_index.max(complete_index);
        // Leave the newest chain unfolded, because nearly every restore and verification reads it.
        let newest_full =
            segments.iter().rfind(|it| it.segment.kind == Kind::Full && it.is_finished());
        let end_index = newest_full.map_or(u64::MAX, |full| full.segment.index).min(complete_index);
        let pinned_ids = self.catalog.marks.iter().map(|mark| mark.id).chain(self.pinned_id);
        let folded = runs::fold(segments, end_index, pinned_ids.collect());
        self.folded_count = folded.len();
        self.segments = folded.into_iter().map(|stored| (stored.segment, stored)).collect();
    }

    pub(super) fn finish(mut self) -> Catalog {
        self.catalog.marks.sort_by_key(|mark| (mark.index, mark.id));
        Catalog {
            segments: self.take_segments().into_iter().map(Arc::new).collect(),
            ..self.catalog
        }
    }
}
