//! Reads the files of an open log back from the disk, and checks them.

use crate::context::LogContext;
use crate::error::{ADVICE_DAMAGED, Error, Result};
use crate::frames::{FrameReader, NextFrame};
use crate::scan::open_segment;
use crate::segment::{SEGMENT_HEADER_BYTES, Segment};
use crate::votes::SavedVotes;

/// The number of bytes between two calls of the progress callback.
const PROGRESS_INTERVAL_BYTES: u64 = 1 << 20;

/// Reads the vote files and all segments back from disk, and verifies their checksums. Returns false if
/// `on_progress` stops it early. See [`Wal::scrub`](super::Wal::scrub).
pub(crate) fn scrub(
    context: &LogContext,
    on_progress: &mut dyn FnMut(u64) -> bool,
) -> Result<bool> {
    // A read may see half of a concurrent write, so report damage only if it appears twice.
    check_votes(context).or_else(|_| check_votes(context))?;
    let (segment_numbers, durable_sequence) = {
        let log = context.log.lock();
        (Vec::from_iter(log.segments.keys().copied()), log.sequence)
    };
    for number in segment_numbers {
        // Holding the `Arc` keeps the segment from being recycled. A segment that is no longer listed was
        // purged.
        let (segment, next_segment_sequence) = {
            let log = context.log.lock();
            let next_segment_sequence = log.segments.get(&(number + 1)).map(|next| next.sequence);
            (log.segments.get(&number).cloned(), next_segment_sequence)
        };
        let Some(segment) = segment else { continue };
        let end_sequence = next_segment_sequence.unwrap_or(durable_sequence);
        let first_attempt = check_segment(context, &segment, end_sequence, on_progress);
        match first_attempt.or_else(|_| check_segment(context, &segment, end_sequence, on_progress))
        {
            Ok(true) => {}
            Err(_) if !context.log.lock().segments.contains_key(&number) => {}
            other => return other,
        }
    }
    Ok(true)
}

fn check_votes(context: &LogContext) -> Result<()> {
    let saved_votes = SavedVotes::read(&context.options)?;
    match (saved_votes.findings.into_iter().next(), saved_votes.record) {
        (Some(finding), _) => Err(finding.into_error(ADVICE_DAMAGED)),
        (None, None) => Err(Error::corrupt(&context.options.dir, 0, "the vote files are missing")),
        (None, Some(_)) => Ok(()),
    }
}

/// Checks the frames before sequence `end_sequence`. It reopens the file by name, to notice if it was deleted
/// or replaced.
fn check_segment(
    context: &LogContext,
    segment: &Segment,
    end_sequence: u64,
    on_progress: &mut dyn FnMut(u64) -> bool,
) -> Result<bool> {
    let path = &segment.path;
    segment.file.drop_cache();
    let reopened_segment = match open_segment(&context.options, segment.number) {
        Err(error) if error.is_missing_file() => {
            return Err(Error::corrupt(path, 0, "this segment of the log is missing"));
        }
        reopened_segment => reopened_segment?,
    };
    let mut reader = FrameReader::new(path, reopened_segment.file.as_ref())?;
    let mut offset = SEGMENT_HEADER_BYTES;
    let mut sequence = segment.sequence;
    let mut reported_offset = 0;
    while sequence < end_sequence {
        let NextFrame::Frame(frame) = reader.next(offset, sequence, segment.seed)? else {
            return Err(Error::corrupt(path, offset, format!("frame {sequence} is damaged")));
        };
        (offset, sequence) = (frame.end(), frame.sequence + 1);
        if offset - reported_offset >= PROGRESS_INTERVAL_BYTES || sequence >= end_sequence {
            if !on_progress(offset - reported_offset) {
                return Ok(false);
            }
            reported_offset = offset;
        }
    }
    Ok(true)
}
