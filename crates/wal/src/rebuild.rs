//! Replaces a damaged log with a single segment that holds the entries which can be salvaged.
//!
//! The state machine has the entries up to [`Options::stored`], so the new log begins after them. The later
//! entries come from the newest [run of intact frames](super::scan) that continues from that entry.
//!
//! The new segment is synced and renamed into place before the old segments are removed. After a crash
//! between these steps, the next startup finds the damage again, and rebuilds the log from the new segment.

use std::ops::Range;

use crate::error::{Error, Result};
use crate::handle::load;
use crate::log::Log;
use crate::mark::Mark;
use crate::options::Options;
use crate::record::{FRAME_HEADER_BYTES, LogId, Record, Vote, encode_entry, seal_frame};
use crate::scan::Scan;
use crate::segment::{
    SEGMENT_HEADER_BYTES, SegmentHeader, activate_spare, segment_name, spare_name,
};
use crate::writer::reserve_segment_file;

/// The new log's frame numbers start this far above the old log's. If the old log was only unmounted and
/// later reappears, its frame numbers are below the one in the second vote file, so it is recognised as
/// outdated.
const SEQUENCE_GAP: u64 = 1 << 40;

/// The intact entries of a damaged log that follow the state machine's last durable entry.
pub(crate) struct SalvagedEntries<'a> {
    /// The stretch of intact frames that contains the entries.
    run: &'a Log,
    indexes: Range<u64>,
    /// The last salvaged entry, or the state machine's last entry if none was salvaged.
    pub(crate) last: Option<LogId>,
}

impl<'a> SalvagedEntries<'a> {
    pub(crate) fn of(scan: &'a Scan, last_stored: Option<LogId>) -> SalvagedEntries<'a> {
        let next_index = last_stored.map_or(0, |id| id.index + 1);
        let mut runs = scan.earlier_runs.iter().chain([&scan.log]);
        match runs
            .rfind(|run| run.range().contains(&next_index) && continues_from(run, last_stored))
        {
            Some(run) => {
                SalvagedEntries { run, indexes: next_index..run.range().end, last: run.last() }
            }
            None => SalvagedEntries {
                run: &scan.log,
                indexes: next_index..next_index,
                last: last_stored,
            },
        }
    }
}

/// Returns true if `run` provably continues from the entry `last_stored`, rather than from a conflicting
/// entry at the same index.
fn continues_from(run: &Log, last_stored: Option<LogId>) -> bool {
    let Some(last_stored) = last_stored else { return true };
    if let Some(id_in_run) = run.id_at(last_stored.index) {
        return id_in_run == last_stored;
    }
    // The run starts right after `last_stored`. It is trusted if the same leader wrote its first entry, or if
    // it contains a committed entry.
    run.id_at(last_stored.index + 1).is_some_and(|next| next.term == last_stored.term)
        || run
            .committed
            .is_some_and(|id| id.index > last_stored.index && run.id_at(id.index) == Some(id))
}

/// Writes the new log and removes the old one. `sequence` must exceed every known frame number.
pub(crate) fn rebuild(
    options: &Options,
    scan: &Scan,
    salvaged_entries: &SalvagedEntries<'_>,
    vote: Option<Vote>,
    sequence: u64,
) -> Result<()> {
    let disk = options.disk.as_ref();
    let dir = &options.dir;
    let header = SegmentHeader {
        identity: options.identity(),
        // Skip a segment number. If a crash leaves the old segments in place, recovery then does not mistake
        // the new segment for their continuation.
        number: scan.segment_numbers.last().map_or(1, |last| last + 2),
        segment_id: rand::random(),
        sequence: sequence + SEQUENCE_GAP,
    };
    let spare = reserve_segment_file(options, &dir.join(spare_name(0)), 0)?;
    let run = salvaged_entries.run;
    let mut indexes = salvaged_entries.indexes.clone();
    let committed =
        run.committed.filter(|id| indexes.contains(&id.index) && run.id_at(id.index) == Some(*id));
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    let state_records = [
        Some(Record::Truncate(None)),
        vote.map(Record::Vote),
        options.stored.map(Record::Purge),
        committed.map(Record::Committed),
    ];
    state_records.iter().flatten().for_each(|record| record.encode(&mut frame));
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
            let last = salvaged_entries.last;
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
    activate_spare(disk, dir, spare, header, &[])?;
    for number in &scan.segment_numbers {
        let path = dir.join(segment_name(*number));
        let remove_result = disk.remove(&path);
        remove_result.map_err(|error| Error::io("remove a segment", &path, error))?;
    }
    Ok(())
}
