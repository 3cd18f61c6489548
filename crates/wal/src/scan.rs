//! Reads all segments without changing them, and distinguishes damage from a write that a crash interrupted.
//!
//! The writer starts a frame only after the previous frame is synced. So an invalid frame was once intact,
//! and is *damaged*, if anything was written after it: a valid frame header, another segment, or a [sync
//! mark](super::mark) that covers it. Damage splits the log into *runs* of consecutive intact frames.
//!
//! ```text
//!  … frame 7 │ frame 8 │ end mark           whole
//!  … frame 7 │ fr00000 │ frame 9 │ end mark damaged: two runs
//!  … frame 7 │ fr00000000000000000          damaged if the sync mark is after frame 8, or else torn
//! ```
//! Any other invalid frame is *torn*, and was probably never acknowledged. That is not certain, because the
//! sync mark is rarely synced, so a power cut can lose its latest update.
//!
//! Older releases write no marks. In their logs, an invalid last frame counts as torn if its header is
//! recognisable, and otherwise as unused space.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::error::{Error, Finding, Result};
use crate::extent;
use crate::frames::{Frame, FrameReader, NextFrame};
use crate::log::{Location, Log};
use crate::mark::Mark;
use crate::options::Options;
use crate::record::{FRAME_HEADER_BYTES, LogId, Record};
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentHeader, segment_name, segment_number};
use crate::votes::VoteRecord;

/// Receives each record with its file and its offset, before the record takes effect.
pub(crate) type RecordVisitor<'a> = &'a mut dyn FnMut(&Path, u64, &Record);

/// The content of a log's segments.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// The last run of intact frames. Without damage, it is the whole log.
    pub(crate) log: Log,
    /// The runs of intact frames that precede damage, oldest first.
    pub(crate) earlier_runs: Vec<Log>,
    /// The numbers of all segment files, ascending.
    pub(crate) segment_numbers: Vec<u64>,
    /// The segments with a valid header, each with the highest index ever written to it.
    pub(crate) segments: Vec<(Arc<Segment>, Option<u64>)>,
    /// Offset of the next frame in the last segment.
    pub(crate) offset: u64,
    /// The sequence number of the next frame.
    pub(crate) sequence: u64,
    /// The newest frame of the last segment.
    pub(crate) newest_frame: Option<Frame>,
    /// The end marks found after the newest frame, with their offsets.
    pub(crate) end_marks: Vec<(u64, Mark)>,
    pub(crate) damage: Vec<Finding>,
    /// Set if the log ends with an incomplete frame that is not known to have been synced.
    pub(crate) torn: Option<Finding>,
    /// The ID of the last entry in the incomplete frame at the end of the log, if it can still be read from
    /// the [`extent`] field after the frame's header.
    pub(crate) torn_frame_last_entry: Option<LogId>,
    /// True if frames may be missing after the last valid one.
    pub(crate) may_have_lost_tail: bool,
    /// True if the vote files are missing, or an older release, which ignores them, has written to the log
    /// since.
    pub(crate) are_vote_files_stale: bool,
    /// The sequence number of the newest frame that recovery wrote. At each startup, recovery appends a copy
    /// of the last frame.
    last_repeat_sequence: Option<u64>,
    /// True if a frame header follows the last valid frame, which shows that another write had started.
    has_partial_frame: bool,
}

impl Scan {
    /// Reads the log in `options.dir`. `record` is the newest record in its vote files.
    pub(crate) fn read(
        options: &Options,
        record: Option<VoteRecord>,
        visit: RecordVisitor<'_>,
    ) -> Result<Scan> {
        let dir = &options.dir;
        let names = match options.disk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|error| Error::io("list the directory", dir, error))?,
        };
        let mut scan = Scan {
            segment_numbers: names.iter().filter_map(|name| segment_number(name)).collect(),
            offset: SEGMENT_HEADER_BYTES,
            sequence: 1,
            ..Scan::default()
        };
        for number in scan.segment_numbers.clone() {
            scan.read_segment(options, number, visit)?;
        }
        // This release updates the vote files at each startup and for each new segment. So if they predate
        // the last startup or the oldest segment, an older release, which ignores them, has written to the
        // log.
        let oldest_sequence = scan.segments.first().map(|(segment, _)| segment.sequence);
        scan.are_vote_files_stale = record.is_none_or(|VoteRecord { mark, .. }| {
            scan.last_repeat_sequence >= Some(mark.sequence)
                || oldest_sequence > Some(mark.sequence)
        });
        scan.check_beginning(dir);
        scan.check_end(options, record.map(|record| record.mark));
        let log = &mut scan.log;
        // Drop the commit position unless it refers to an entry that is in the log or was purged. It is only
        // a hint, and openraft must not be given one that refers to a missing or replaced entry.
        log.committed = log.committed.filter(|id: &LogId| {
            let is_purged = log.purged.is_some_and(|purged| purged.index >= id.index);
            is_purged || log.id_at(id.index) == Some(*id)
        });
        Ok(scan)
    }

    /// Returns the end mark directly after the last valid frame, if there is one.
    pub(crate) fn adjacent_end_mark(&self) -> Option<Mark> {
        let (offset, mark) = *self.end_marks.first()?;
        (offset == self.offset && mark.sequence == self.sequence).then_some(mark)
    }

    /// Records damage, and starts a new run for the frames after it.
    fn start_new_run(&mut self, finding: Finding) {
        self.damage.push(finding);
        let segments = self.log.segments.clone();
        self.earlier_runs.push(std::mem::take(&mut self.log));
        self.log.segments = segments;
    }

    fn read_segment(
        &mut self,
        options: &Options,
        number: u64,
        visit: RecordVisitor<'_>,
    ) -> Result<()> {
        // Assume that the end is lost until this segment has been read to its last frame.
        (self.newest_frame, self.may_have_lost_tail) = (None, true);
        self.end_marks.clear();
        let segment = match open_segment(options, number) {
            Ok(segment) => Arc::new(segment),
            Err(Error::Corrupt { file, offset, what: problem, .. }) => {
                self.start_new_run(Finding::new(&file, offset, problem));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if let Some(finding) = self.gap_before(&segment, &options.dir) {
            self.start_new_run(finding);
        }
        self.log.segments.insert(number, segment.clone());
        self.segments.push((segment.clone(), None));
        (self.offset, self.sequence) = (SEGMENT_HEADER_BYTES, segment.sequence);
        let mut reader = FrameReader::new(&segment.path, segment.file.as_ref())?;
        loop {
            match reader.next(self.offset, self.sequence, segment.seed)? {
                NextFrame::Frame(frame) => self.apply_frame(frame, &segment, visit)?,
                NextFrame::Gap { offset, sequence } => {
                    let problem = format!(
                        "frame {} is damaged: the later frame {sequence} at byte {offset} is \
                         intact, so this is not a torn write but corruption",
                        self.sequence
                    );
                    self.start_new_run(Finding::new(&segment.path, self.offset, problem));
                    (self.offset, self.sequence) = (offset, sequence);
                }
                NextFrame::End(end_marks) => {
                    self.has_partial_frame =
                        reader.has_frame_header(self.offset, self.sequence, segment.seed)?;
                    self.torn_frame_last_entry = reader.extent(
                        self.offset,
                        self.sequence,
                        segment.seed,
                        options.segment_bytes,
                    )?;
                    (self.end_marks, self.may_have_lost_tail) = (end_marks, false);
                    return Ok(());
                }
            }
        }
    }

    /// Checks for a missing segment or missing frames just before `segment`. Returns `None` if nothing is
    /// missing, or the damage has already been recorded.
    fn gap_before(&self, segment: &Segment, dir: &Path) -> Option<Finding> {
        let (previous, _) = self.segments.last()?;
        if segment.number != previous.number + 1 {
            let missing_segment = dir.join(segment_name(previous.number + 1));
            let is_reported = self.segment_numbers.contains(&(previous.number + 1));
            let finding = Finding::new(&missing_segment, 0, "this segment of the log is missing");
            return (!is_reported).then_some(finding);
        }
        (segment.sequence != self.sequence).then(|| {
            let problem = format!(
                "frame {} is damaged: {} continues with frame {}, so this is not a torn write but corruption",
                self.sequence,
                segment.path.display(),
                segment.sequence
            );
            Finding::new(&previous.path, self.offset, problem)
        })
    }

    /// Replays a frame's records into the in-memory log.
    pub(crate) fn apply_frame(
        &mut self,
        mut frame: Frame,
        segment: &Segment,
        visit: RecordVisitor<'_>,
    ) -> Result<()> {
        debug_assert!(
            frame.offset >= self.offset && frame.sequence >= self.sequence,
            "frames must be replayed in the order in which they were written"
        );
        frame.preceding_entry = self.log.last();
        let path = &segment.path;
        let start = extent::length(&frame.payload, segment.seed, frame.sequence);
        let mut rest = frame.payload.slice(start..);
        while !rest.is_empty() {
            let record_start = frame.payload.len() - rest.len();
            let offset = frame.offset + (FRAME_HEADER_BYTES + record_start) as u64;
            let record = Record::decode(&mut rest).ok_or_else(|| {
                Error::corrupt(path, offset, "a record has a valid checksum but an unknown format")
            })?;
            visit(path, offset, &record);
            match record {
                Record::Vote(vote) => self.log.vote = Some(vote),
                Record::Committed(id) => self.log.committed = Some(id),
                Record::Truncate(last) => self.log.truncate_after(last),
                Record::Purge(upto) => self.log.purge(upto),
                Record::Repeat(_) => self.last_repeat_sequence = Some(frame.sequence),
                Record::Entry(entry) => {
                    let bytes = &frame.payload[record_start..frame.payload.len() - rest.len()];
                    let location = Location {
                        segment: segment.number,
                        offset,
                        length: bytes.len() as u32,
                        crc: crc32c::crc32c(bytes),
                    };
                    self.log
                        .push_written(entry.id, location)
                        .map_err(|error| Error::corrupt(path, offset, error.to_string()))?;
                    if let Some((_, highest_index)) = self.segments.last_mut() {
                        *highest_index = (*highest_index).max(Some(entry.id.index));
                    }
                }
            }
        }
        (self.offset, self.sequence) = (frame.end(), frame.sequence + 1);
        self.newest_frame = Some(frame);
        Ok(())
    }

    /// Checks that the entries begin directly after the last purged entry. A gap means that the oldest
    /// segment is missing.
    fn check_beginning(&mut self, dir: &Path) {
        let range = self.log.range();
        let after_purged = self.log.purged.map(|purged| purged.index + 1);
        let expected_first_index = after_purged.unwrap_or(range.start.min(1));
        let problem = match self.adjacent_end_mark().and_then(|mark| mark.last) {
            _ if !self.damage.is_empty() => return,
            _ if !range.is_empty() && range.start != expected_first_index => {
                format!("begins at entry {} instead of {expected_first_index}", range.start)
            }
            Some(last)
                if range.is_empty() && Some(last.index) > self.log.purged.map(|id| id.index) =>
            {
                format!("lacks the entries up to {}", last.index)
            }
            _ => return,
        };
        let missing_segment = self
            .segment_numbers
            .first()
            .map_or(0, |oldest_segment| oldest_segment.saturating_sub(1));
        let problem = format!("the log {problem}: its oldest segment is missing");
        self.damage.push(Finding::new(&dir.join(segment_name(missing_segment)), 0, problem));
    }

    /// Checks that nothing is missing after the last valid frame. `mark` is the log's end according to the
    /// vote files.
    fn check_end(&mut self, options: &Options, mark: Option<Mark>) {
        let Some((last, _)) = self.segments.last() else {
            let has_begun = options.has_begun || mark.is_some() || options.stored.is_some();
            if self.segment_numbers.is_empty() && has_begun {
                self.damage.push(Finding::new(&options.dir, 0, "the write-ahead log is missing"));
                self.may_have_lost_tail = true;
            }
            return;
        };
        if self.may_have_lost_tail {
            return;
        }
        let path = &last.path;
        let sequence = self.sequence;
        if let Some(mark) = mark.filter(|mark| mark.sequence > sequence) {
            let problem = format!(
                "frame {sequence} is damaged or missing: the log had been synced up to frame {}",
                mark.sequence - 1
            );
            self.damage.push(Finding::new(path, self.offset, problem));
            self.may_have_lost_tail = true;
        } else if self.adjacent_end_mark().is_none()
            && (self.has_partial_frame || !self.are_vote_files_stale)
        {
            let problem = format!("frame {sequence} is incomplete");
            self.torn = Some(Finding::new(path, self.offset, problem));
            self.may_have_lost_tail = true;
        }
    }
}

/// Opens a segment by its name and checks its header.
///
/// Fails on an I/O error, or if [`SegmentHeader::decode`] rejects the header.
pub(crate) fn open_segment(options: &Options, number: u64) -> Result<Segment> {
    let path = options.dir.join(segment_name(number));
    let file = options.disk.open(&path).map_err(|error| Error::io("open", &path, error))?;
    let mut bytes = [0; SEGMENT_HEADER_BYTES as usize];
    let read_bytes =
        file.read_at(&mut bytes, 0).map_err(|error| Error::io("read", &path, error))?;
    let header = SegmentHeader::decode(&bytes[..read_bytes], &path, options.identity())?;
    if header.number != number {
        let problem = format!(
            "the header has segment number {:x}, but the file name says {number:x}",
            header.number
        );
        return Err(Error::corrupt(&path, 0, problem));
    }
    Ok(Segment { number, sequence: header.sequence, seed: header.seed(), path, file })
}
