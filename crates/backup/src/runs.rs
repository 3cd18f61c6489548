//! Folds the old deltas of a long history into runs, and unfolds a run when its deltas are needed.
//!
//! A year has millions of deltas, and nearly all of them merely continue the one before. A *run* stands for
//! up to [`RUN_DELTAS_MAX`] such deltas. To the planner, it is one large delta with the parent of the first,
//! the ID of the last, and the latest of their times.
//!
//! ```text
//!  full ◄─ delta ◄─ delta ◄─ delta ◄─ delta ◄─ delta ◄─ delta     (lost) ◄─ delta
//!  full ◄─ delta ◄─ [              run              ] ◄─ delta     (lost) ◄─ delta
//! ```
//!
//! The segments that an audit checks stay unfolded, as do their neighbours: full backups, gaps, branches,
//! missing chunks, damage marks, and changes of the key or the clock. Audits and the decision what expires
//! are therefore the same as with every delta in memory. To read or delete a run, its part of the
//! destination is listed again.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::destination::objects::ListedObject;
use crate::error::Result;
use crate::repository::Repository;
use crate::segment::{Kind, Segment};
use crate::stored::{CLOCK_SKEW_MAX, StoredSegment};

/// The most deltas in a run, which is one page of a bucket's listing.
const RUN_DELTAS_MAX: usize = 1000;
/// The most runs that are unfolded at once by those who work through a whole history.
const BATCH_RUNS_MAX: usize = 40;

/// The ends and the length of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    /// The name of the object before the run. Some servers start a listing only after a name that exists.
    start_name: String,
    pub(crate) last: Segment,
    pub(crate) count: usize,
}

/// Replaces the ordinary deltas before the log index `end_index` by runs. `segments` is in the order of a
/// [`Catalog`]. The segments in `pinned_ids` stay unfolded.
pub(crate) fn fold(
    segments: Vec<StoredSegment>,
    end_index: u64,
    mut pinned_ids: HashSet<u64>,
) -> Vec<StoredSegment> {
    // Pin every segment that has two children.
    let mut parent_ids = HashSet::new();
    let parents = segments.iter().map(|stored| stored.segment.parent);
    pinned_ids.extend(parents.filter(|parent| !parent_ids.insert(*parent)));
    let is_linked = Vec::from_iter(segments.windows(2).map(|pair| {
        pair[1].segment.index < end_index
            && !pair.iter().any(|stored| pinned_ids.contains(&stored.segment.id))
            && merely_continues(&pair[0], &pair[1])
    }));
    let mut folded: Vec<StoredSegment> = Vec::new();
    let mut is_run_open = false;
    for (position, stored) in segments.into_iter().enumerate() {
        let is_ordinary =
            position > 0 && is_linked[position - 1] && is_linked.get(position) == Some(&true);
        match &mut folded[..] {
            [.., parent, run] if is_ordinary && is_run_open && run.count() < RUN_DELTAS_MAX => {
                append(parent, run, stored)
            }
            _ => folded.push(stored),
        }
        is_run_open = is_ordinary;
    }
    folded
}

/// Returns true if `next` is the intact successor of the intact delta `previous`, with the same key, and
/// neither the member's nor the destination's clock has jumped in between.
fn merely_continues(previous: &StoredSegment, next: &StoredSegment) -> bool {
    let is_intact_delta = |stored: &StoredSegment| {
        stored.segment.kind == Kind::Delta
            && stored.run.is_none()
            && stored.has_all_chunks()
            && !stored.segment.is_provisional()
    };
    let seconds_ahead = |stored: &StoredSegment| (stored.segment.seconds - stored.written).max(0);
    next.segment.parent == previous.segment.id
        && next.segment.since == previous.segment.revision
        && next.segment > previous.segment
        && next.segment.seconds + CLOCK_SKEW_MAX >= previous.segment.seconds
        && seconds_ahead(next) <= seconds_ahead(previous) + CLOCK_SKEW_MAX
        && is_intact_delta(previous)
        && is_intact_delta(next)
        && next.segment.key() == previous.segment.key()
}

/// Extends `run`, which may be a single delta and follows `parent`, by the delta `next`.
fn append(parent: &StoredSegment, run: &mut StoredSegment, next: StoredSegment) {
    let count = run.count() + 1;
    let start_name = run.run.take().map_or_else(|| parent.last_name(), |run| run.start_name);
    let Segment { since, parent, seconds, .. } = run.segment;
    let seconds = seconds.max(next.segment.seconds);
    *run = StoredSegment {
        segment: Segment { since, parent, seconds, ..next.segment },
        bytes: run.bytes + next.bytes,
        written: run.written.max(next.written),
        run: Some(Box::new(Run { start_name, last: next.segment, count })),
        ..next
    };
}

/// Splits `segments` into parts that need little memory when they are unfolded.
pub(crate) fn batches(segments: &[Arc<StoredSegment>]) -> Vec<Vec<Arc<StoredSegment>>> {
    let mut run_count = 0;
    let batches = segments.chunk_by(|_, next| {
        run_count += usize::from(next.is_run());
        !next.is_run() || run_count % BATCH_RUNS_MAX != 0
    });
    batches.map(<[_]>::to_vec).collect()
}

impl Repository {
    /// Returns `segments` with each run replaced by its deltas. The runs should be near each other, because
    /// everything between them is listed. A run that has lost a delta since it was folded becomes one
    /// segment without chunks.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn unfold(
        &self,
        history: &str,
        segments: &[Arc<StoredSegment>],
    ) -> Result<Vec<Arc<StoredSegment>>> {
        let runs = segments.iter().filter(|stored| stored.is_run());
        let start_name = runs.clone().filter_map(|it| Some(&it.run.as_ref()?.start_name)).min();
        let Some((start_name, last_name)) = start_name.zip(runs.map(|it| it.last_name()).max())
        else {
            return Ok(segments.to_vec());
        };
        let start = format!("{history}/{start_name}");
        let end = format!("{history}/{last_name}");
        let listing = self.objects.list_between(history, &start, Some(&end)).await?;
        let unfolded = replace_runs(segments, &Catalog::of(history, listing));
        if unfolded.iter().all(|stored| !stored.chunks.is_empty()) {
            return Ok(unfolded);
        }
        // The destination may not list in order, so only a complete listing shows that a delta is missing.
        let mut listing = Vec::new();
        let mut collect = |page: Vec<ListedObject>| {
            listing.extend(page.into_iter().filter(|it| it.name > start && it.name <= end));
            true
        };
        self.objects.scan(history, &mut collect).await?;
        Ok(replace_runs(segments, &Catalog::of(history, listing)))
    }

    /// Unfolds the part of `segments` that spans the `wanted` ones, and leaves the rest folded.
    pub(crate) async fn unfold_among(
        &self,
        history: &str,
        segments: &mut Vec<Arc<StoredSegment>>,
        wanted: &[Arc<StoredSegment>],
    ) -> Result<()> {
        let ids = HashSet::<_>::from_iter(wanted.iter().map(|stored| stored.segment.id));
        let is_wanted = |stored: &Arc<StoredSegment>| ids.contains(&stored.segment.id);
        let first = segments.iter().position(is_wanted);
        if let Some((first, last)) = first.zip(segments.iter().rposition(is_wanted)) {
            let deltas = self.unfold(history, &segments[first..=last]).await?;
            segments.splice(first..=last, deltas);
        }
        Ok(())
    }
}

fn replace_runs(segments: &[Arc<StoredSegment>], listed: &Catalog) -> Vec<Arc<StoredSegment>> {
    let listed_by_id =
        HashMap::<_, _>::from_iter(listed.segments.iter().map(|it| (it.segment.id, it)));
    let mut unfolded = Vec::new();
    for stored in segments {
        let Some(run) = &stored.run else {
            unfolded.push(Arc::clone(stored));
            continue;
        };
        // Follow the parent links, so that a clone's upload among the same names is left out.
        let deltas = std::iter::successors(listed_by_id.get(&run.last.id), |delta| {
            listed_by_id.get(&delta.segment.parent)
        });
        let deltas = Vec::from_iter(deltas.take(run.count).filter(|it| it.has_all_chunks()));
        if deltas.len() == run.count {
            unfolded.extend(deltas.into_iter().rev().map(|delta| Arc::clone(delta)));
        } else {
            let lost =
                StoredSegment { chunks: Vec::new(), run: None, ..StoredSegment::clone(stored) };
            unfolded.push(Arc::new(lost));
        }
    }
    unfolded
}
