//! Finds records by their slots, and reads them from the files.
//!
//! A reader plans its reads while it holds the lock on the list of segments, and performs them without it.
//! The plan keeps the files open, so a concurrent rewrite does no harm.
//!
//! A cloud disk needs about 1 ms per read, but serves many reads at once. So a reader that waits for the disk
//! prefetches the next extents of its plan, as far as the [window](super::window) allows.

use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::file::SegmentFile;
use super::segment::{HEADER, Segment, check_record};
use super::window::Claim;
use super::{Segments, find, seek};
use crate::backend::Page;
use crate::error::{Error, Result};
use crate::integrity::hash_kv::Checksum;
use crate::integrity::local_digest::Summary;
use crate::revision::Revision;

/// Two records are fetched in one read if at most this many bytes lie between them, because reading the gap
/// is cheaper than another system call.
const GAP_BYTES: u64 = 2048;
/// Neighbouring records are combined into one read of at most this many bytes.
const READ_BYTES: u64 = 128 << 10;

/// A record of this size that fills its buffer is passed on without a copy. A shorter one is copied, because
/// the header in its buffer would be a notable share of the cache.
const SHARED_BYTES_MIN: usize = 4096;

/// Maximum number of blocks of records whose checksums `HashKV` combines before it releases the lock on the
/// segment list.
const BLOCKS_AT_ONCE: usize = 16;

/// Where a read may get its bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// Only from the page cache. The read fails with [`Error::NotCached`] rather than wait, and without
    /// trying while many other reads are missing the cache.
    PageCache,
    /// From the disk if necessary.
    Disk,
}

/// An encoded key-value pair that is borrowed for the duration of a callback.
pub(crate) enum Record<'a> {
    /// In a buffer of its own, so it can be kept without copying.
    Shared(&'a Bytes),
    /// In the reader's temporary buffer, so it must be copied to be kept.
    Borrowed(&'a [u8]),
}

impl Record<'_> {
    /// Returns the record as bytes that keep no other record in memory.
    pub(crate) fn to_bytes(&self) -> Bytes {
        match self {
            Record::Shared(bytes) => Bytes::clone(bytes),
            Record::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
        }
    }
}

impl Deref for Record<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Record::Shared(bytes) => bytes,
            Record::Borrowed(bytes) => bytes,
        }
    }
}

/// The disk reads needed to fetch a set of records, in revision order.
#[derive(Default)]
pub(super) struct Plan {
    extents: Vec<Extent>,
    /// For each record: its index in the caller's request, its file offset, and its revision, checksum and
    /// length.
    records: Vec<(usize, u64, Summary)>,
}

/// A byte range of a segment file that covers neighbouring records and is fetched in one read.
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

/// Reads the extents of a plan in order, within the window.
struct ExtentReader<'a> {
    claim: Claim<'a>,
    /// How many of the remaining extents are being read from the disk. They are the first ones.
    in_flight: usize,
}

impl ExtentReader<'_> {
    /// Fills `buffer` with the first of the `remaining` extents. Returns false if the read fails, or would
    /// need another source. Fails if the [caller](super::for_caller) has left.
    fn read(&mut self, remaining: &[Extent], source: Source, buffer: &mut [u8]) -> Result<bool> {
        let extent = &remaining[0];
        if self.in_flight == 0 {
            if source == Source::Disk {
                // The claim keeps these slots until a miss, so a run of cached extents waits only once.
                self.claim.wait_for(extent.length(), remaining.len())?;
            }
            if extent.file.read_cached(extent.bytes.start, buffer) {
                return Ok(true);
            }
            self.claim.note_miss();
            if source == Source::PageCache {
                return Ok(false);
            }
            self.in_flight = 1;
        }
        while let Some(next) = remaining.get(self.in_flight)
            && self.claim.try_add(next.length())
        {
            next.file.prefetch(next.bytes.start, next.length());
            self.in_flight += 1;
        }
        let is_read = extent.file.read(extent.bytes.start, buffer).is_ok();
        self.claim.release(extent.length());
        self.in_flight -= 1;
        Ok(is_read)
    }

    /// Frees the reader's slots, before it waits for something other than its planned reads.
    fn leave_window(&mut self) {
        self.claim.release_all();
        self.in_flight = 0;
    }
}

impl Plan {
    /// Adds a record to the plan, extending the last read if the record is close to it. Records must be added
    /// in revision order.
    pub(super) fn add(&mut self, number: usize, segment: &Segment, slot_index: usize) {
        let summary = segment.summary(slot_index);
        let start = segment.slots[slot_index].offset();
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

    /// Performs the planned disk reads, and calls `each` with every record's index in the request, its
    /// metadata and its content. Skips damaged records that are already compacted.
    ///
    /// Fails with [`Error::Corrupt`] if uncompacted records are damaged. Those are marked for repair, and
    /// `each` still receives all intact ones.
    pub(super) fn read(
        self,
        segments: &Segments,
        source: Source,
        mut each: impl FnMut(usize, Summary, &Record<'_>),
    ) -> Result<()> {
        let mut buffer = Bytes::new();
        let mut records = self.records.into_iter();
        let mut outcome = Ok(());
        let mut reader = ExtentReader { claim: segments.window.claim(), in_flight: 0 };
        for (current, extent) in self.extents.iter().enumerate() {
            let Extent { file, bytes, .. } = extent;
            let length = extent.length() as usize;
            // The last buffer is reused, unless `each` has kept it.
            let mut room = match buffer.try_into_mut() {
                Ok(room) if room.len() >= length => room,
                _ => BytesMut::zeroed(length),
            };
            let is_read = reader.read(&self.extents[current..], source, &mut room[..length])?;
            buffer = room.freeze();
            for (number, offset, summary) in records.by_ref().take(extent.records) {
                let start = (offset - bytes.start) as usize;
                let record = &buffer[start..start + HEADER + summary.length as usize];
                if is_read && let Ok(pair) = check_record(file, summary, record) {
                    if record.len() == buffer.len() && pair.len() >= SHARED_BYTES_MIN {
                        each(number, summary, &Record::Shared(&buffer.slice_ref(pair)));
                    } else {
                        each(number, summary, &Record::Borrowed(pair));
                    }
                    continue;
                }
                if source == Source::PageCache {
                    return Err(Error::NotCached);
                }
                reader.leave_window();
                match segments.read_suspect(file, offset, summary) {
                    Ok(Some(pair)) => each(number, summary, &Record::Shared(&pair)),
                    Ok(None) => {}
                    Err(error @ Error::Corrupt { .. }) => outcome = outcome.and(Err(error)),
                    Err(error) => return Err(error),
                }
            }
        }
        outcome
    }
}

/// Reads one record from the disk, bypassing the page cache, and verifies it.
pub(super) fn reread(file: &SegmentFile, offset: u64, summary: Summary) -> Result<Bytes> {
    let length = HEADER + summary.length as usize;
    file.evict(offset, length as u64)?;
    let record = file.read_vec(offset, length)?;
    check_record(file, summary, &record).map(Bytes::copy_from_slice)
}

impl Segments {
    /// Handles a record whose read failed: rereads it, and then falls back to a good copy from a peer.
    /// Returns `None` if it is damaged but already compacted.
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
        let Some((number, slot_index)) = find(&list.segments, &summary.key) else {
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
        // A rewrite moved the record after the read was planned, so read the new copy.
        let file = segment.file.clone();
        let offset = segment.slots[slot_index].offset();
        drop(list);
        self.read_suspect(&file, offset, summary)
    }

    /// Returns true while a read from [`Source::PageCache`] fails without trying.
    pub(crate) fn is_cold(&self) -> bool {
        self.window.is_missing()
    }

    /// Passes the records put at the ascending `revisions` to `each`, with their indexes in `revisions`.
    /// Skips dead and missing records.
    ///
    /// Fails like [`Plan::read`].
    pub(crate) fn get_each(
        &self,
        revisions: &[Revision],
        source: Source,
        mut each: impl FnMut(usize, &Record<'_>),
    ) -> Result<()> {
        if source == Source::PageCache && self.is_cold() {
            return Err(Error::NotCached);
        }
        let mut plan = Plan::default();
        let list = self.list.read();
        let segments = &list.segments;
        let mut next = (0, 0);
        for (position, revision) in revisions.iter().enumerate() {
            // Try the record after the previous match before searching, because records that are read
            // together were often written together.
            let is_next = segments.get(next.0).is_some_and(|segment| {
                segment.slots.get(next.1).is_some_and(|slot| {
                    segment.revision(slot) == *revision && !slot.is_dead() && !slot.is_tombstone()
                })
            });
            if let Some((number, slot_index)) =
                is_next.then_some(next).or_else(|| find(segments, &revision.key()))
            {
                plan.add(position, &segments[number], slot_index);
                next = (number, slot_index + 1);
            }
        }
        drop(list);
        plan.read(self, source, |position, _, pair| each(position, pair))
    }

    /// Returns a page of the live records with `from <= revision <= to`. Only an empty one means that there
    /// are none.
    ///
    /// Fails like [`get_each`](Segments::get_each).
    pub(crate) fn scan(
        &self,
        from: Revision,
        to: Revision,
        page: Page,
    ) -> Result<Vec<(Summary, Bytes)>> {
        let mut plan = Plan::default();
        let mut bytes = 0;
        for (segment, slot_index) in live(&self.list.read().segments, from, to) {
            plan.add(0, segment, slot_index);
            bytes += segment.summary(slot_index).length as usize;
            if !page.has_room(plan.records.len(), bytes) {
                break;
            }
        }
        let planned = plan.records.len();
        let mut records = Vec::with_capacity(planned);
        plan.read(self, Source::Disk, |_, summary, pair| records.push((summary, pair.to_bytes())))?;
        if records.is_empty() && planned > 0 {
            // Every planned record was damaged and has since been compacted. An empty page would signal the
            // end, so retry.
            return self.scan(from, to, page);
        }
        Ok(records)
    }

    /// Returns the revision, checksum and length of the first `limit` uncompacted records with
    /// `from <= revision <= to`. Reads no file.
    pub(crate) fn summaries(&self, from: Revision, to: Revision, limit: usize) -> Vec<Summary> {
        let list = self.list.read();
        live(&list.segments, from, to)
            .take(limit)
            .map(|(it, slot_index)| it.summary(slot_index))
            .collect()
    }

    /// Returns the checksum of the first batch of uncompacted records with `from <= revision < end`, and the
    /// revision at which to continue. Returns `None` if the segments have no record in that range. Reads no
    /// file.
    pub(crate) fn checksum(&self, from: Revision, end: Revision) -> Option<(Checksum, Revision)> {
        let list = self.list.read();
        let number = list.segments.partition_point(|it| it.last() < from);
        let segment = list.segments.get(number)?;
        let mut slot_index = segment.seek(from);
        let end_index = segment.seek(end);
        if slot_index >= end_index {
            return None;
        }
        let mut checksum = Checksum::default();
        for _ in 0..BLOCKS_AT_ONCE {
            if slot_index < end_index {
                let (block, next) = segment.checksum(slot_index, end_index);
                checksum = checksum.and(block);
                slot_index = next;
            }
        }
        let last = segment.revision(&segment.slots[slot_index - 1]);
        Some((checksum, last.next()?))
    }

    /// Returns the sum of the CRCs of the live records with `from <= revision <= to`. Reads no file.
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
            .map(|(_, slot_index)| u64::from(segment.summary(slot_index).crc))
            .sum()
    }
}

/// Iterates over the uncompacted records with `from <= revision <= to`, as a segment and an index within it.
fn live(
    segments: &[Segment],
    from: Revision,
    to: Revision,
) -> impl Iterator<Item = (&Segment, usize)> {
    let (first, mut start) = seek(segments, from);
    segments
        .iter()
        .skip(first)
        .flat_map(move |segment| {
            let end = if segment.live.count > 0 { segment.slots.len() } else { 0 };
            (std::mem::take(&mut start)..end).map(move |slot_index| (segment, slot_index))
        })
        .take_while(move |(segment, slot_index)| {
            segment.revision(&segment.slots[*slot_index]) <= to
        })
        .filter(|(segment, slot_index)| !segment.slots[*slot_index].is_dead())
}
