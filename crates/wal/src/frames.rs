//! Finds the frames in a segment file, including frames that follow a damaged region.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::disk::DiskFile;
use crate::error::{Error, Result};
use crate::extent::{self, EXTENT_BYTES, FrameIdentity};
use crate::log::Log;
use crate::mark::{MARK_BYTES, Mark};
use crate::record::{FRAME_HEADER_BYTES, FRAME_MAGIC, FrameHeader, LogId, Record};

/// Number of bytes read from a file at once.
const WINDOW_BYTES: u64 = 1 << 20;

/// An intact frame read from a segment: one batch of records.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) offset: u64,
    pub(crate) sequence: u64,
    pub(crate) header: Bytes,
    pub(crate) payload: Bytes,
    /// The last entry before the frame.
    pub(crate) preceding_entry: Option<LogId>,
}

impl Frame {
    pub(crate) fn is_copy_of(&self, sequence: u64) -> bool {
        Record::decode(&mut self.payload.clone()) == Some(Record::Repeat(sequence))
    }

    /// Returns the offset after the frame.
    pub(crate) fn end(&self) -> u64 {
        self.offset + (FRAME_HEADER_BYTES + self.payload.len()) as u64
    }

    /// Encodes the records for the copy of this frame that recovery writes. Replaying the copy yields `log`,
    /// whether or not the original frame reached the disk.
    pub(crate) fn encode_repeat(&self, log: &Log, out: &mut Vec<u8>) {
        // The copy first truncates the log to where this frame's entries begin, and then appends them again.
        // The truncation removes the original frame's entries if they are present, so they are never appended
        // twice.
        let mut last_kept = self.preceding_entry;
        let mut entries = Vec::new();
        let mut vote = None;
        let mut rest = self.payload.clone();
        while let Some(record) = Record::decode(&mut rest) {
            match record {
                Record::Entry(entry) => entries.push(entry),
                Record::Truncate(last) => {
                    last_kept = last_kept.min(last);
                    entries.retain(|entry| Some(entry.id) <= last);
                }
                Record::Vote(last) => vote = Some(last),
                // The newest purge and commit positions are taken from `log` below.
                Record::Purge(_) | Record::Committed(_) | Record::Repeat(_) => {}
            }
        }
        Record::Repeat(self.sequence).encode(out);
        Record::Truncate(last_kept).encode(out);
        // The purge comes before the entries, because purged entries cannot be appended any more.
        if let Some(purged) = log.purged {
            Record::Purge(purged).encode(out);
            entries.retain(|entry| entry.id.index > purged.index);
        }
        let vote = vote.map(Record::Vote);
        let records = entries.into_iter().map(Record::Entry).chain(vote);
        records.for_each(|record| record.encode(out));
        // Older releases misread the `Repeat` record as a commit position, so follow it with the real one.
        if let Some(committed) = log.committed {
            Record::Committed(committed).encode(out);
        }
    }
}

/// The content of a file at an offset where a frame is expected.
#[derive(Debug)]
pub(crate) enum NextFrame {
    /// The expected frame, or the copy of it that recovery wrote.
    Frame(Frame),
    /// The frame is invalid, and a frame with a higher `sequence` begins at `offset`.
    Gap { offset: u64, sequence: u64 },
    /// No frame follows. Holds the end marks in the rest of the file, with their offsets.
    End(Vec<(u64, Mark)>),
}

/// Reads a file through a buffer, so that small frames do not need a system call each.
pub(crate) struct FrameReader<'a> {
    path: PathBuf,
    file: &'a dyn DiskFile,
    size: u64,
    /// The file offset of the buffered `bytes`.
    start: u64,
    bytes: Bytes,
}

impl<'a> FrameReader<'a> {
    pub(crate) fn new(path: &Path, file: &'a dyn DiskFile) -> Result<FrameReader<'a>> {
        let size = file.size().map_err(|error| Error::io("measure", path, error))?;
        Ok(FrameReader { path: path.to_owned(), file, size, start: 0, bytes: Bytes::new() })
    }

    /// Returns `length` bytes at `offset`, or `None` if the file is shorter.
    pub(crate) fn get(&mut self, offset: u64, length: u64) -> Result<Option<Bytes>> {
        let Some(end) = offset.checked_add(length).filter(|end| *end <= self.size) else {
            return Ok(None);
        };
        if offset < self.start || end > self.start + self.bytes.len() as u64 {
            let read_length = length.max(WINDOW_BYTES).min(self.size - offset);
            let mut buffer = vec![0; read_length as usize];
            let read_bytes = self
                .file
                .read_at(&mut buffer, offset)
                .map_err(|error| Error::io("read", &self.path, error))?;
            if (read_bytes as u64) < length {
                return Ok(None);
            }
            buffer.truncate(read_bytes);
            (self.start, self.bytes) = (offset, buffer.into());
        }
        let buffer_offset = (offset - self.start) as usize;
        Ok(Some(self.bytes.slice(buffer_offset..buffer_offset + length as usize)))
    }

    /// Returns the frame at `offset` if it is intact and its sequence number is `sequence`.
    pub(crate) fn frame(&mut self, offset: u64, sequence: u64, seed: u32) -> Result<Option<Frame>> {
        let Some(header_bytes) = self.get(offset, FRAME_HEADER_BYTES as u64)? else {
            return Ok(None);
        };
        let header = FrameHeader::decode(&header_bytes, seed);
        let Some(header) = header.filter(|header| header.sequence == sequence) else {
            return Ok(None);
        };
        let start = offset + FRAME_HEADER_BYTES as u64;
        let payload = self
            .get(start, u64::from(header.length))?
            .filter(|payload| header.matches(payload, seed));
        Ok(payload.map(|payload| Frame {
            offset,
            sequence,
            header: header_bytes,
            payload,
            preceding_entry: None,
        }))
    }

    /// Reads the frame numbered `sequence` at `offset`. If it is missing or invalid, searches the rest of the
    /// file for a later frame or for end marks.
    pub(crate) fn next(&mut self, offset: u64, sequence: u64, seed: u32) -> Result<NextFrame> {
        if let Some(frame) = self.frame(offset, sequence, seed)? {
            return Ok(NextFrame::Frame(frame));
        }
        let next = self.search(offset, sequence, seed)?;
        // An invalid frame leaves no gap if the next frame is the copy of it that recovery wrote. See
        // `recovery`.
        if let NextFrame::Gap { offset, sequence: later_sequence } = next
            && later_sequence == sequence + 1
            && let Some(frame) = self.frame(offset, later_sequence, seed)?
            && frame.is_copy_of(sequence)
        {
            return Ok(NextFrame::Frame(frame));
        }
        Ok(next)
    }

    /// Returns true if a write of frame `sequence` started at `offset`. Tolerates a damaged checksum or
    /// sequence number in its header.
    pub(crate) fn has_frame_header(
        &mut self,
        offset: u64,
        sequence: u64,
        seed: u32,
    ) -> Result<bool> {
        let Some(header_bytes) = self.get(offset, FRAME_HEADER_BYTES as u64)? else {
            return Ok(false);
        };
        let mut expected_header = header_bytes.to_vec();
        expected_header[8..16].copy_from_slice(&sequence.to_le_bytes());
        Ok(expected_header == header_bytes || FrameHeader::decode(&expected_header, seed).is_some())
    }

    /// Returns the ID of the last entry in the possibly torn frame `sequence` at `offset`, without reading
    /// its records. Returns `None` if the frame's header or extent is damaged, or if the file was cut short:
    /// it ends within the frame, or is smaller than `file_bytes_min`.
    pub(crate) fn extent(
        &mut self,
        offset: u64,
        sequence: u64,
        seed: u32,
        file_bytes_min: u64,
    ) -> Result<Option<LogId>> {
        let header_bytes =
            self.get(offset, (FRAME_HEADER_BYTES + EXTENT_BYTES) as u64)?.unwrap_or_default();
        let Some(header) = FrameHeader::decode(&header_bytes, seed) else {
            return Ok(None);
        };
        let length = header.length as usize;
        let end = offset + (FRAME_HEADER_BYTES + length + MARK_BYTES) as u64;
        let last_entry = extent::decode(
            &header_bytes[FRAME_HEADER_BYTES..],
            FrameIdentity { seed, sequence, length },
        );
        Ok(if self.size >= end.max(file_bytes_min) { last_entry } else { None })
    }

    /// Searches the file from the offset `from` onwards for a frame header whose sequence is above
    /// `invalid_sequence`.
    fn search(&mut self, from: u64, invalid_sequence: u64, seed: u32) -> Result<NextFrame> {
        let mut window_start = from;
        let mut marks = Vec::new();
        while window_start + FRAME_HEADER_BYTES as u64 <= self.size {
            let length = WINDOW_BYTES.min(self.size - window_start);
            let Some(bytes) = self.get(window_start, length)? else {
                break;
            };
            for position in find_magic_offsets(&bytes) {
                let offset = window_start + position as u64;
                match FrameHeader::decode(&bytes[position..], seed) {
                    Some(FrameHeader { sequence, .. }) if sequence > invalid_sequence => {
                        return Ok(NextFrame::Gap { offset, sequence });
                    }
                    _ => {
                        marks.extend(Mark::decode(&bytes[position..], seed).map(|it| (offset, it)))
                    }
                }
            }
            if window_start + length == self.size {
                break;
            }
            // Overlap the windows, so that a header or mark on a boundary is not missed.
            window_start += length - (MARK_BYTES as u64 - 1);
        }
        Ok(NextFrame::End(marks))
    }
}

/// Returns the offsets where frames and marks may begin in `bytes`. Skips blocks of zeros, which are most of
/// a new segment.
fn find_magic_offsets(bytes: &[u8]) -> impl Iterator<Item = usize> + '_ {
    const BLOCK_BYTES: usize = 4096;
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let nonzero_blocks =
        bytes.chunks(BLOCK_BYTES).enumerate().filter(|(_, block)| **block != ZEROS[..block.len()]);
    nonzero_blocks.flat_map(move |(number, block)| {
        let start = number * BLOCK_BYTES;
        (start..start + block.len())
            .filter(|position| bytes[*position..].starts_with(&FRAME_MAGIC[..3]))
    })
}
