//! One segment: its slots in memory, the layout of its file, and its entry in the manifest.
//!
//! ```text
//! file     record…  slot…  frame…                   an open segment has only records
//! record   crc(4) length(4) main(8) sub(4) tombstone(1)  encoded mvccpb.KeyValue
//! slot     main − that of the first record(4)  sub(4)  tombstone bit and offset(4)  crc(4)
//! frame    length(4) crc(4) keys…                   its crc covers the segment's ID and the frame's offset
//! entry    main(8) sub(8) of the first record  records(4)  their bytes(8)  bytes of the footer(8)
//!          crc of the slots(4)  a bit for each dead record…
//! ```
//!
//! Integers are big-endian. A record's CRC covers its revision, so a misplaced record is detected.

use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut, Bytes};

use super::damage::Damage;
use super::file::SegmentFile;
use super::keys::KeyList;
use crate::backend::schema;
use crate::error::{Error, Result};
use crate::integrity::hash_kv::Checksum;
use crate::integrity::local_digest::{Digest, Summary};
use crate::options::Access;
use crate::revision::{RevKey, Revision};

/// Size in bytes of the header that precedes each record in the file.
pub(super) const HEADER: usize = 21;
const SLOT: usize = 16;
/// Size in bytes of a segment's encoded metadata, without the bitmap of compacted records that follows it.
const ENTRY: usize = 40;
/// At startup, the unfinished segment file is read in blocks of this many bytes.
const SCAN_BYTES: u64 = 1 << 20;

/// `HashKV` caches one checksum for each block of this many records.
const BLOCK_SLOTS: usize = if cfg!(test) { 4 } else { 256 };

/// Flag bit in [`Slot::offset`] that marks the record as a deletion.
const TOMBSTONE: u32 = 1 << 31;
const DEAD: u32 = 1 << 30;

/// The in-memory index entry of a record: its revision, file offset and checksum. The record's length follows
/// from the next slot's offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    /// The record's main revision, relative to that of the segment's first record.
    main: u32,
    sub: u32,
    offset: u32,
    crc: u32,
}

impl Slot {
    pub(super) fn offset(&self) -> u64 {
        u64::from(self.offset & !(TOMBSTONE | DEAD))
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.offset & TOMBSTONE != 0
    }

    pub(super) fn is_dead(&self) -> bool {
        self.offset & DEAD != 0
    }
}

/// Describes the index at the end of a finished segment file: its length, and the CRC of its record offsets
/// table. Both are 0 while the file is being appended to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Footer {
    bytes: u64,
    slots_crc: u32,
}

/// The in-memory state of one segment file.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) file: Arc<SegmentFile>,
    /// The revision of the first record, even if that record is compacted.
    pub(super) first: Revision,
    pub(super) slots: Vec<Slot>,
    /// The offset after the last record.
    pub(super) end: u64,
    /// The number, total size and checksum sum of the records that are not compacted.
    pub(super) live: Digest,
    /// A cached checksum for each full block of `BLOCK_SLOTS` records, so that `HashKV` need not recompute
    /// it. Compacted records are excluded.
    checksums: Vec<OnceLock<Checksum>>,
    dead_bytes: u64,
    /// Total size of the live tombstone records, in bytes.
    tombstone_bytes: u64,
    footer: Footer,
    /// The segment's keys, rebuilt from its records because the footer is damaged.
    pub(super) salvaged_keys: Option<Vec<Bytes>>,
    /// True if the segment's metadata has changed since it was last handed out for a commit.
    is_changed: bool,
}

/// The statistics from which the rewrite thread chooses the segments to rewrite.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SegmentSize {
    pub(crate) id: u64,
    /// The revisions of the first and the last record.
    pub(crate) first: Revision,
    pub(crate) last: Revision,
    pub(crate) live_records: u64,
    /// Bytes that the uncompacted records occupy in the file, with their headers.
    pub(crate) live_bytes: u64,
    pub(crate) dead_bytes: u64,
    pub(crate) is_open: bool,
}

/// Encodes the header that precedes a record in the file.
pub(super) fn header(summary: Summary) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    let revision = summary.key.revision();
    let mut fields = &mut header[..];
    fields.put_u32(summary.crc);
    fields.put_u32(summary.length);
    fields.put_i64(revision.main);
    fields.put_u32(revision.sub as u32);
    fields.put_u8(summary.key.is_tombstone().into());
    header
}

/// Decodes a segment's stored metadata into the total size of its records and the bitmap that marks the
/// compacted ones. Returns `None` if the metadata is too short.
pub(super) fn extent_of(entry: &[u8]) -> Option<(u64, &[u8])> {
    let (fields, dead) = entry.split_at_checked(ENTRY)?;
    Some(((&fields[20..]).get_u64(), dead))
}

/// Returns true if the bitmap `dead` marks the record at `slot_index` as compacted.
pub(super) fn has_bit(dead: &[u8], slot_index: usize) -> bool {
    dead.get(slot_index / 8).is_some_and(|bits| bits >> (slot_index % 8) & 1 == 1)
}

fn tombstone_bytes(summary: Summary) -> u64 {
    u64::from(summary.key.is_tombstone()) * (HEADER as u64 + u64::from(summary.length))
}

pub(super) fn decode_header(mut fields: &[u8]) -> Summary {
    let crc = fields.get_u32();
    let length = fields.get_u32();
    let revision = Revision::new(fields.get_i64(), fields.get_u32().into());
    let key = RevKey::new(revision, fields.get_u8() != 0);
    Summary { key, crc, length }
}

/// Verifies the bytes of a record against `summary`, and returns its content without the header.
///
/// Fails with [`Error::Corrupt`], naming the revision and the file, on a mismatch.
pub(super) fn check_record<'a>(
    file: &SegmentFile,
    summary: Summary,
    record: &'a [u8],
) -> Result<&'a [u8]> {
    let (head, pair) = record.split_at(HEADER);
    let key = summary.key;
    let written = summary.crc;
    let crc = schema::record_crc(&key, pair);
    let problem = match head == header(summary) {
        true if crc == written => return Ok(pair),
        true => format!("checksum mismatch: computed {crc:08x}, expected {written:08x}"),
        false => "its header is damaged".to_owned(),
    };
    let place = format!("the record of revision {key:?} in {}", file.path.display());
    Err(Error::corrupt(place, problem))
}

impl Segment {
    /// Creates an open segment without records. Its first one must have the revision `first`.
    pub(super) fn new(file: Arc<SegmentFile>, first: Revision) -> Segment {
        Segment {
            file,
            first,
            slots: Vec::new(),
            end: 0,
            live: Digest::default(),
            checksums: Vec::new(),
            dead_bytes: 0,
            tombstone_bytes: 0,
            footer: Footer::default(),
            salvaged_keys: None,
            is_changed: true,
        }
    }

    /// Returns an empty `Segment` for the same file, which collects appended records until `extend` merges
    /// them. This lets them be written without holding the readers' lock.
    pub(super) fn continuation(&self) -> Segment {
        Segment { end: self.end, ..Segment::new(self.file.clone(), self.first) }
    }

    /// Adds the records of a [`continuation`](Segment::continuation).
    pub(super) fn extend(&mut self, added: Segment) {
        debug_assert_eq!(self.file.id, added.file.id);
        debug_assert_eq!(
            added.slots.first().map_or(added.end, Slot::offset),
            self.end,
            "records have no gap"
        );
        self.slots.extend(added.slots);
        self.add_blocks();
        self.live += added.live;
        self.tombstone_bytes += added.tombstone_bytes;
        (self.end, self.is_changed) = (added.end, true);
    }

    /// Returns true if `revision` can be stored in this segment, as a 32-bit offset from its first revision.
    pub(super) fn reaches(&self, revision: Revision) -> bool {
        u32::try_from(revision.main.wrapping_sub(self.first.main)).is_ok()
    }

    /// Adds a record to the segment's in-memory index.
    ///
    /// Fails with [`Error::Corrupt`] if its revision or offset does not fit into a slot.
    pub(super) fn push(&mut self, summary: Summary) -> Result<()> {
        let key = summary.key;
        let revision = summary.key.revision();
        let main = u32::try_from(revision.main.wrapping_sub(self.first.main));
        let offset = u32::try_from(self.end).ok().filter(|offset| *offset < DEAD);
        let (Ok(main), Ok(sub), Some(offset)) = (main, u32::try_from(revision.sub), offset) else {
            let problem = format!("revision {key:?} is out of range");
            return Err(self.file.damaged(problem));
        };
        self.slots.push(Slot {
            main,
            sub,
            offset: offset | if key.is_tombstone() { TOMBSTONE } else { 0 },
            crc: summary.crc,
        });
        self.add_blocks();
        self.end += HEADER as u64 + u64::from(summary.length);
        self.count_live(summary);
        Ok(())
    }

    fn add_blocks(&mut self) {
        (self.checksums).resize_with(self.slots.len() / BLOCK_SLOTS, OnceLock::new);
    }

    /// Returns the checksum of the uncompacted records with indexes in `start..end`, stopping early at the
    /// next multiple of `BLOCK_SLOTS`. Also returns the index at which to continue.
    pub(super) fn checksum(&self, start: usize, end: usize) -> (Checksum, usize) {
        let block = start / BLOCK_SLOTS;
        let end = end.min((block + 1) * BLOCK_SLOTS);
        let compute = || {
            (start..end)
                .filter(|slot_index| !self.slots[*slot_index].is_dead())
                .map(|slot_index| self.summary(slot_index))
                .fold(Checksum::default(), Checksum::and_record)
        };
        match self.checksums.get(block) {
            Some(cached) if end - start == BLOCK_SLOTS => (*cached.get_or_init(compute), end),
            _ => (compute(), end),
        }
    }

    fn count_live(&mut self, summary: Summary) {
        self.live += summary.digest();
        self.tombstone_bytes += tombstone_bytes(summary);
    }

    /// Marks a live record as dead, after a compaction. Its bytes stay in the file until a rewrite.
    pub(super) fn kill(&mut self, slot_index: usize) {
        debug_assert!(!self.slots[slot_index].is_dead(), "a record dies once");
        let summary = self.summary(slot_index);
        self.slots[slot_index].offset |= DEAD;
        if let Some(checksum) = self.checksums.get_mut(slot_index / BLOCK_SLOTS) {
            checksum.take();
        }
        self.live -= summary.digest();
        self.tombstone_bytes -= tombstone_bytes(summary);
        self.dead_bytes += HEADER as u64 + u64::from(summary.length);
        self.is_changed = true;
    }

    pub(super) fn revision(&self, slot: &Slot) -> Revision {
        Revision::new(self.first.main + i64::from(slot.main), slot.sub.into())
    }

    /// The revision of the last record, even if that record is compacted.
    pub(super) fn last(&self) -> Revision {
        self.slots.last().map_or(self.first, |it| self.revision(it))
    }

    /// Returns the index of the segment's first record at or after `revision`.
    pub(super) fn seek(&self, revision: Revision) -> usize {
        self.slots.partition_point(|it| self.revision(it) < revision)
    }

    pub(super) fn summary(&self, slot_index: usize) -> Summary {
        let slot = &self.slots[slot_index];
        let end = self.slots.get(slot_index + 1).map_or(self.end, Slot::offset);
        Summary {
            key: RevKey::new(self.revision(slot), slot.is_tombstone()),
            crc: slot.crc,
            length: (end - slot.offset() - HEADER as u64) as u32,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.footer.bytes == 0
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.end + self.footer.bytes
    }

    /// Estimates the file bytes of the uncompacted records, including their share of the file's index.
    pub(super) fn live_file_bytes(&self) -> u64 {
        let footer = self.footer.bytes * self.live.count / self.slots.len().max(1) as u64;
        self.end - self.dead_bytes + footer
    }

    /// Estimates the file bytes of the uncompacted tombstones, including their share of the file's index.
    pub(super) fn tombstone_file_bytes(&self) -> u64 {
        self.tombstone_bytes * self.file_bytes() / self.end.max(1)
    }

    pub(super) fn size(&self) -> SegmentSize {
        SegmentSize {
            id: self.file.id,
            first: self.first,
            last: self.last(),
            live_records: self.live.count,
            live_bytes: self.end - self.dead_bytes,
            dead_bytes: self.dead_bytes,
            is_open: self.is_open(),
        }
    }

    /// Writes the footer, which lists each record's location and key, after the last record.
    pub(super) fn write_footer(&self, keys: &KeyList) -> Result<Footer> {
        let mut footer = Vec::new();
        for slot in &self.slots {
            for number in [slot.main, slot.sub, slot.offset & !DEAD, slot.crc] {
                footer.put_u32(number);
            }
        }
        let slots_crc = crc32c::crc32c(&footer);
        for frame in keys.frames() {
            let sealed = schema::seal(&self.frame_name(self.end + footer.len() as u64), &frame);
            footer.put_u32(sealed.len() as u32);
            footer.put_slice(&sealed);
        }
        self.file.write(self.end, &footer)?;
        Ok(Footer { bytes: footer.len() as u64, slots_crc })
    }

    pub(super) fn set_sealed(&mut self, footer: Footer) {
        debug_assert!(self.is_open() && footer.bytes > 0, "it is sealed once");
        (self.footer, self.is_changed) = (footer, true);
        // Copy to shed the spare capacity, because allocators rarely free part of an allocation.
        self.slots = self.slots.to_vec();
    }

    fn frame_name(&self, offset: u64) -> Vec<u8> {
        [self.file.id.to_be_bytes(), offset.to_be_bytes()].concat()
    }

    /// Reads the sorted key list at the end of the file, one checksummed frame at a time. The caller must
    /// stop at an error.
    pub(super) fn key_frames(&self) -> impl Iterator<Item = Result<Bytes>> {
        let mut offset = self.end + (self.slots.len() * SLOT) as u64;
        std::iter::from_fn(move || {
            (offset < self.file_bytes()).then(|| {
                let start = offset;
                self.read_frame(&mut offset).or_else(|_| {
                    offset = start;
                    self.file.evict(self.end, self.footer.bytes)?;
                    self.read_frame(&mut offset)
                })
            })
        })
    }

    fn read_frame(&self, offset: &mut u64) -> Result<Bytes> {
        let damaged = || self.file.damaged("the keys in the file's index are damaged");
        let name = self.frame_name(*offset);
        let mut length = [0; 4];
        self.file.read(*offset, &mut length)?;
        let start = *offset + 4;
        let length = u32::from_be_bytes(length);
        *offset = start + u64::from(length);
        if *offset > self.file_bytes() {
            return Err(damaged());
        }
        let sealed = self.file.read_vec(start, length as usize)?;
        schema::unseal(&name, &sealed.into()).map_err(|_| damaged())
    }

    /// Returns the segment's ID and encoded metadata for the next commit, or `None` if the metadata has not
    /// changed since the last call.
    pub(super) fn take_changed_entry(&mut self) -> Option<(u64, Bytes)> {
        if !std::mem::take(&mut self.is_changed) {
            return None;
        }
        debug_assert_eq!(
            self.slots.iter().filter(|it| !it.is_dead()).count() as u64,
            self.live.count,
            "the bitmap of compacted records must agree with the live record count"
        );
        debug_assert!(self.dead_bytes + self.tombstone_bytes <= self.end);
        let mut entry = Vec::with_capacity(ENTRY);
        entry.put_i64(self.first.main);
        entry.put_i64(self.first.sub);
        entry.put_u32(self.slots.len() as u32);
        entry.put_u64(self.end);
        entry.put_u64(self.footer.bytes);
        entry.put_u32(self.footer.slots_crc);
        debug_assert_eq!(entry.len(), ENTRY);
        if self.dead_bytes > 0 {
            let bytes = self.slots.chunks(8).map(|it| it.iter().rfold(0, push_dead_bit));
            entry.extend(bytes);
        }
        Some((self.file.id, entry.into()))
    }

    /// Loads a segment from its file and its stored metadata in `entry`. If the file does not end with an
    /// intact index, scans its records instead and adds the damaged ones to `damage`. The keys of an
    /// unfinished segment are added to `keys`.
    ///
    /// Fails with [`Error::Corrupt`] if the entry is malformed or the record boundaries cannot be recovered.
    pub(super) fn load(
        file: Arc<SegmentFile>,
        entry: &[u8],
        keys: &mut KeyList,
        damage: &mut Damage,
        access: Access,
    ) -> Result<Self> {
        let Some((mut fields, dead)) = entry.split_at_checked(ENTRY) else {
            return Err(file.damaged("the file's entry in the segment list is cut short"));
        };
        let mut segment = Segment::new(file, Revision::new(fields.get_i64(), fields.get_i64()));
        let count = fields.get_u32() as usize;
        let end = fields.get_u64();
        segment.footer = Footer { bytes: fields.get_u64(), slots_crc: fields.get_u32() };
        let empty = segment.clone();
        let read = if segment.is_open() {
            segment.scan_records(end, keys)
        } else {
            segment.load_footer(count, end)
        };
        match read {
            Err(Error::Corrupt { .. }) if segment.is_open() => {
                segment = empty;
                *keys = segment.scan_remains(count, end, dead, damage, access)?;
            }
            Err(error @ Error::Corrupt { .. }) => {
                damage.note_file(segment.file.id, error.to_string());
                segment = empty;
                segment.salvaged_keys =
                    Some(segment.scan_remains(count, end, dead, damage, access)?.frames());
            }
            read => read?,
        }
        for slot_index in 0..segment.slots.len().min(dead.len() * 8) {
            if has_bit(dead, slot_index) {
                segment.kill(slot_index);
            }
        }
        segment.add_blocks();
        segment.is_changed = false;
        Ok(segment)
    }

    fn load_footer(&mut self, count: usize, end: u64) -> Result<()> {
        self.end = end;
        self.load_slots(count)?;
        for slot_index in 0..count {
            self.count_live(self.summary(slot_index));
        }
        self.key_frames().try_for_each(|frame| frame.map(drop))
    }

    /// Reads the slots back from the footer if they were [unloaded](super::Segments::unload_slots).
    pub(super) fn reload_slots(&mut self) -> Result<()> {
        if self.slots.is_empty() {
            self.load_slots(self.live.count as usize)?;
        }
        Ok(())
    }

    fn load_slots(&mut self, count: usize) -> Result<()> {
        self.slots = self.read_slots(count).or_else(|_| {
            self.file.evict(self.end, self.footer.bytes)?;
            self.read_slots(count)
        })?;
        Ok(())
    }

    /// Reads and checks the footer, if there is one.
    pub(super) fn check_footer(&self) -> Result<()> {
        if !self.is_open() {
            self.read_slots(self.slots.len())?;
        }
        self.key_frames().try_for_each(|frame| frame.map(drop))
    }

    /// Reads and verifies the index entries of `count` records from the end of the file.
    fn read_slots(&self, count: usize) -> Result<Vec<Slot>> {
        let encoded = self.file.read_vec(self.end, count * SLOT)?;
        if crc32c::crc32c(&encoded) != self.footer.slots_crc {
            return Err(self.file.damaged("the record offsets in the file's index are damaged"));
        }
        let slots =
            encoded.as_chunks::<SLOT>().0.iter().map(|fields| &fields[..]).map(|mut fields| Slot {
                main: fields.get_u32(),
                sub: fields.get_u32(),
                offset: fields.get_u32(),
                crc: fields.get_u32(),
            });
        Ok(slots.collect())
    }

    /// Rebuilds the index and key list of an unfinished segment file by reading and verifying its records up
    /// to the offset `end`.
    fn scan_records(&mut self, end: u64, keys: &mut KeyList) -> Result<()> {
        let file = self.file.clone();
        let mut unread = Bytes::new();
        while self.end < end {
            let mut fill = |length: u64| {
                if length > end - self.end {
                    let problem = format!("the record at offset {} is damaged", self.end);
                    return Err(file.damaged(problem));
                }
                if (unread.len() as u64) < length {
                    let length = length.max(SCAN_BYTES).min(end - self.end);
                    unread = file.read_vec(self.end, length as usize)?.into();
                }
                Ok(unread.slice(..length as usize))
            };
            let summary = decode_header(&fill(HEADER as u64)?);
            let record = fill(HEADER as u64 + u64::from(summary.length))?;
            check_record(&file, summary, &record)?;
            keys.push(&summary.key, record.slice(HEADER..))?;
            self.push(summary)?;
            unread.advance(record.len());
        }
        Ok(())
    }
}

fn push_dead_bit(bits: u8, slot: &Slot) -> u8 {
    bits << 1 | u8::from(slot.is_dead())
}
