//! Chooses the objects that a backup does not need any more.
//!
//! The *window* is the retention period. Its *base* is the newest full backup from before the window whose
//! chain reaches as far as that of any older full backup. Every moment in the window can be restored from the
//! base and later segments, so earlier segments expire.

use std::collections::HashSet;
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::key::Keyring;
use crate::restore::planner::{LinkRequirement, Planner};
use crate::segment::Kind;
use crate::stored::StoredSegment;

/// A history counts as in use for this many seconds after its last upload, because an idle cluster uploads
/// only once a day.
pub const IN_USE_SECONDS: i64 = 25 * 3600;
/// Seconds without a new chunk after which an upload counts as failed.
const ABANDONED_UPLOAD_SECONDS: i64 = 3600;

/// The retention period and the clock readings from which a cleanup decides what has expired.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The retention period in seconds. `None` keeps all finished segments.
    pub keep: Option<i64>,
    /// The clock of the member, in seconds since 1970.
    pub clock: i64,
    /// A lower bound on the seconds since the destination last received an object, measured by a monotonic
    /// clock.
    pub idle_seconds: i64,
}

/// The objects that a history does not need.
#[derive(Clone, Debug, Default)]
pub struct Expired {
    /// The expired segments and runs, oldest first.
    pub segments: Vec<Arc<StoredSegment>>,
    /// The names of the other expired objects, relative to the history's folder.
    pub other_names: Vec<String>,
    /// Set if a full backup is among the expired objects: the newer full backup that replaces it as the start
    /// of the retention window. The caller should verify the replacement before deleting anything.
    pub new_base: Option<Arc<StoredSegment>>,
}

impl Expired {
    /// Returns true if nothing has expired.
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.other_names.is_empty()
    }
}

impl Retention {
    /// Returns the current time for expiry decisions: the earlier of the member's and the destination's
    /// clock. A single clock that runs ahead therefore cannot make everything expire. A local folder has no
    /// clock of its own, and so lacks this protection.
    pub fn now(&self, catalog: &Catalog) -> i64 {
        let written_at = catalog.last_written().unwrap_or(0);
        self.clock.min(written_at.saturating_add(self.idle_seconds))
    }

    /// Returns the objects that are not needed to restore any moment in the window. `head` is the ID of the
    /// cluster's last segment. `undecryptable_ids` lists the legacy segments that `keys` cannot decrypt.
    pub fn expired(
        &self,
        catalog: &Catalog,
        head_id: u64,
        keys: &Keyring,
        undecryptable_ids: &[u64],
    ) -> Expired {
        let now = self.now(catalog);
        let planner = Planner::new(catalog, Some(head_id)).without_marked(catalog);
        let decryptable_planner =
            planner.clone().with_keys(keys).without(undecryptable_ids.iter().copied());
        let window_start = self.keep.map(|keep| now.saturating_sub(keep));
        let mut expired = window_start
            .map(|window_start| {
                expired_before_window(catalog, &planner, &decryptable_planner, window_start, now)
            })
            .unwrap_or_default();
        expired.segments.extend(failed_uploads(catalog, &planner, now));
        expired.segments.sort_by_key(|stored| (stored.segment.index, stored.segment));
        expired.segments.dedup();
        let stale_files = catalog.temporary_files.iter().filter(|it| is_abandoned(it.written, now));
        expired.other_names.extend(stale_files.map(|file| file.name.clone()));
        expired
    }
}

fn is_older_than(stored: &StoredSegment, window_start: i64) -> bool {
    stored.seconds() < window_start && stored.written < window_start
}

/// Returns the full backup that must be kept to restore the time `window_start`. It is the newest one before
/// that time whose deltas reach as far as those of any older full backup. Returns `None` if there is none.
pub(crate) fn find_base_backup(
    planner: &Planner,
    window_start: i64,
) -> Option<&Arc<StoredSegment>> {
    let mut base = None;
    let mut furthest_chain_ends = (0, 0);
    for (exact_chain, records_chain) in
        planner.chains(LinkRequirement::Exact).zip(planner.chains(LinkRequirement::Records))
    {
        let chain_ends = (exact_chain.end().segment.index, records_chain.end().segment.index);
        furthest_chain_ends =
            (furthest_chain_ends.0.max(chain_ends.0), furthest_chain_ends.1.max(chain_ends.1));
        if chain_ends == furthest_chain_ends && is_older_than(exact_chain.full, window_start) {
            base = Some(exact_chain.full);
        }
    }
    base
}

/// Returns the IDs of the segments that are needed to restore any moment since `window_start`.
fn needed_segment_ids(planner: &Planner, window_start: i64) -> Vec<u64> {
    let Some(base) = find_base_backup(planner, window_start)
        .or_else(|| planner.chains(LinkRequirement::Exact).next().map(|chain| chain.full))
        .map(|base| base.segment)
    else {
        return Vec::new();
    };
    let deltas = &planner.lineage.deltas;
    let first_after_base = deltas.partition_point(|delta| delta.segment.index <= base.index);
    // Also keep the deltas that were being uploaded when the base full backup began. Their parent links
    // connect the base to the later deltas.
    let first_in_flight =
        deltas[..first_after_base].iter().position(|delta| delta.segment.parent == base.parent);
    let is_linked =
        |delta: &Arc<StoredSegment>| [base.id, base.parent].contains(&delta.segment.parent);
    let first_needed = match first_in_flight {
        Some(first_needed) => first_needed,
        None if deltas.get(first_after_base).is_none_or(is_linked) => first_after_base,
        None => first_after_base.saturating_sub(1),
    };
    let full_backups =
        planner.lineage.full_backups.iter().filter(|full| full.segment.index >= base.index);
    full_backups.chain(&deltas[first_needed..]).map(|stored| stored.segment.id).collect()
}

/// Returns the IDs of the deltas that belong to only one of the two lineages, and the IDs of their parents.
/// If these segments were deleted, the fork would be invisible, and one branch could look like the
/// continuation of the other.
fn segment_ids_since_fork(one: &Planner, other: &Planner) -> Vec<u64> {
    let [one, other] = [one, other].map(|planner| {
        let deltas = planner.lineage.deltas.iter();
        HashSet::<_>::from_iter(deltas.map(|delta| [delta.segment.id, delta.segment.parent]))
    });
    one.symmetric_difference(&other).flatten().copied().collect()
}

fn expired_before_window(
    catalog: &Catalog,
    planner: &Planner,
    decryptable_planner: &Planner,
    window_start: i64,
    now: i64,
) -> Expired {
    let Some(base) = find_base_backup(planner, window_start) else {
        return Expired::default();
    };
    // Keep the segments needed for three kinds of restore: with all encryption keys, with only this member's
    // keys, and from the branch of each clone that may be running.
    let mut kept_ids: HashSet<u64> =
        needed_segment_ids(planner, window_start).into_iter().collect();
    kept_ids.extend(needed_segment_ids(decryptable_planner, window_start));
    for branch in planner
        .branches()
        .iter()
        .filter(|branch| !is_older_than(&branch.end, window_start.min(now - IN_USE_SECONDS)))
    {
        let branch_planner = Planner::new(catalog, Some(branch.end.segment.id));
        kept_ids.extend(segment_ids_since_fork(planner, &branch_planner));
        kept_ids.extend(needed_segment_ids(&branch_planner.without_marked(catalog), window_start));
    }
    let is_expired = |stored: &&Arc<StoredSegment>| {
        stored.segment.index <= base.segment.index
            && is_older_than(stored, window_start)
            && !kept_ids.contains(&stored.segment.id)
    };
    let replaces_full_backup = planner.lineage.full_backups.iter().any(|full| is_expired(&full));
    // A damage mark is deleted one cleanup later than its segment.
    let first_index = catalog.segments.first().map_or(0, |first| first.segment.index);
    let marks = catalog.marks.iter().filter(|mark| mark.index < first_index);
    Expired {
        segments: catalog.segments.iter().filter(is_expired).cloned().collect(),
        other_names: marks.map(|mark| mark.name()).collect(),
        new_base: replaces_full_backup.then(|| Arc::clone(base)),
    }
}

/// Returns the uploads that will never finish, because they were superseded or abandoned.
fn failed_uploads(catalog: &Catalog, planner: &Planner, now: i64) -> Vec<Arc<StoredSegment>> {
    let failed_segments = catalog.segments.iter().filter(|stored| {
        // Keep an incomplete delta if later segments refer to it as their parent. Its upload must once have
        // finished, and its name is what links those segments to the earlier ones.
        !stored.is_finished()
            && (is_abandoned(stored.written, now)
                || planner.segments().any(|other| supersedes(other, stored)))
            && (stored.segment.kind == Kind::Full || !has_children(catalog, stored.segment.id))
    });
    failed_segments.cloned().collect()
}

fn is_abandoned(written_at: i64, now: i64) -> bool {
    now.saturating_sub(written_at) > ABANDONED_UPLOAD_SECONDS
}

fn supersedes(replacement: &StoredSegment, unfinished_upload: &StoredSegment) -> bool {
    replacement.segment.kind == unfinished_upload.segment.kind
        && replacement.has_all_chunks()
        && replacement.segment.index > unfinished_upload.segment.index
        && replacement.written > unfinished_upload.written
}

fn has_children(catalog: &Catalog, id: u64) -> bool {
    catalog.segments.iter().any(|other| other.segment.parent == id)
}
