//! The keys of a segment's records, sorted by key. Opening the store builds the index from them.
//!
//! ```text
//! entry   slot  shared  length  suffix…  main − create revision  version  lease       numbers are varints
//! ```
//!
//! `shared` is the number of bytes that the key shares with the previous one. Each footer is a sorted run, so
//! merging all of them yields the keys of the store in order, each with its changes in order of revision.
//! That needs one frame of each segment in memory. The index therefore has no checkpoint, which would need
//! constant rewriting and could disagree with the segments.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::Segments;
use super::segment::Segment;
use crate::error::{Error, Result};
use crate::integrity::local_digest::Summary;
use crate::revision::RevKey;

/// The key index at the end of a segment file is written in checksummed frames of about this many bytes.
const FRAME_BYTES: usize = if cfg!(test) { 64 } else { 16 << 10 };

/// A record without its value.
pub(crate) struct KeyChange<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) summary: Summary,
    pub(crate) created: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

/// The keys in the segment file that is being appended to, in revision order.
#[derive(Default)]
pub(super) struct KeyList {
    bytes: Vec<u8>,
    /// Each key's range in `bytes`, with its age (`main − create revision`), version and lease.
    entries: Vec<(Range<u32>, [i64; 3])>,
}

impl KeyList {
    /// Adds the key of the next record.
    ///
    /// Fails with [`Error::Corrupt`] if the record cannot be decoded.
    pub(super) fn push(&mut self, key: &RevKey, pair: Bytes) -> Result<()> {
        let pair = key.decode_pair(pair)?;
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(&pair.key);
        let age = key.revision().main.wrapping_sub(pair.create_revision);
        let numbers = [age, pair.version, pair.lease];
        self.entries.push((start..self.bytes.len() as u32, numbers));
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Sorts the keys and encodes them as the frames of a segment footer.
    pub(super) fn frames(&self) -> Vec<Bytes> {
        let keys =
            self.entries.iter().map(|(at, _)| &self.bytes[at.start as usize..at.end as usize]);
        let mut sorted: Vec<(&[u8], usize)> = keys.zip(0..).collect();
        // A stable sort is fast on keys that were written in order.
        sorted.sort_by_key(|(key, _)| *key);
        let mut frames = Vec::new();
        let mut frame = Vec::new();
        let mut previous = &[][..];
        for (key, slot_index) in sorted {
            if frame.len() >= FRAME_BYTES {
                frames.push(std::mem::take(&mut frame).into());
            }
            let shared = key.iter().zip(previous).take_while(|(a, b)| a == b).count();
            for number in [slot_index, shared, key.len() - shared] {
                encode_varint(number as u64, &mut frame);
            }
            frame.extend_from_slice(&key[shared..]);
            for number in self.entries[slot_index].1 {
                encode_varint(number.cast_unsigned(), &mut frame);
            }
            previous = key;
        }
        frames.push(frame.into());
        frames
    }
}

/// Iterates over the keys of one segment in sorted order.
struct Cursor<'a> {
    key: Vec<u8>,
    segment: &'a Segment,
    slot_index: usize,
    numbers: [i64; 3],
    frame: Bytes,
    frames: Box<dyn Iterator<Item = Result<Bytes>> + 'a>,
}

impl Cursor<'_> {
    /// Moves to the entry of the next live record. Returns false if there is none.
    fn advance(&mut self) -> Result<bool> {
        loop {
            while self.frame.is_empty() {
                match self.frames.next() {
                    Some(frame) => self.frame = frame?,
                    None => return Ok(false),
                }
            }
            match self.decode() {
                Some(true) => return Ok(true),
                Some(false) => {}
                None => {
                    return Err(self.segment.file.damaged("a key in the file's index is damaged"));
                }
            }
        }
    }

    /// Decodes the next entry of the segment's key list into the cursor. Returns `Some(false)` if its record
    /// is compacted, `Some(true)` if not, and `None` if the entry is malformed.
    fn decode(&mut self) -> Option<bool> {
        let mut rest = &self.frame[..];
        let slot_index = decode_size(&mut rest)?;
        let shared = decode_size(&mut rest)?;
        let length = decode_size(&mut rest)?;
        self.key.truncate(shared);
        self.key.extend_from_slice(rest.split_off(..length)?);
        for number in &mut self.numbers {
            *number = decode_varint(&mut rest).ok()?.cast_signed();
        }
        match rest.len() {
            // Free the exhausted frame now, because it can be as large as the largest key.
            0 => self.frame = Bytes::new(),
            left => self.frame.advance(self.frame.len() - left),
        }
        self.slot_index = slot_index;
        Some(!self.segment.slots.get(slot_index)?.is_dead())
    }

    fn change(&self) -> KeyChange<'_> {
        let summary = self.segment.summary(self.slot_index);
        let [age, version, lease] = self.numbers;
        KeyChange {
            key: &self.key,
            summary,
            created: summary.key.revision().main.wrapping_sub(age),
            version,
            lease,
        }
    }
}

fn decode_size(rest: &mut &[u8]) -> Option<usize> {
    usize::try_from(decode_varint(rest).ok()?).ok()
}

/// Reversed, so that a max-heap yields the smallest key first, and for equal keys the oldest segment.
impl Ord for Cursor<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.key.cmp(&self.key).then_with(|| other.segment.first.cmp(&self.segment.first))
    }
}

impl PartialOrd for Cursor<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cursor<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Cursor<'_> {}

impl Segments {
    /// Passes all live records to `each` without their values, in order of key and then of revision. Appends
    /// wait until it returns.
    ///
    /// Fails with [`Error::Corrupt`] if a footer is damaged.
    pub(crate) fn each_key(&self, mut each: impl FnMut(KeyChange<'_>)) -> Result<()> {
        let appender = self.appender.lock();
        let list = self.list.read();
        let mut cursors = BinaryHeap::new();
        let mut missing = 0_u64;
        for segment in &list.segments {
            let mut cursor = Box::new(Cursor {
                key: Vec::new(),
                segment,
                slot_index: 0,
                numbers: [0; 3],
                frame: Bytes::new(),
                frames: match &segment.salvaged_keys {
                    Some(frames) => Box::new(frames.iter().cloned().map(Ok)),
                    None if segment.is_open() => {
                        Box::new(appender.keys.frames().into_iter().map(Ok))
                    }
                    None => Box::new(segment.key_frames()),
                },
            });
            missing += segment.live.count;
            if cursor.advance()? {
                cursors.push(cursor);
            }
        }
        while let Some(mut cursor) = cursors.peek_mut() {
            each(cursor.change());
            missing = missing.wrapping_sub(1);
            if !cursor.advance()? {
                PeekMut::pop(cursor);
            }
        }
        match missing {
            0 => Ok(()),
            _ => Err(Error::corrupt(
                "the segments",
                "the keys in the files' indexes do not match the stored records",
            )),
        }
    }
}
