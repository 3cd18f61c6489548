//! Recovers a log at startup: cuts a torn tail, replaces a damaged log, and records which entries may be
//! lost.
//!
//! [`scan`](super::scan) reads the segments. If entries may have been lost, that is recorded as a [`Doubt`]
//! in the vote files before any segment is changed. Then a torn tail is cut off, or a damaged log is
//! [rebuilt](super::rebuild). If synced entries are lost and no other member has them, recovery fails
//! instead.
//!
//! A frame that can be read may still be missing on the disk. After a failed sync, Linux counts the
//! written pages as clean: readers get them from the page cache, and no later sync writes them.
//! Only the newest frame can be in that state, because nothing is written after a failed sync. So
//! each start repeats the newest frame at another offset and syncs it, before anything depends on
//! it:
//!
//! ```text
//!  … frame 7 │ frame 8                 its sync failed; the process ended
//!  … frame 7 │ frame 8 │ repeat 9(8)   the next start
//!  … frame 7 │ 0000000 │ repeat 9(8) │ frame 10     after a power cut: nothing is missing
//! ```
//! If the newest frame is itself a repeat, it is written again at the same offset. So a member that
//! is restarted many times does not fill its log.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::{ADVICE_LOST, Error, Finding, Result};
use crate::frames::Frame;
use crate::log::Log;
use crate::mark::{MARK_BYTES, Mark};
use crate::options::Options;
use crate::rebuild::{SalvagedEntries, rebuild};
use crate::record::{FRAME_HEADER_BYTES, LogId, Vote, seal_frame};
use crate::scan::Scan;
use crate::segment::{Segment, is_spare, segment_name};
use crate::votes::{Doubt, SavedVotes, VoteFiles, VoteRecord};

/// A log after recovery, and the position where writing continues.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) log: Log,
    /// Segments in order, each with the highest index ever written to it. Writing continues in the
    /// last one. Empty for a new log.
    pub(crate) segments: Vec<(Arc<Segment>, Option<u64>)>,
    /// Offset of the next frame in the last segment.
    pub(crate) offset: u64,
    /// The sequence number of the next frame.
    pub(crate) sequence: u64,
    pub(crate) votes: VoteFiles,
    /// True if the vote in `log` is newer than any in the segments, so the writer must append it.
    pub(crate) must_append_vote: bool,
}

/// Reads the vote files and the segments. A repair discards entries, so any damage is confirmed by a second
/// read that bypasses the page cache.
fn read_files(options: &Options) -> Result<(SavedVotes, Scan)> {
    let mut saved_votes = SavedVotes::read(options)?;
    let mut scan = Scan::read(options, saved_votes.record, &mut |_, _, _| {})?;
    if !list_findings(&scan, &saved_votes).is_empty() {
        for number in &scan.segment_numbers {
            let path = options.dir.join(segment_name(*number));
            let file = options.disk.open(&path);
            file.map_err(|error| Error::io("open", &path, error))?.drop_cache();
        }
        saved_votes = SavedVotes::read(options)?;
        scan = Scan::read(options, saved_votes.record, &mut |_, _, _| {})?;
    }
    Ok((saved_votes, scan))
}

/// Reads and repairs the log, makes it durable, and removes leftover spare files. Also returns the damage
/// that it found.
pub(crate) fn recover(options: &Options) -> Result<(Recovered, Vec<Finding>)> {
    let (mut saved_votes, mut scan) = read_files(options)?;
    // An older release may have run without updating the vote files, so the memberships in them cannot be
    // trusted.
    if scan.are_vote_files_stale {
        saved_votes.memberships.clear();
    }
    check_vote(options, &saved_votes, &mut scan);
    if options.is_only_copy {
        reclassify_last_frame_as_torn(&saved_votes, &mut scan);
    }
    let salvaged_entries =
        (!scan.damage.is_empty()).then(|| SalvagedEntries::of(&scan, options.stored));
    let last_entry = match &salvaged_entries {
        Some(salvaged_entries) => salvaged_entries.last,
        None => scan.log.last().max(options.stored),
    };
    let vote = newest_vote(&saved_votes, &scan, last_entry);
    let loss = assess_loss(&saved_votes, &scan, vote);
    if let Some(finding) = scan.damage.first()
        && options.is_only_copy
        && loss.is_some_and(|loss| loss.synced > last_entry)
    {
        return Err(lost_entries_error(&saved_votes, &scan, finding.clone(), last_entry));
    }
    let saved_doubt = saved_votes.record.and_then(|record| record.doubt);
    let doubts = loss.into_iter().chain(saved_doubt);
    let doubt = doubts.reduce(merge_doubts).and_then(|doubt| doubt.unless_cleared_by(last_entry));
    let findings = list_findings(&scan, &saved_votes);

    // This is the first change on disk, so a log that was rejected above stays untouched.
    remove_spares(options)?;
    let mut vote_files = VoteFiles::new(options, &saved_votes);
    let vote_file_sequence = saved_votes.record.map_or(0, |record| record.mark.sequence);
    let sequence = scan.sequence.max(vote_file_sequence);
    // Record which entries may be lost before the repair, which erases the evidence of the loss.
    if doubt.is_some() && doubt != saved_doubt {
        let mark = Mark { sequence: scan.sequence, last: last_entry };
        vote_files.save(VoteRecord { vote, doubt, mark, is_clean_shutdown: false })?;
    }
    if let Some(salvaged_entries) = salvaged_entries {
        rebuild(options, &scan, &salvaged_entries, vote, sequence)?;
        scan = Scan::read(options, None, &mut |_, _, _| {})?;
    }
    make_durable(options, &mut scan)?;
    let must_append_vote = scan.log.vote != vote;
    (scan.log.vote, scan.log.doubt) = (vote, doubt);
    let recovered = Recovered {
        log: scan.log,
        segments: scan.segments,
        offset: scan.offset,
        sequence: scan.sequence,
        votes: vote_files,
        must_append_vote,
    };
    Ok((recovered, findings))
}

/// Builds the error for a log that has lost entries which no other member can supply. `last` is the last
/// surviving entry.
fn lost_entries_error(
    saved_votes: &SavedVotes,
    scan: &Scan,
    finding: Finding,
    last: Option<LogId>,
) -> Error {
    let was_running = saved_votes.record.is_some_and(|record| !record.is_clean_shutdown);
    let ends_cleanly = scan.may_have_lost_tail && scan.adjacent_end_mark().is_some();
    if was_running && ends_cleanly && scan.damage.len() == 1 {
        let last_index = last.map_or(0, |id| id.index);
        return Error::EndsEarly { finding, last_index };
    }
    finding.into_error(ADVICE_LOST)
}

fn list_findings(scan: &Scan, saved_votes: &SavedVotes) -> Vec<Finding> {
    let damage = scan
        .damage
        .iter()
        .chain(&saved_votes.findings)
        .map(|finding| Finding { is_damage: true, ..finding.clone() });
    damage.chain(scan.torn.iter().cloned()).collect()
}

/// Records damage if the log's vote has an older term than the state machine's last entry. A vote is synced
/// before any entry of its term, so the log must have lost its end. The check is skipped if vote files exist:
/// they would reveal such a loss, so the newer store must have come from another member.
fn check_vote(options: &Options, saved_votes: &SavedVotes, scan: &mut Scan) {
    if let Some((vote, stored)) = scan.log.vote.zip(options.stored)
        && vote.term < stored.term
        && saved_votes.record.is_none()
    {
        let what = format!(
            "the log is older than the store, which has entries of term {}: the log has only votes \
             up to term {}",
            stored.term, vote.term
        );
        scan.damage.push(Finding::new(&options.dir, 0, what));
        scan.may_have_lost_tail = true;
    }
}

/// Reclassifies a damaged last frame as torn, even though it was reported as synced. Disks that acknowledge
/// syncs too early leave such frames, and a single member has no peer to repair it from.
fn reclassify_last_frame_as_torn(saved_votes: &SavedVotes, scan: &mut Scan) {
    let lacks_one_frame =
        saved_votes.record.is_some_and(|it| it.mark.sequence == scan.sequence + 1);
    let is_in_last_segment = scan.segments.last().is_some_and(|(segment, _)| {
        matches!(&scan.damage[..], [only] if only.file == segment.path && only.offset == scan.offset)
    });
    if lacks_one_frame
        && is_in_last_segment
        && scan.end_marks.is_empty()
        && saved_votes.has_sync_mark
    {
        scan.torn = scan.damage.pop();
    }
}

/// Returns the newest vote in the segments and vote files. If a vote may have been lost and the entry `last`
/// has a later term, returns a [vote for nobody](Vote::spent) in that term, so that the member cannot vote in
/// it twice.
fn newest_vote(saved_votes: &SavedVotes, scan: &Scan, last: Option<LogId>) -> Option<Vote> {
    let run_votes = scan.earlier_runs.iter().chain([&scan.log]).map(|run| run.vote);
    let vote = Vote::newest(run_votes.chain([saved_votes.record.and_then(|record| record.vote)]));
    let may_lack_vote = !scan.damage.is_empty() || last != scan.log.last();
    last.filter(|id| may_lack_vote && id.term > vote.map_or(0, |vote| vote.term))
        .map(|id| Vote::spent(id.term))
        .or(vote)
}

/// Estimates which entries the damage or torn write may have destroyed. Returns `None` if none can be
/// missing.
fn assess_loss(saved_votes: &SavedVotes, scan: &Scan, vote: Option<Vote>) -> Option<Doubt> {
    let is_damaged = !scan.damage.is_empty();
    if !is_damaged && !scan.may_have_lost_tail {
        return None;
    }
    let vote_record = if scan.are_vote_files_stale { None } else { saved_votes.record };
    let synced_sequence = vote_record.map_or(0, |vote_record| vote_record.mark.sequence);
    // Determine the last entry that the log ever had. The outer `None` means that it is unknown.
    let exact_last_entry = if !scan.may_have_lost_tail {
        scan.adjacent_end_mark()
            .map(|mark| mark.last)
            .or_else(|| (!scan.log.range().is_empty()).then(|| scan.log.last()))
    } else {
        let marks = scan.end_marks.iter().map(|(_, mark)| *mark);
        let later_marks = marks.filter(|mark| mark.sequence > scan.sequence);
        let shutdown_mark = vote_record
            .filter(|vote_record| vote_record.is_clean_shutdown)
            .map(|vote_record| vote_record.mark);
        let newest_mark = later_marks.chain(shutdown_mark).max_by_key(|mark| mark.sequence);
        // With intact vote files and no damage, the incomplete frame was the last one written. The extent
        // after its header records the frame's last entry.
        let is_torn = !is_damaged && vote_record.is_some() && saved_votes.findings.is_empty();
        let extent = if is_torn { scan.torn_frame_last_entry } else { None };
        newest_mark
            .filter(|mark| mark.sequence >= synced_sequence)
            .map(|mark| mark.last)
            .or(extent.map(Some))
    };
    let has_vote = vote_record.is_some() || (!scan.may_have_lost_tail && scan.log.vote.is_some());
    // If the last entry is unknown, any entry up to the vote's term may be lost. If the vote is lost too, the
    // entries may be of any term.
    let bound = match exact_last_entry {
        _ if !has_vote => Doubt::ANY_TERM,
        Some(last) => last?,
        None => Doubt::any_entry_of(vote.map_or(0, |vote| vote.term)),
    };
    // Determine how far the log had been synced. A torn write may never have been acknowledged.
    let last_synced = match (vote_record, exact_last_entry) {
        _ if !is_damaged => None,
        (_, Some(last)) if !scan.may_have_lost_tail => last,
        (Some(vote_record), _) if saved_votes.has_sync_mark || vote_record.is_clean_shutdown => {
            vote_record.mark.last.max(scan.log.last())
        }
        _ => Some(bound),
    };
    Some(Doubt { bound, synced: last_synced })
}

fn merge_doubts(one: Doubt, other: Doubt) -> Doubt {
    Doubt { bound: one.bound.max(other.bound), synced: one.synced.max(other.synced) }
}

fn remove_spares(options: &Options) -> Result<()> {
    let disk = &options.disk;
    let dir = &options.dir;
    let names = disk.list(dir).map_err(|error| Error::io("list the directory", dir, error))?;
    for name in names.iter().filter(|name| is_spare(name)) {
        let path = dir.join(name);
        disk.remove(&path).map_err(|error| Error::io("remove a spare segment", &path, error))?;
    }
    Ok(())
}

/// Writes the newest frame again in case it never reached the disk, appends an end mark, and syncs all
/// segments and the directory.
fn make_durable(options: &Options, scan: &mut Scan) -> Result<()> {
    let Some((segment, _)) = scan.segments.last().cloned() else {
        return Ok(());
    };
    // Erase the end marks that torn frames left further on in the file. A later recovery could mistake one
    // for the end of the log.
    for (offset, _) in scan.end_marks.iter().filter(|(at, _)| *at != scan.offset) {
        write_to_segment(&segment, &[0; MARK_BYTES], *offset)?;
    }
    let (mut bytes, offset) = match scan.newest_frame.take() {
        Some(newest) => build_repeat_frame(scan, &segment, &newest)?,
        None => (Vec::new(), scan.offset),
    };
    let end_mark = Mark { sequence: scan.sequence, last: scan.log.last() };
    bytes.extend_from_slice(&end_mark.encode(segment.seed));
    write_to_segment(&segment, &bytes, offset)?;
    // Older segments have unsynced data only if the member ran with `--unsafe-no-fsync`.
    for (segment, _) in &scan.segments {
        segment.file.sync_data().map_err(|error| Error::io("sync", &segment.path, error))?;
    }
    options
        .disk
        .sync_dir(&options.dir)
        .map_err(|error| Error::io("sync the directory", &options.dir, error))
}

/// Returns the bytes of a copy of the frame `newest`, and the offset at which to write them, directly after
/// the original. If the segment has no room, or `newest` is itself such a copy, returns the original's bytes
/// and offset, so that it is rewritten in place.
fn build_repeat_frame(
    scan: &mut Scan,
    segment: &Segment,
    newest: &Frame,
) -> Result<(Vec<u8>, u64)> {
    let offset = scan.offset;
    let sequence = scan.sequence;
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    newest.encode_repeat(&scan.log, &mut bytes);
    let size = segment.file.size().map_err(|error| Error::io("measure", &segment.path, error))?;
    if newest.is_copy_of(newest.sequence - 1) || offset + (bytes.len() + MARK_BYTES) as u64 > size {
        return Ok(([&newest.header[..], &newest.payload].concat(), newest.offset));
    }
    seal_frame(&mut bytes, sequence, segment.seed);
    let mut header = Bytes::copy_from_slice(&bytes);
    let payload = header.split_off(FRAME_HEADER_BYTES);
    let frame = Frame { offset, sequence, header, payload, preceding_entry: None };
    scan.apply_frame(frame, segment, &mut |_, _, _| {})?;
    Ok((bytes, offset))
}

fn write_to_segment(segment: &Segment, bytes: &[u8], offset: u64) -> Result<()> {
    segment
        .file
        .write_at(bytes, offset)
        .map_err(|error| Error::io("rewrite the end of the log", &segment.path, error))
}
