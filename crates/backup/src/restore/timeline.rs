//! Finds the revision that was current at a time.
//!
//! A revision's timestamp comes from the member that accepted the write, whose clock may have been wrong. A
//! revision cannot be older than its predecessor, newer than its upload by the destination's clock, or in the
//! future. If the result depends on a timestamp that breaks one of these rules, the lookup fails.
//!
//! A local folder shares the member's clock, so a wrong timestamp agrees with its own upload time. It shows
//! only while it lies in the future, or when a later segment was uploaded before it.

use std::sync::Arc;

use crate::chunk::Entry;
use crate::dates::time;
use crate::error::{Error, Result};
use crate::restore::planner::{LinkRequirement, Planner};
use crate::segment::{Kind, Segment};
use crate::stored::{CLOCK_SKEW_MAX, StoredSegment};

/// A function that reads a segment's timestamps, as pairs of revision and Unix time.
pub(crate) type ReadTimes<'a> = dyn FnMut(&Arc<StoredSegment>) -> Result<Vec<(i64, i64)>> + 'a;

/// Returns the revision and timestamp of an `Entry::Time`, or `None` for other entries.
pub(crate) fn timestamp_of(entry: &Entry) -> Option<(i64, i64)> {
    match *entry {
        Entry::Time { revision, seconds } => Some((revision, seconds)),
        _ => None,
    }
}

/// The result of a lookup.
pub(crate) struct Moment {
    pub(crate) revision: i64,
    /// When the revision was written, in seconds since 1970.
    pub(crate) written_at: i64,
    /// Set if the revision may be the wrong one.
    pub(crate) warning: Option<String>,
}

/// One step of the timeline: a segment that adds revisions.
struct TimedSegment<'a> {
    stored: &'a Arc<StoredSegment>,
    /// When the segment was uploaded, in seconds since 1970, corrected if the destination's clock is behind
    /// the members' clocks.
    uploaded_at: i64,
    /// The time of its last revision or, if that timestamp is suspect, the latest possible time.
    seconds: i64,
    has_suspect_time: bool,
}

/// Returns the segments in which a time can be looked up, in revision order: every delta that adds revisions,
/// and every full backup whose last revision no delta contains. Also returns how many of them end by
/// `target_seconds`.
fn build_timeline(
    planner: &Planner,
    target_seconds: i64,
    now: i64,
) -> (Vec<TimedSegment<'_>>, usize) {
    let mut segments: Vec<_> = planner
        .lineage
        .deltas
        .iter()
        .filter(|delta| planner.is_usable(delta) && delta.segment.revision > delta.segment.since)
        .collect();
    for full in planner.chains(LinkRequirement::Exact).map(|chain| chain.full) {
        let revision = full.segment.revision;
        let position = segments.partition_point(|other| other.segment.revision < revision);
        let next = segments.get(position);
        if !next.is_some_and(|next| has_revision(&next.segment, revision)) {
            segments.insert(position, full);
        }
    }
    // If every segment's timestamp is later than its upload time, the destination's clock is behind.
    let upload_delays = planner.segments().map(|stored| stored.written - stored.segment.seconds);
    let clock_skew_seconds = upload_delays.max().unwrap_or(0).min(0);
    // Nothing was uploaded after this second, unless the target shows that this machine's clock is behind.
    let is_clock_behind = target_seconds > now + CLOCK_SKEW_MAX;
    let latest_upload = if is_clock_behind { i64::MAX } else { now.max(target_seconds) + 1 };
    let mut timeline = Vec::new();
    let mut latest_trusted_time = i64::MIN;
    for stored in segments {
        let claimed_time = stored.segment.seconds;
        let uploaded_at = (stored.written - clock_skew_seconds).min(latest_upload);
        let has_suspect_time = claimed_time > uploaded_at + CLOCK_SKEW_MAX
            || claimed_time + CLOCK_SKEW_MAX < latest_trusted_time;
        if !has_suspect_time {
            latest_trusted_time = latest_trusted_time.max(claimed_time);
        }
        let seconds = if has_suspect_time { uploaded_at } else { claimed_time };
        timeline.push(TimedSegment { stored, uploaded_at, seconds, has_suspect_time });
    }
    // A suspect timestamp was replaced by the upload time above. That can be far too late, because copying a
    // backup resets upload times, so cap it at the next segment's trusted timestamp.
    let mut next_trusted_time = i64::MAX;
    for step in timeline.iter_mut().rev() {
        if step.has_suspect_time {
            step.seconds = step.seconds.min(next_trusted_time);
        } else {
            next_trusted_time = step.seconds;
        }
    }
    let past_count = timeline.iter().take_while(|step| step.seconds <= target_seconds).count();
    (timeline, past_count)
}

/// Returns a run that must be unfolded because [`moment_at`] looks into it, or `None` if none is left.
pub(crate) fn run_near(
    planner: &Planner,
    target_seconds: i64,
    now: i64,
) -> Option<Arc<StoredSegment>> {
    let (timeline, past_count) = build_timeline(planner, target_seconds, now);
    let steps = timeline.iter().take(past_count + 2).skip(past_count.saturating_sub(1));
    steps.map(|step| step.stored).find(|stored| stored.is_run()).cloned()
}

fn has_revision(segment: &Segment, revision: i64) -> bool {
    segment.revision == revision || segment.kind == Kind::Delta && segment.since < revision
}

/// Returns the last revision written at or before the Unix time `target_seconds`.
///
/// Fails with [`Error::Unrestorable`] if that time precedes the backup or falls into a gap, or if the clocks
/// disagree. Errors from `read_times` are passed on.
pub(crate) fn moment_at(
    planner: &Planner,
    target_seconds: i64,
    now: i64,
    read_times: &mut ReadTimes<'_>,
) -> Result<Moment> {
    let (timeline, past_count) = build_timeline(planner, target_seconds, now);
    let (earlier, later) = timeline.split_at(past_count);
    let previous = earlier.last();
    let previous_revision = previous.map_or(0, |previous| previous.stored.segment.revision);
    let previous_end = Moment {
        revision: previous_revision,
        written_at: previous.map_or(0, |previous| previous.seconds),
        warning: previous.and_then(|it| {
            late_upload_warning(it, (previous_revision, it.seconds), target_seconds)
        }),
    };
    // If the requested time is exactly when the previous segment ends, the result is that segment's last
    // revision, even if a gap follows.
    let is_at_previous_end = previous.is_some_and(|previous| previous.seconds == target_seconds);
    let Some(step) = later.first() else {
        // No readable segment ends after the requested time. If newer, unreadable segments exist, ask the
        // planner, which fails unless the newest state can be restored.
        let newest_revision = planner.newest().map(|newest| newest.segment.revision);
        return if is_at_previous_end || newest_revision == Some(previous_revision) {
            Ok(previous_end)
        } else {
            Ok(Moment { revision: planner.plan(None)?.revision, ..previous_end })
        };
    };
    let segment = step.stored.segment;
    let disagreement =
        |witness| clock_disagreement_error(step, witness, previous, target_seconds, now);
    if let Some(witness) = find_contradiction(step, &later[1..], previous) {
        return Err(disagreement(witness));
    }
    let mut start_revision = segment.revision;
    if segment.kind == Kind::Delta {
        start_revision = segment.since;
        let times = read_times(step.stored)?;
        if !are_timestamps_plausible(&times, step, previous) {
            return Err(disagreement(step));
        }
        let has_ended_by_target = |full: &&Arc<StoredSegment>| {
            full.segment.revision >= start_revision && full.segment.seconds <= target_seconds
        };
        let earlier_full = planner.lineage.full_backups.iter().find(has_ended_by_target);
        // Use the delta's timestamps only if the requested time does not fall into a gap before the delta.
        let covers_time = previous.is_some() && previous_revision >= start_revision
            || times.first().is_some_and(|(_, first)| *first <= target_seconds)
            || earlier_full.is_some();
        if covers_time {
            let revision = last_revision_until(&times, target_seconds, segment.revision);
            let timestamp = times.iter().rfind(|(timed_revision, _)| *timed_revision <= revision);
            let late_warning = timestamp
                .and_then(|timestamp| late_upload_warning(step, *timestamp, target_seconds));
            let written_at = (timestamp.map(|(_, seconds)| *seconds))
                .or(earlier_full.map(|full| full.segment.seconds))
                .unwrap_or(previous_end.written_at);
            let warning = late_warning.or(previous_end.warning);
            return Ok(Moment { revision, written_at, warning });
        }
    }
    if is_at_previous_end || previous.is_some() && segment.revision == previous_revision + 1 {
        return Ok(previous_end);
    }
    moment_from_full_backup(planner, target_seconds, start_revision, read_times)?
        .ok_or_else(|| uncovered_time_error(step, previous, target_seconds))
}

/// Returns the segment whose upload time casts doubt on the timestamp of `step`, which may be `step` itself.
fn find_contradiction<'a>(
    step: &'a TimedSegment<'a>,
    later: &'a [TimedSegment<'a>],
    previous: Option<&TimedSegment<'_>>,
) -> Option<&'a TimedSegment<'a>> {
    // If `step` was uploaded long after its timestamp, and the next segment's timestamp is implausible,
    // either timestamp could be wrong.
    let is_contradicted = later.first().is_some_and(|next| next.has_suspect_time)
        && step.uploaded_at > step.seconds + CLOCK_SKEW_MAX;
    if step.has_suspect_time || is_contradicted {
        return Some(step);
    }
    // An upload that seems even older than `previous` only shows that the destination's clock was behind.
    let earliest = previous.map_or(i64::MIN, |previous| previous.seconds - CLOCK_SKEW_MAX);
    later.iter().find(|it| (earliest..step.seconds - CLOCK_SKEW_MAX).contains(&it.uploaded_at))
}

/// Returns the error for a requested time that precedes the backup or falls into a gap.
fn uncovered_time_error(
    step: &TimedSegment<'_>,
    previous: Option<&TimedSegment<'_>>,
    target_seconds: i64,
) -> Error {
    let target_time = time(target_seconds);
    let earliest_time = time(step.seconds);
    Error::Unrestorable(match previous {
        None => format!(
            "the backup begins after {target_time}: the earliest time that can be restored is {earliest_time}"
        ),
        Some(_) => format!("the changes around {target_time} are missing in the backup"),
    })
}

/// Finds the revision that was current at the Unix time `target_seconds` from a full backup's timestamps,
/// which are less precise than a delta's. Used if no delta covers that time. The result is capped at the
/// revision `revision_max`.
fn moment_from_full_backup(
    planner: &Planner,
    target_seconds: i64,
    revision_max: i64,
    read_times: &mut ReadTimes<'_>,
) -> Result<Option<Moment>> {
    let mut full_backups = planner.chains(LinkRequirement::Exact).map(|chain| chain.full);
    let Some(full) = full_backups.find(|full| full.segment.revision >= revision_max) else {
        return Ok(None);
    };
    let times = read_times(full)?;
    if let Some((revision, seconds)) = times.iter().find(|(_, seconds)| *seconds > target_seconds)
        && *revision <= revision_max
        && *seconds > full.written.max(full.segment.seconds) + CLOCK_SKEW_MAX
    {
        return Err(Error::Unrestorable(format!(
            "the state at {} is uncertain, because a member's clock was ahead: revision {revision} has the \
             time {}, but reached the backup destination at {}. Choose a revision from {} on with --revision",
            time(target_seconds),
            time(*seconds),
            time(full.written),
            revision - 1
        )));
    }
    let revision = last_revision_until(&times, target_seconds, revision_max).min(revision_max);
    let past_times = times.iter().take_while(|(_, seconds)| *seconds <= target_seconds);
    let timestamp = past_times.enumerate().filter(|(n, it)| *n == 0 || it.0 <= revision).last();
    let warning = "the requested time was looked up in a full backup, whose timestamps are accurate \
        only to ten seconds";
    Ok(timestamp.map(|(_, &(_, written_at))| Moment {
        revision,
        written_at,
        warning: Some(warning.to_owned()),
    }))
}

/// Returns the revision that was current at the Unix time `target_seconds`. `times` contains pairs of
/// revision and Unix time. If none of them is later than `target_seconds`, returns `last_revision`.
fn last_revision_until(times: &[(i64, i64)], target_seconds: i64, last_revision: i64) -> i64 {
    times
        .iter()
        .find(|(_, written)| *written > target_seconds)
        .map_or(last_revision, |(revision, _)| revision - 1)
}

/// Returns true if a delta's timestamps ascend, and lie between the previous segment and the delta's upload,
/// allowing for clock skew.
fn are_timestamps_plausible(
    times: &[(i64, i64)],
    step: &TimedSegment<'_>,
    previous: Option<&TimedSegment<'_>>,
) -> bool {
    let previous_time =
        previous.filter(|previous| !previous.has_suspect_time).map(|previous| previous.seconds);
    let timestamps: Vec<i64> = previous_time
        .into_iter()
        .chain(times.iter().map(|(_, seconds)| *seconds))
        .chain([step.uploaded_at])
        .collect();
    timestamps.windows(2).all(|pair| pair[0] <= pair[1] + CLOCK_SKEW_MAX)
}

/// Warns if a revision was uploaded after the requested time and long after its own timestamp. The cause is
/// either an outage or a slow clock.
fn late_upload_warning(
    step: &TimedSegment<'_>,
    (revision, claimed_time): (i64, i64),
    target_seconds: i64,
) -> Option<String> {
    let is_late =
        step.uploaded_at > target_seconds && step.uploaded_at > claimed_time + CLOCK_SKEW_MAX;
    (step.stored.segment.kind == Kind::Delta && is_late).then(|| {
        format!(
            "revision {revision} reached the destination only at {}. If a member's clock was behind, \
             that revision was written after the requested time",
            time(step.stored.written)
        )
    })
}

fn clock_disagreement_error(
    step: &TimedSegment<'_>,
    witness: &TimedSegment<'_>,
    previous: Option<&TimedSegment<'_>>,
    target_seconds: i64,
    now: i64,
) -> Error {
    let segment = step.stored.segment;
    let last_known = previous.map_or(segment.since, |previous| previous.stored.segment.revision);
    let evidence = if witness.stored.written > now + CLOCK_SKEW_MAX {
        format!("this machine's clock shows only {}", time(now))
    } else {
        format!("reached the backup destination by {}", time(witness.stored.written))
    };
    Error::Unrestorable(format!(
        "the state at {} is uncertain, because clocks disagree about the revisions {} to {}: the last \
         one has the time {}, but {evidence}. Choose a revision from {last_known} on with --revision",
        time(target_seconds),
        last_known + 1,
        segment.revision,
        time(segment.seconds),
    ))
}
