//! Finds the revision that was current at a time.
//!
//! The member that took a write has given it its time, and its clock may have been wrong. Two facts check
//! that time: a revision is not older than the one before it, and not newer than its upload by the clock of
//! the destination. If the answer depends on a time that fails a check, there is no answer.

use std::sync::Arc;

use crate::chunk::Entry;
use crate::dates::time;
use crate::error::{Error, Result};
use crate::restore::planner::{Link, Planner};
use crate::segment::{Kind, Segment};
use crate::stored::{CLOCKS_DIFFER, StoredSegment};

/// Reads the times in a segment: revisions, with seconds since 1970.
pub(crate) type ReadTimes<'a> = dyn FnMut(&Arc<StoredSegment>) -> Result<Vec<(i64, i64)>> + 'a;

/// Returns the time in an entry.
pub(crate) fn time_in(entry: &Entry) -> Option<(i64, i64)> {
    match *entry {
        Entry::Time { revision, seconds } => Some((revision, seconds)),
        _ => None,
    }
}

/// A segment with new revisions.
struct Step<'a> {
    stored: &'a Arc<StoredSegment>,
    /// The time of its upload, by the clocks of the members.
    uploaded: i64,
    /// The time of its last revision. If that is doubtful, the latest time that it can have.
    seconds: i64,
    is_doubtful: bool,
}

/// Returns the deltas with revisions, and the full backups whose last revision is in no delta.
fn steps(planner: &Planner) -> Vec<Step<'_>> {
    let mut segments: Vec<_> = planner
        .lineage
        .deltas
        .iter()
        .filter(|delta| planner.is_usable(delta) && delta.segment.revision > delta.segment.since)
        .collect();
    for full in planner.chains(Link::Exact).map(|chain| chain.full) {
        let revision = full.segment.revision;
        let at = segments.partition_point(|other| other.segment.revision < revision);
        let next = segments.get(at);
        if !next.is_some_and(|next| has_revision(&next.segment, revision)) {
            segments.insert(at, full);
        }
    }
    // If every segment claims to be newer than its upload, the clock of the destination is behind.
    let delays = planner.segments().map(|stored| stored.written - stored.segment.seconds);
    let skew = delays.max().unwrap_or(0).min(0);
    let mut steps = Vec::new();
    let mut trusted = i64::MIN;
    for stored in segments {
        let claimed = stored.segment.seconds;
        let uploaded = stored.written - skew;
        let is_doubtful = claimed > uploaded + CLOCKS_DIFFER || claimed + CLOCKS_DIFFER < trusted;
        if !is_doubtful {
            trusted = trusted.max(claimed);
        }
        let seconds = if is_doubtful { uploaded } else { claimed };
        steps.push(Step { stored, uploaded, seconds, is_doubtful });
    }
    // A backup that was copied has the time of the copy as that of each upload.
    let mut next = i64::MAX;
    for step in steps.iter_mut().rev() {
        if step.is_doubtful {
            step.seconds = step.seconds.min(next);
        } else {
            next = step.seconds;
        }
    }
    steps
}

fn has_revision(segment: &Segment, revision: i64) -> bool {
    segment.revision == revision || segment.kind == Kind::Delta && segment.since < revision
}

/// Returns the last revision that was written up to a time, and a warning if the answer may be wrong.
///
/// Fails with [`Error::Unreachable`] if the time is before the backup or in a gap, or if clocks disagree, and
/// with the errors of `read`.
pub(crate) fn revision_at(
    planner: &Planner,
    seconds: i64,
    read: &mut ReadTimes<'_>,
) -> Result<(i64, Option<String>)> {
    let steps = steps(planner);
    let past = steps.iter().take_while(|step| step.seconds <= seconds);
    let (earlier, later) = steps.split_at(past.count());
    let before = earlier.last();
    let last = before.map_or(0, |before| before.stored.segment.revision);
    let warning = before.and_then(|before| late_upload(before, (last, before.seconds), seconds));
    // The last moment before a gap is known, even if nothing after it is.
    let is_end = before.is_some_and(|before| before.seconds == seconds);
    let Some(step) = later.first() else {
        // The next revision may be in a delta that cannot be read.
        let newest = planner.newest().map(|newest| newest.segment.revision);
        return if is_end || newest == Some(last) {
            Ok((last, warning))
        } else {
            Ok((planner.plan(None)?.revision, warning))
        };
    };
    let is_contradicted = later.get(1).is_some_and(|next| next.is_doubtful)
        && step.uploaded > step.seconds + CLOCKS_DIFFER;
    let segment = step.stored.segment;
    if step.is_doubtful || is_contradicted {
        return Err(disagreement(step, before, seconds));
    }
    let mut since = segment.revision;
    if segment.kind == Kind::Delta {
        since = segment.since;
        let times = read(step.stored)?;
        if !are_plausible(&times, step, before) {
            return Err(disagreement(step, before, seconds));
        }
        let is_past = |full: &Arc<StoredSegment>| {
            full.segment.revision >= since && full.segment.seconds <= seconds
        };
        let has_begun = before.is_some() && last >= since
            || times.first().is_some_and(|(_, first)| *first <= seconds)
            || planner.lineage.fulls.iter().any(is_past);
        if has_begun {
            let revision = last_until(&times, seconds, segment.revision);
            let noted = times.iter().rfind(|(noted, _)| *noted <= revision);
            let late = noted.and_then(|noted| late_upload(step, *noted, seconds));
            return Ok((revision, late.or(warning)));
        }
    }
    if is_end || before.is_some() && segment.revision == last + 1 {
        return Ok((last, warning));
    }
    if let Some(revision) = revision_in_full(planner, seconds, since, read)? {
        let warning = "the requested time was looked up in a full backup, whose timestamps are accurate \
            only to ten seconds";
        return Ok((revision, Some(warning.to_owned())));
    }
    let wanted = time(seconds);
    let first = time(step.seconds);
    Err(Error::Unreachable(match before {
        None => format!(
            "the backup begins after {wanted}: the earliest time that can be restored is {first}"
        ),
        Some(_) => format!("the changes around {wanted} are missing in the backup"),
    }))
}

/// Looks for a time that is before the revision after `since`, and that no delta has. A full backup has
/// coarser times of the revisions that are not compacted.
fn revision_in_full(
    planner: &Planner,
    seconds: i64,
    since: i64,
    read: &mut ReadTimes<'_>,
) -> Result<Option<i64>> {
    let full = planner
        .chains(Link::Exact)
        .map(|chain| chain.full)
        .find(|full| full.segment.revision >= since);
    let times = full.map(read).transpose()?.unwrap_or_default();
    let has_begun = times.first().is_some_and(|(_, first)| *first <= seconds);
    Ok(has_begun.then(|| last_until(&times, seconds, since).min(since)))
}

/// Returns the revision before the first one that is later than `seconds`, or `last` if there is none.
fn last_until(times: &[(i64, i64)], seconds: i64, last: i64) -> i64 {
    times.iter().find(|(_, written)| *written > seconds).map_or(last, |(revision, _)| revision - 1)
}

/// Returns true if the times in a delta ascend from the step before it to its upload.
fn are_plausible(times: &[(i64, i64)], step: &Step<'_>, before: Option<&Step<'_>>) -> bool {
    let first = before.filter(|before| !before.is_doubtful).map(|before| before.seconds);
    let all: Vec<i64> = first
        .into_iter()
        .chain(times.iter().map(|(_, seconds)| *seconds))
        .chain([step.uploaded])
        .collect();
    all.windows(2).all(|pair| pair[0] <= pair[1] + CLOCKS_DIFFER)
}

/// Warns if a revision in a delta was uploaded after the wanted time, and long after its own. An outage does
/// that, and so does a clock that is behind.
fn late_upload(step: &Step<'_>, (revision, claimed): (i64, i64), seconds: i64) -> Option<String> {
    let is_late = step.uploaded > seconds && step.uploaded > claimed + CLOCKS_DIFFER;
    (step.stored.segment.kind == Kind::Delta && is_late).then(|| {
        format!(
            "revision {revision} reached the destination only at {}. If a member's clock was behind, \
             that revision was written after the requested time",
            time(step.stored.written)
        )
    })
}

fn disagreement(step: &Step<'_>, before: Option<&Step<'_>>, seconds: i64) -> Error {
    let segment = step.stored.segment;
    let first = before.map_or(segment.since, |before| before.stored.segment.revision);
    Error::Unreachable(format!(
        "the state at {} is uncertain, because clocks disagree about the revisions {} to {}: the last \
         one has the time {}, but reached the backup destination at {}. Choose a revision from {first} \
         on with --revision",
        time(seconds),
        first + 1,
        segment.revision,
        time(segment.seconds),
        time(step.stored.written)
    ))
}
