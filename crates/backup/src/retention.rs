//! Chooses the objects that a backup does not need any more.
//!
//! The *window* is the time to keep. Its *base* is the newest full backup from before the window whose chain
//! goes as far as any older one. The planner restores every moment of the window from the base and later
//! segments, so the earlier ones expire.

use std::collections::HashSet;
use std::sync::Arc;

use crate::ancestors::IN_USE;
use crate::catalog::Catalog;
use crate::key::Keyring;
use crate::restore::planner::{Link, Planner};
use crate::segment::Kind;
use crate::stored::StoredSegment;

/// Seconds without a new chunk after which an upload counts as failed.
const ABANDONED: i64 = 3600;

/// The rule of a cleanup.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The length of the window in seconds. `None` keeps all finished segments.
    pub keep: Option<i64>,
    /// The clock of the member, in seconds since 1970.
    pub clock: i64,
    /// Seconds of a monotonic clock for which the destination has had no new object, at least.
    pub quiet: i64,
}

/// The objects that a history does not need.
#[derive(Clone, Debug, Default)]
pub struct Expired {
    /// Their names in the history.
    pub names: Vec<String>,
    /// The base, if it replaces an older full backup. The caller should read it before it removes that one.
    pub new_base: Option<Arc<StoredSegment>>,
}

impl Retention {
    /// Returns a time that both the member and the destination have reached, so that one clock that is ahead
    /// does not make everything old.
    pub fn now(&self, catalog: &Catalog) -> i64 {
        let written = catalog.last_written().unwrap_or(0);
        self.clock.min(written.saturating_add(self.quiet))
    }

    /// Returns the objects that no moment of the window needs. `head` is the cluster's last segment.
    /// `locked` are the segments that name no key, and that `keys` cannot read.
    pub fn expired(&self, catalog: &Catalog, head: u64, keys: &Keyring, locked: &[u64]) -> Expired {
        let now = self.now(catalog);
        let planner = Planner::new(catalog, Some(head)).without_marked(catalog);
        let readable = planner.clone().with_keys(keys).without(locked.iter().copied());
        let start = self.keep.map(|keep| now.saturating_sub(keep));
        let mut expired = start
            .map(|start| before_window(catalog, &planner, &readable, start, now))
            .unwrap_or_default();
        expired.names.extend(failed_uploads(catalog, &planner, now));
        expired.names.sort();
        expired.names.dedup();
        expired
    }
}

fn is_old(stored: &StoredSegment, start: i64) -> bool {
    stored.seconds() < start && stored.written < start
}

/// Returns the base of the window that begins at `start`, or `None` if no full backup is that old.
fn base(planner: &Planner, start: i64) -> Option<&Arc<StoredSegment>> {
    let mut base = None;
    let mut furthest = (0, 0);
    for (exact, records) in planner.chains(Link::Exact).zip(planner.chains(Link::Records)) {
        let reach = (exact.end().segment.index, records.end().segment.index);
        furthest = (furthest.0.max(reach.0), furthest.1.max(reach.1));
        if reach == furthest && is_old(exact.full, start) {
            base = Some(exact.full);
        }
    }
    base
}

/// Returns the IDs of the segments that the plans of the window need.
fn needed(planner: &Planner, start: i64) -> Vec<u64> {
    let Some(base) = base(planner, start)
        .or_else(|| planner.chains(Link::Exact).next().map(|chain| chain.full))
        .map(|base| base.segment)
    else {
        return Vec::new();
    };
    let deltas = &planner.lineage.deltas;
    let later = deltas.partition_point(|delta| delta.segment.index <= base.index);
    // The deltas that were in flight when the base began link it to the later ones.
    let in_flight = deltas[..later].iter().position(|delta| delta.segment.parent == base.parent);
    let is_linked =
        |delta: &Arc<StoredSegment>| [base.id, base.parent].contains(&delta.segment.parent);
    let first = match in_flight {
        Some(first) => first,
        None if deltas.get(later).is_none_or(is_linked) => later,
        None => later.saturating_sub(1),
    };
    let fulls = planner.lineage.fulls.iter().filter(|full| full.segment.index >= base.index);
    fulls.chain(&deltas[first..]).map(|stored| stored.segment.id).collect()
}

/// Returns the IDs of the deltas that only one of two lineages has, and of their parents. Without them, one
/// lineage could pass for the older part of the other one.
fn links_since_fork(one: &Planner, other: &Planner) -> Vec<u64> {
    let [one, other] = [one, other].map(|planner| {
        let deltas = planner.lineage.deltas.iter();
        HashSet::<_>::from_iter(deltas.map(|delta| [delta.segment.id, delta.segment.parent]))
    });
    one.symmetric_difference(&other).flatten().copied().collect()
}

fn before_window(
    catalog: &Catalog,
    planner: &Planner,
    readable: &Planner,
    start: i64,
    now: i64,
) -> Expired {
    let Some(base) = base(planner, start) else {
        return Expired::default();
    };
    // The user may have all keys, or only those of this member. A clone that may run has a window, too.
    let mut kept: HashSet<u64> = needed(planner, start).into_iter().collect();
    kept.extend(needed(readable, start));
    for branch in
        planner.branches().iter().filter(|branch| !is_old(&branch.end, start.min(now - IN_USE)))
    {
        let other = Planner::new(catalog, Some(branch.end.segment.id));
        kept.extend(links_since_fork(planner, &other));
        kept.extend(needed(&other.without_marked(catalog), start));
    }
    let is_expired = |stored: &&Arc<StoredSegment>| {
        stored.segment.index <= base.segment.index
            && is_old(stored, start)
            && !kept.contains(&stored.segment.id)
    };
    let mut names: Vec<String> =
        catalog.segments.iter().filter(is_expired).flat_map(|stored| stored.chunks()).collect();
    let replaces = planner.lineage.fulls.iter().any(|full| is_expired(&full));
    // A mark goes in the cleanup after its segment.
    let first_index = catalog.segments.first().map_or(0, |first| first.segment.index);
    let marks = catalog.marks.iter().filter(|mark| mark.index < first_index);
    names.extend(marks.map(|mark| mark.name()));
    Expired { names, new_base: replaces.then(|| Arc::clone(base)) }
}

/// Returns the chunks of uploads that will not end: a later upload has replaced them, or they are old.
fn failed_uploads(catalog: &Catalog, planner: &Planner, now: i64) -> Vec<String> {
    let failed = catalog.segments.iter().filter(|stored| {
        // A segment with children has lost its last chunk, and its name still links them.
        !stored.is_finished()
            && (is_abandoned(stored.written, now)
                || planner.segments().any(|other| replaces(other, stored)))
            && (stored.segment.kind == Kind::Full || !has_children(catalog, stored.segment.id))
    });
    let temporary = catalog
        .temporary
        .iter()
        .filter(|object| is_abandoned(object.written, now))
        .map(|object| object.name.clone());
    failed.flat_map(|stored| stored.chunks()).chain(temporary).collect()
}

fn is_abandoned(written: i64, now: i64) -> bool {
    now.saturating_sub(written) > ABANDONED
}

fn replaces(other: &StoredSegment, stored: &StoredSegment) -> bool {
    other.segment.kind == stored.segment.kind
        && other.is_whole()
        && other.segment.index > stored.segment.index
        && other.written > stored.written
}

fn has_children(catalog: &Catalog, id: u64) -> bool {
    catalog.segments.iter().any(|other| other.segment.parent == id)
}
