//! Reads all segments, changes nothing, and tells damage from a torn write.
//!
//! A frame is begun only after the previous one is durable. So an invalid frame is *damaged* if a later
//! frame, a later segment or the [sync mark](super::mark) exists. A frame counts as later by its header
//! alone. Damage splits the log into *runs* of frames. Each run is a piece of the log as it once was.
//!
//! ```text
//!  … frame 7 │ frame 8 │ end mark           whole
//!  … frame 7 │ fr00000 │ frame 9 │ end mark damaged: two runs
//!  … frame 7 │ fr00000000000000000          damaged if the sync mark is after frame 8, or else torn
//! ```
//! A *torn* frame was probably never acknowledged. But a power cut can take the sync mark back, so it may
//! have been.
//!
//! Older versions write no marks. In their logs a frame is torn if its header was begun.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::error::{Error, Finding, Result};
use crate::extent;
use crate::frames::{Frame, FrameReader, Next};
use crate::log::{Location, Log};
use crate::mark::Mark;
use crate::options::Options;
use crate::record::{FRAME_HEADER_BYTES, LogId, Record};
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentHeader, segment_name, segment_number};
use crate::votes::VoteRecord;

/// Receives each record with its file and its offset, before the record takes effect.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(&Path, u64, &Record);

/// The content of a log's segments.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// The last run. Without damage it is the whole log.
    pub(crate) log: Log,
    /// The runs before it, oldest first.
    pub(crate) earlier_runs: Vec<Log>,
    /// The numbers of all segment files, ascending.
    pub(crate) numbers: Vec<u64>,
    /// The segments with a valid header, each with the highest index ever written to it.
    pub(crate) segments: Vec<(Arc<Segment>, Option<u64>)>,
    /// Offset of the next frame in the last segment.
    pub(crate) offset: u64,
    /// The sequence of the next frame.
    pub(crate) sequence: u64,
    /// The newest frame of the last segment.
    pub(crate) newest: Option<Frame>,
    /// The end marks after that frame, with their offsets.
    pub(crate) end_marks: Vec<(u64, Mark)>,
    pub(crate) damage: Vec<Finding>,
    pub(crate) torn: Option<Finding>,
    /// The last entry of the frame after the last valid one, if its [`extent`] tells it.
    pub(crate) next_extent: Option<LogId>,
    /// True if frames may be missing after the last valid one.
    pub(crate) has_lost_end: bool,
    /// True if the vote files are missing, or an older version has written the log after them.
    pub(crate) has_outrun_votes: bool,
    /// The sequence of the newest repeat. Each start writes one.
    last_start: Option<u64>,
    /// True if the next frame's header was begun.
    has_begun: bool,
}

impl Scan {
    /// Reads the log in `options.dir`. `record` is that of its vote files.
    pub(crate) fn read(
        options: &Options,
        record: Option<VoteRecord>,
        visit: Visit<'_>,
    ) -> Result<Scan> {
        let dir = &options.dir;
        let names = match options.disk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|error| Error::io("list the directory", dir, error))?,
        };
        let mut scan = Scan {
            numbers: names.iter().filter_map(|name| segment_number(name)).collect(),
            offset: SEGMENT_HEADER_BYTES,
            sequence: 1,
            ..Scan::default()
        };
        for number in scan.numbers.clone() {
            scan.read_segment(options, number, visit)?;
        }
        let oldest = scan.segments.first().map(|(segment, _)| segment.sequence);
        scan.has_outrun_votes = record.is_none_or(|VoteRecord { mark, .. }| {
            scan.last_start >= Some(mark.sequence) || oldest > Some(mark.sequence)
        });
        scan.check_beginning(dir);
        scan.check_end(options, record.map(|record| record.mark));
        let log = &mut scan.log;
        // The commit position is only a hint. It may have been written before its entries. openraft
        // must not get a commit position beyond the log, or one for entries that were replaced.
        log.committed = log.committed.filter(|id: &LogId| {
            let is_purged = log.purged.is_some_and(|purged| purged.index >= id.index);
            is_purged || log.id_at(id.index) == Some(*id)
        });
        Ok(scan)
    }

    /// Returns the end mark that follows the last valid frame at once.
    pub(crate) fn own_end_mark(&self) -> Option<Mark> {
        let (offset, mark) = *self.end_marks.first()?;
        (offset == self.offset && mark.sequence == self.sequence).then_some(mark)
    }

    /// Notes damage, and begins a new run.
    fn split(&mut self, finding: Finding) {
        self.damage.push(finding);
        let segments = self.log.segments.clone();
        self.earlier_runs.push(std::mem::take(&mut self.log));
        self.log.segments = segments;
    }

    fn read_segment(&mut self, options: &Options, number: u64, visit: Visit<'_>) -> Result<()> {
        (self.newest, self.has_lost_end) = (None, true);
        self.end_marks.clear();
        let segment = match open_segment(options, number) {
            Ok(segment) => Arc::new(segment),
            Err(Error::Corrupt { file, offset, what, .. }) => {
                self.split(Finding::new(&file, offset, what));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if let Some(finding) = self.gap_before(&segment, &options.dir) {
            self.split(finding);
        }
        self.log.segments.insert(number, segment.clone());
        self.segments.push((segment.clone(), None));
        (self.offset, self.sequence) = (SEGMENT_HEADER_BYTES, segment.sequence);
        let mut window = FrameReader::new(&segment.path, segment.file.as_ref())?;
        loop {
            match window.next(self.offset, self.sequence, segment.seed)? {
                Next::Frame(frame) => self.take_frame(frame, &segment, visit)?,
                Next::Gap { offset, sequence } => {
                    let what = format!(
                        "frame {} is damaged: the later frame {sequence} at byte {offset} is \
                         intact, so this is not a torn write but corruption",
                        self.sequence
                    );
                    self.split(Finding::new(&segment.path, self.offset, what));
                    (self.offset, self.sequence) = (offset, sequence);
                }
                Next::End(end_marks) => {
                    self.has_begun = window.has_begun(self.offset, self.sequence, segment.seed)?;
                    self.next_extent = window.extent(
                        self.offset,
                        self.sequence,
                        segment.seed,
                        options.segment_bytes,
                    )?;
                    (self.end_marks, self.has_lost_end) = (end_marks, false);
                    return Ok(());
                }
            }
        }
    }

    /// Returns the damage between `segment` and the one before, unless it has been noted.
    fn gap_before(&self, segment: &Segment, dir: &Path) -> Option<Finding> {
        let (before, _) = self.segments.last()?;
        if segment.number != before.number + 1 {
            let missing = dir.join(segment_name(before.number + 1));
            let is_noted = self.numbers.contains(&(before.number + 1));
            let finding = Finding::new(&missing, 0, "this segment of the log is missing");
            return (!is_noted).then_some(finding);
        }
        (segment.sequence != self.sequence).then(|| {
            let what = format!(
                "frame {} is damaged: {} continues with frame {}, so this is not a torn write but corruption",
                self.sequence,
                segment.path.display(),
                segment.sequence
            );
            Finding::new(&before.path, self.offset, what)
        })
    }

    /// Lets the records of the next frame take effect.
    pub(crate) fn take_frame(
        &mut self,
        mut frame: Frame,
        segment: &Segment,
        visit: Visit<'_>,
    ) -> Result<()> {
        frame.before = self.log.last();
        let path = &segment.path;
        let start = extent::length(&frame.payload, segment.seed, frame.sequence);
        let mut rest = frame.payload.slice(start..);
        while !rest.is_empty() {
            let from = frame.payload.len() - rest.len();
            let offset = frame.offset + (FRAME_HEADER_BYTES + from) as u64;
            let record = Record::decode(&mut rest).ok_or_else(|| {
                Error::corrupt(path, offset, "a record has a valid checksum but an unknown format")
            })?;
            visit(path, offset, &record);
            match record {
                Record::Vote(vote) => self.log.vote = Some(vote),
                Record::Committed(id) => self.log.committed = Some(id),
                Record::Truncate(last) => self.log.truncate_after(last),
                Record::Purge(upto) => self.log.purge(upto),
                Record::Repeat(_) => self.last_start = Some(frame.sequence),
                Record::Entry(entry) => {
                    let bytes = &frame.payload[from..frame.payload.len() - rest.len()];
                    let location = Location {
                        segment: segment.number,
                        offset,
                        length: bytes.len() as u32,
                        crc: crc32c::crc32c(bytes),
                    };
                    self.log
                        .push_written(entry.id, location)
                        .map_err(|error| Error::corrupt(path, offset, error.to_string()))?;
                    if let Some((_, highest)) = self.segments.last_mut() {
                        *highest = (*highest).max(Some(entry.id.index));
                    }
                }
            }
        }
        (self.offset, self.sequence) = (frame.end(), frame.sequence + 1);
        self.newest = Some(frame);
        Ok(())
    }

    /// Checks that the entries follow the purged ones without a hole. Otherwise the oldest segment
    /// is missing.
    fn check_beginning(&mut self, dir: &Path) {
        let range = self.log.range();
        let after_purged = self.log.purged.map(|purged| purged.index + 1);
        let expected = after_purged.unwrap_or(range.start.min(1));
        let what = match self.own_end_mark().and_then(|mark| mark.last) {
            _ if !self.damage.is_empty() => return,
            _ if !range.is_empty() && range.start != expected => {
                format!("begins at entry {} instead of {expected}", range.start)
            }
            Some(last)
                if range.is_empty() && Some(last.index) > self.log.purged.map(|id| id.index) =>
            {
                format!("lacks the entries up to {}", last.index)
            }
            _ => return,
        };
        let missing = self.numbers.first().map_or(0, |oldest| oldest.saturating_sub(1));
        let what = format!("the log {what}: its oldest segment is missing");
        self.damage.push(Finding::new(&dir.join(segment_name(missing)), 0, what));
    }

    /// Checks that nothing is missing after the last valid frame. `mark` is that of the vote files.
    fn check_end(&mut self, options: &Options, mark: Option<Mark>) {
        let Some((last, _)) = self.segments.last() else {
            let has_begun = options.has_begun || mark.is_some() || options.stored.is_some();
            if self.numbers.is_empty() && has_begun {
                self.damage.push(Finding::new(&options.dir, 0, "the write-ahead log is missing"));
                self.has_lost_end = true;
            }
            return;
        };
        if self.has_lost_end {
            return;
        }
        let path = &last.path;
        let sequence = self.sequence;
        if let Some(mark) = mark.filter(|mark| mark.sequence > sequence) {
            let what = format!(
                "frame {sequence} is damaged or missing: the log had been synced up to frame {}",
                mark.sequence - 1
            );
            self.damage.push(Finding::new(path, self.offset, what));
            self.has_lost_end = true;
        } else if self.own_end_mark().is_none() && (self.has_begun || !self.has_outrun_votes) {
            let what = format!("frame {sequence} is incomplete");
            self.torn = Some(Finding::new(path, self.offset, what));
            self.has_lost_end = true;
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
    let read = file.read_at(&mut bytes, 0).map_err(|error| Error::io("read", &path, error))?;
    let header = SegmentHeader::decode(&bytes[..read], &path, options.identity())?;
    if header.number != number {
        let what = format!(
            "the header has segment number {:x}, but the file name says {number:x}",
            header.number
        );
        return Err(Error::corrupt(&path, 0, what));
    }
    Ok(Segment { number, sequence: header.sequence, seed: header.seed(), path, file })
}
