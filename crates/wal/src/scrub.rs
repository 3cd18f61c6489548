//! Reads the files of an open log back from the disk, and checks them.

use crate::context::LogContext;
use crate::error::{ADVICE_DAMAGED, Error, Result};
use crate::frames::{FrameReader, Next};
use crate::scan::open_segment;
use crate::segment::{SEGMENT_HEADER_BYTES, Segment};
use crate::votes::SavedVotes;

/// Number of bytes between two calls of the caller's function.
const PIECE_BYTES: u64 = 1 << 20;

/// See [`Wal::scrub`](super::Wal::scrub).
pub(crate) fn scrub(
    context: &LogContext,
    on_progress: &mut dyn FnMut(u64) -> bool,
) -> Result<bool> {
    // A read during a write may see a part of it, so damage must show twice.
    check_votes(context).or_else(|_| check_votes(context))?;
    let (numbers, durable) = {
        let log = context.log.lock();
        (Vec::from_iter(log.segments.keys().copied()), log.sequence)
    };
    for number in numbers {
        // A segment that is held is not recycled. One that is gone has been purged.
        let (segment, next) = {
            let log = context.log.lock();
            let next = log.segments.get(&(number + 1)).map(|next| next.sequence);
            (log.segments.get(&number).cloned(), next)
        };
        let Some(segment) = segment else { continue };
        let end = next.unwrap_or(durable);
        let checked = check_segment(context, &segment, end, on_progress);
        match checked.or_else(|_| check_segment(context, &segment, end, on_progress)) {
            Ok(true) => {}
            Err(_) if !context.log.lock().segments.contains_key(&number) => {}
            other => return other,
        }
    }
    Ok(true)
}

fn check_votes(context: &LogContext) -> Result<()> {
    let saved = SavedVotes::read(&context.options)?;
    match (saved.findings.into_iter().next(), saved.record) {
        (Some(finding), _) => Err(finding.into_error(ADVICE_DAMAGED)),
        (None, None) => Err(Error::corrupt(&context.options.dir, 0, "the vote files are missing")),
        (None, Some(_)) => Ok(()),
    }
}

/// Checks the frames before the sequence `end`. Opens the file by its name, as a start would.
fn check_segment(
    context: &LogContext,
    segment: &Segment,
    end: u64,
    on_progress: &mut dyn FnMut(u64) -> bool,
) -> Result<bool> {
    let path = &segment.path;
    segment.file.drop_cache();
    let named = match open_segment(&context.options, segment.number) {
        Err(error) if error.is_missing_file() => {
            return Err(Error::corrupt(path, 0, "this segment of the log is missing"));
        }
        named => named?,
    };
    let mut window = FrameReader::new(path, named.file.as_ref())?;
    let mut offset = SEGMENT_HEADER_BYTES;
    let mut sequence = segment.sequence;
    let mut reported = 0;
    while sequence < end {
        let Next::Frame(frame) = window.next(offset, sequence, segment.seed)? else {
            return Err(Error::corrupt(path, offset, format!("frame {sequence} is damaged")));
        };
        (offset, sequence) = (frame.end(), frame.sequence + 1);
        if offset - reported >= PIECE_BYTES || sequence >= end {
            if !on_progress(offset - reported) {
                return Ok(false);
            }
            reported = offset;
        }
    }
    Ok(true)
}
