//! Replaces a damaged log by one segment that holds what is still of use.
//!
//! The state machine has the entries up to [`Options::stored`], so the new log begins after them. Its entries
//! come from the newest [run](super::scan) that continues there.
//!
//! The new segment gets its name when it is durable. Then the old ones are removed. After a crash in between,
//! the next start finds damage again, and the new segment is its newest run.

use std::ops::Range;

use crate::error::{Error, Result};
use crate::handle::load;
use crate::log::Log;
use crate::mark::Mark;
use crate::options::Options;
use crate::record::{FRAME_HEADER_BYTES, LogId, Record, Vote, encode_entry, seal_frame};
use crate::scan::Scan;
use crate::segment::{SEGMENT_HEADER_BYTES, SegmentHeader, activate, segment_name, spare_name};
use crate::writer::reserve;

/// Distance between the old and the new sequences. If a log comes back that was only out of reach, the mark
/// in the vote's copy is then beyond its end.
const SEQUENCE_GAP: u64 = 1 << 40;

/// The entries of a damaged log that follow the stored one.
pub(crate) struct Salvage<'a> {
    run: &'a Log,
    indexes: Range<u64>,
    /// The last of them, or the stored entry if there is none.
    pub(crate) last: Option<LogId>,
}

impl<'a> Salvage<'a> {
    pub(crate) fn of(scan: &'a Scan, stored: Option<LogId>) -> Salvage<'a> {
        let next = stored.map_or(0, |id| id.index + 1);
        let mut runs = scan.earlier_runs.iter().chain([&scan.log]);
        match runs.rfind(|run| run.range().contains(&next) && follows(run, stored)) {
            Some(run) => Salvage { run, indexes: next..run.range().end, last: run.last() },
            None => Salvage { run: &scan.log, indexes: next..next, last: stored },
        }
    }
}

/// Returns true if the entry after `stored` in `run` was appended to `stored`, and not to an entry that
/// `stored` has replaced.
fn follows(run: &Log, stored: Option<LogId>) -> bool {
    let Some(stored) = stored else { return true };
    if let Some(held) = run.id_at(stored.index) {
        return held == stored;
    }
    run.id_at(stored.index + 1).is_some_and(|next| next.term == stored.term)
        || run
            .committed
            .is_some_and(|id| id.index > stored.index && run.id_at(id.index) == Some(id))
}

/// Writes the new log and removes the old one. `sequence` is above those of all frames that are known.
pub(crate) fn rebuild(
    options: &Options,
    scan: &Scan,
    salvage: &Salvage<'_>,
    vote: Option<Vote>,
    sequence: u64,
) -> Result<()> {
    let disk = options.disk.as_ref();
    let dir = &options.dir;
    let header = SegmentHeader {
        identity: options.identity(),
        // The missing number keeps the old segments apart from the new one.
        number: scan.numbers.last().map_or(1, |last| last + 2),
        segment_id: rand::random(),
        sequence: sequence + SEQUENCE_GAP,
    };
    let spare = reserve(options, &dir.join(spare_name(0)), 0)?;
    let run = salvage.run;
    let mut indexes = salvage.indexes.clone();
    let committed =
        run.committed.filter(|id| indexes.contains(&id.index) && run.id_at(id.index) == Some(*id));
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    let state = [
        Some(Record::Truncate(None)),
        vote.map(Record::Vote),
        options.stored.map(Record::Purge),
        committed.map(Record::Committed),
    ];
    state.iter().flatten().for_each(|record| record.encode(&mut frame));
    let mut offset = SEGMENT_HEADER_BYTES;
    let mut sequence = header.sequence;
    loop {
        for entry in load(run.find(indexes.clone(), options.batch_bytes_max))? {
            encode_entry(&entry, &mut frame);
            indexes.start += 1;
        }
        seal_frame(&mut frame, sequence, header.seed());
        sequence += 1;
        if indexes.is_empty() {
            let last = salvage.last;
            frame.extend_from_slice(&Mark { sequence, last }.encode(header.seed()));
        }
        spare
            .file
            .write_at(&frame, offset)
            .map_err(|error| Error::io("write a new log", &spare.path, error))?;
        if indexes.is_empty() {
            break;
        }
        offset += frame.len() as u64;
        frame.truncate(FRAME_HEADER_BYTES);
    }
    activate(disk, dir, spare, header, &[])?;
    for number in &scan.numbers {
        let path = dir.join(segment_name(*number));
        let removed = disk.remove(&path);
        removed.map_err(|error| Error::io("remove a segment", &path, error))?;
    }
    Ok(())
}
