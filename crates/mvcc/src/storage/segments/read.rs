//! Finds records by their slots, and reads them from the files.
//!
//! A reader plans its reads under the lock of the list, and reads without it. The plan keeps the files open,
//! so a rewrite at the same time does no harm.
//!
//! A cloud disk needs about 1 ms per read, but serves many reads at once. So a reader that waits for the disk
//! prefetches the next extents of its plan. The window is small, because the log's syncs queue behind it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::file::SegmentFile;
use super::segment::{HEADER, Segment, check_record};
use super::{Segments, find, seek};
use crate::backend::Page;
use crate::error::{Error, Result};
use crate::integrity::hash_kv::Checksum;
use crate::integrity::local_digest::Summary;
use crate::revision::Revision;

/// Number of unwanted bytes that cost less to read than another system call.
const GAP_BYTES: u64 = 2048;
/// Length of a read after which the next one begins.
const READ_BYTES: u64 = 128 << 10;
/// Maximum number of extents that one reader has in flight.
const WINDOW_EXTENTS: usize = 32;
/// Maximum number of bytes that one reader has in flight, unless a single record is larger.
const WINDOW_BYTES: u64 = 512 << 10;

/// Number of blocks of slots whose checksums are joined while the lock is held.
const BLOCKS_AT_ONCE: usize = 16;

/// Where a read may get its bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// Only from the page cache. The read fails with [`Error::NotCached`] rather than wait.
    PageCache,
    /// From the disk if necessary.
    Disk,
}

/// The reads for some records, in order of revision.
#[derive(Default)]
pub(super) struct Plan {
    extents: Vec<Extent>,
    /// The caller's number for each record, its offset and its summary.
    records: Vec<(usize, u64, Summary)>,
}

/// One read of neighbouring records.
struct Extent {
    file: Arc<SegmentFile>,
    bytes: Range<u64>,
    records: usize,
}

impl Extent {
    fn length(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }
}

/// Returns how many of the next extents, which have these `lengths`, may be in flight together.
fn window(lengths: impl Iterator<Item = u64>) -> usize {
    let mut bytes = 0;
    lengths
        .take(WINDOW_EXTENTS)
        .take_while(|length| {
            bytes += length;
            bytes <= WINDOW_BYTES
        })
        .count()
}

impl Plan {
    /// Adds a record, which must follow the previous one or be the same.
    pub(super) fn add(&mut self, number: usize, segment: &Segment, place: usize) {
        let summary = segment.summary(place);
        let start = segment.slots[place].offset();
        let end = start + HEADER as u64 + u64::from(summary.length);
        self.records.push((number, start, summary));
        match self.extents.last_mut() {
            Some(last)
                if Arc::ptr_eq(&last.file, &segment.file)
                    && start <= last.bytes.end + GAP_BYTES
                    && end - last.bytes.start <= READ_BYTES =>
            {
                last.bytes.end = end;
                last.records += 1;
            }
            _ => self.extents.push(Extent {
                file: segment.file.clone(),
                bytes: start..end,
                records: 1,
            }),
        }
    }

    /// Passes the number, summary and pair of each record to `each`. Omits damaged ones that are dead.
    ///
    /// Errors: [`Error::Corrupt`] if live ones are damaged, which are then wanted. `each` has got the others.
    pub(super) fn read(
        self,
        segments: &Segments,
        source: Source,
        mut each: impl FnMut(usize, Summary, &[u8]),
    ) -> Result<()> {
        let mut buffer = Vec::new();
        let mut records = self.records.into_iter();
        let mut outcome = Ok(());
        let mut last_prefetched = 0;
        for (current, extent) in self.extents.iter().enumerate() {
            let Extent { file, bytes, .. } = extent;
            let length = extent.length() as usize;
            if buffer.len() < length {
                buffer = vec![0; length];
            }
            let is_read = match source {
                Source::PageCache => file.read_cached(bytes.start, &mut buffer[..length]),
                Source::Disk => {
                    let end = current + window(self.extents[current..].iter().map(Extent::length));
                    last_prefetched = last_prefetched.max(current);
                    for next in self.extents[..end].iter().skip(last_prefetched + 1) {
                        next.file.prefetch(next.bytes.start, next.length());
                        last_prefetched += 1;
                    }
                    file.read(bytes.start, &mut buffer[..length]).is_ok()
                }
            };
            for (number, offset, summary) in records.by_ref().take(extent.records) {
                let start = (offset - bytes.start) as usize;
                let record = &buffer[start..start + HEADER + summary.length as usize];
                if is_read && let Ok(pair) = check_record(file, summary, record) {
                    each(number, summary, pair);
                    continue;
                }
                if source == Source::PageCache {
                    return Err(Error::NotCached);
                }
                match segments.read_suspect(file, offset, summary) {
                    Ok(Some(pair)) => each(number, summary, &pair),
                    Ok(None) => {}
                    Err(error @ Error::Corrupt { .. }) => outcome = outcome.and(Err(error)),
                    Err(error) => return Err(error),
                }
            }
        }
        outcome
    }
}

/// Reads and checks one record, past the page cache.
pub(super) fn reread(file: &SegmentFile, offset: u64, summary: Summary) -> Result<Bytes> {
    let length = HEADER + summary.length as usize;
    file.evict(offset, length as u64)?;
    let record = file.read_vec(offset, length)?;
    check_record(file, summary, &record).map(Bytes::copy_from_slice)
}

impl Segments {
    /// Returns the pair of a record that has failed a read, or `None` if it is damaged and dead.
    #[cold]
    fn read_suspect(
        &self,
        file: &SegmentFile,
        offset: u64,
        summary: Summary,
    ) -> Result<Option<Bytes>> {
        let error = match reread(file, offset, summary) {
            Err(error @ Error::Corrupt { .. }) => error,
            read => return read.map(Some),
        };
        let list = self.list.read();
        let Some((number, place)) = find(&list.segments, &summary.key) else {
            if list.segments.iter().any(|it| it.file.id == file.id) {
                self.damage.lock().note_garbage(file.id, &error);
            }
            return Ok(None);
        };
        let segment = &list.segments[number];
        if segment.file.id == file.id {
            let patch = self.damage.lock().note(file.id, summary, &error);
            return patch.map(Some).ok_or(error);
        }
        // A rewrite has moved it since the plan.
        let file = segment.file.clone();
        let offset = segment.slots[place].offset();
        drop(list);
        self.read_suspect(&file, offset, summary)
    }

    /// Passes the pairs that were put at the ascending `revisions` to `each`, with their positions there.
    /// Omits dead and missing ones.
    ///
    /// Errors: those of [`Plan::read`].
    pub(crate) fn get_each(
        &self,
        revisions: &[Revision],
        source: Source,
        mut each: impl FnMut(usize, &[u8]),
    ) -> Result<()> {
        let mut plan = Plan::default();
        let list = self.list.read();
        let segments = &list.segments;
        let mut next = (0, 0);
        for (position, revision) in revisions.iter().enumerate() {
            // Records that are read together were often written together.
            let is_next = segments.get(next.0).is_some_and(|segment| {
                segment.slots.get(next.1).is_some_and(|slot| {
                    segment.revision(slot) == *revision && !slot.is_dead() && !slot.is_tombstone()
                })
            });
            let found = is_next.then_some(next);
            if let Some((number, place)) = found.or_else(|| find(segments, &revision.key())) {
                plan.add(position, &segments[number], place);
                next = (number, place + 1);
            }
        }
        drop(list);
        plan.read(self, source, |position, _, pair| each(position, pair))
    }

    /// Returns a page of the live records with `from <= revision <= to`. Only an empty one means that there
    /// are none.
    ///
    /// Errors: those of [`get_each`](Segments::get_each).
    pub(crate) fn scan(
        &self,
        from: Revision,
        to: Revision,
        page: Page,
    ) -> Result<Vec<(Summary, Bytes)>> {
        let mut plan = Plan::default();
        let mut bytes = 0;
        for (segment, place) in live(&self.list.read().segments, from, to) {
            plan.add(0, segment, place);
            bytes += segment.summary(place).length as usize;
            if !page.has_room(plan.records.len(), bytes) {
                break;
            }
        }
        let planned = plan.records.len();
        let mut records = Vec::with_capacity(planned);
        plan.read(self, Source::Disk, |_, summary, pair| {
            records.push((summary, Bytes::copy_from_slice(pair)))
        })?;
        if records.is_empty() && planned > 0 {
            // All were damaged, and have been compacted since the plan.
            return self.scan(from, to, page);
        }
        Ok(records)
    }

    /// Returns the summaries of the first `limit` live records with `from <= revision <= to`. Reads no file.
    pub(crate) fn summaries(&self, from: Revision, to: Revision, limit: usize) -> Vec<Summary> {
        let list = self.list.read();
        let records = live(&list.segments, from, to).take(limit);
        records.map(|(it, place)| it.summary(place)).collect()
    }

    /// Returns the checksum of the first live records with `from <= revision < end`, and the revision at
    /// which to continue. Returns `None` if no slot is in that range. Reads no file.
    pub(crate) fn checksum(&self, from: Revision, end: Revision) -> Option<(Checksum, Revision)> {
        let list = self.list.read();
        let number = list.segments.partition_point(|it| it.last() < from);
        let segment = list.segments.get(number)?;
        let mut place = segment.seek(from);
        let end_place = segment.seek(end);
        if place >= end_place {
            return None;
        }
        let mut checksum = Checksum::default();
        for _ in 0..BLOCKS_AT_ONCE {
            if place < end_place {
                let (block, next) = segment.checksum(place, end_place);
                checksum = checksum.and(block);
                place = next;
            }
        }
        let last = segment.revision(&segment.slots[place - 1]);
        Some((checksum, last.next()?))
    }

    /// Returns the sum of the crcs of the live records with `from <= revision <= to`. Reads no file.
    pub(crate) fn sum(&self, from: Revision, to: Revision) -> u64 {
        let list = self.list.read();
        let segments = list.segments.iter().skip(seek(&list.segments, from).0);
        segments.map(|segment| sum_checksums(segment, from, to)).fold(0, u64::wrapping_add)
    }
}

fn sum_checksums(segment: &Segment, from: Revision, to: Revision) -> u64 {
    if from <= segment.first && segment.last() <= to {
        segment.live.sum
    } else {
        live(std::slice::from_ref(segment), from, to)
            .map(|(_, place)| u64::from(segment.summary(place).crc))
            .sum()
    }
}

/// Returns the segment and the slot's number of each live record with `from <= revision <= to`.
fn live(
    segments: &[Segment],
    from: Revision,
    to: Revision,
) -> impl Iterator<Item = (&Segment, usize)> {
    let (first, mut start) = seek(segments, from);
    let segments = segments.iter().skip(first);
    let slots = segments.flat_map(move |segment| {
        let end = if segment.live.count > 0 { segment.slots.len() } else { 0 };
        (std::mem::take(&mut start)..end).map(move |place| (segment, place))
    });
    slots
        .take_while(move |(segment, place)| segment.revision(&segment.slots[*place]) <= to)
        .filter(|(segment, place)| !segment.slots[*place].is_dead())
}

#[cfg(test)]
mod tests {
    use std::iter::repeat;

    use super::*;

    #[test]
    fn the_window_is_bounded_in_extents_and_bytes() {
        assert_eq!(window(repeat(100)), WINDOW_EXTENTS);
        assert_eq!(window(repeat(WINDOW_BYTES / 4)), 4);
        assert_eq!(window([100, WINDOW_BYTES].into_iter()), 1);
    }
}
