//! Checks what can be restored from a backup history, and deletes its expired objects.
//!
//! An *audit* needs a listing and two small reads, so it runs every few minutes. A *scrub* reads whole
//! segments, and marks those that are damaged. A *cleanup* removes what has expired.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::catalog::{Catalog, DamageMark};
use crate::error::{Error, Result};
use crate::legacy_keys::LegacyKeys;
use crate::lineage::Branch;
use crate::reader::Pages;
use crate::repository::Repository;
use crate::restore::planner::{Planner, RestorableRange};
use crate::retention::{Expired, Retention, find_base_backup};
use crate::runs::batches;
use crate::segment::{Kind, Segment};
use crate::stored::StoredSegment;

/// A clone (a cluster started from a copy of this cluster's data) counts as running for this long after its
/// last upload.
const ACTIVE_CLONE_SECONDS: i64 = 600;

/// The newest segment whose upload is recorded in the cluster's Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The segment's ID.
    pub id: u64,
    /// The Raft log index at which the segment ends.
    pub index: u64,
}

/// The result of an audit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    /// The revisions that can be restored with this member's encryption keys.
    pub ranges: Vec<RestorableRange>,
    /// Why the cluster's newest upload cannot be restored, or `None` if it can.
    pub problem: Option<String>,
    /// True if a restore would end at a segment that is unrelated to this cluster's newest upload, such as a
    /// segment that a clone of the cluster uploaded.
    pub is_displaced: bool,
    /// True if restoring the newest upload requires a key other than the current encryption key.
    pub needs_old_key: bool,
    /// The number of clones that write to this history.
    pub branches: usize,
    /// True if the history has several branches, so that a restore must name one.
    pub has_forked: bool,
    /// True if a restore could mistake a clone's segments for this cluster's latest uploads. Uploading a
    /// delta, even an empty one, removes the ambiguity.
    pub needs_delta: bool,
    /// The log index of the full backup from which the newest upload is restored, or `None` if `problem` is
    /// set.
    pub chain_start: Option<u64>,
}

/// Audits, scrubs and cleans up one history with a member's credentials and keys.
#[derive(Clone, Debug)]
pub struct Auditor {
    repository: Repository,
    history: String,
    /// The IDs of the full backups whose last chunk was read successfully with the current key.
    decrypted_full_backups: HashSet<u64>,
    /// The segments that an audit could not read.
    unreadable_ids: HashSet<u64>,
    legacy_keys: LegacyKeys,
    /// The ID of the last full backup that a cleanup verified before deleting older ones.
    verified_base_id: Option<u64>,
    cluster_revision: i64,
}

impl Auditor {
    /// Creates the auditor of a history.
    pub fn new(repository: &Repository, history: &str) -> Auditor {
        Auditor {
            repository: repository.clone(),
            history: history.to_owned(),
            decrypted_full_backups: HashSet::new(),
            unreadable_ids: HashSet::new(),
            legacy_keys: LegacyKeys::new(repository, history),
            verified_base_id: None,
            cluster_revision: 0,
        }
    }

    /// Sets the revision that the cluster may have reached. A single unrecorded upload up to that revision is
    /// no sign of a clone: members that stop together each upload, and the log records at most one of them.
    pub fn set_cluster_revision(&mut self, revision: i64) {
        self.cluster_revision = revision;
    }

    /// The name of the history.
    pub fn history(&self) -> &str {
        &self.history
    }

    /// Returns a planner that uses only undamaged segments which this member can decrypt.
    pub fn planner(&self, catalog: &Catalog, head: Head) -> Planner {
        let planner = Planner::new(catalog, Some(head.id)).without_marked(catalog);
        planner.with_keys(self.repository.keys()).without(self.unreadable_ids.iter().copied())
    }

    /// Determines what can be restored from `catalog`. It also reads from the first and last segment of the
    /// head's restore plan, to test the read permission and the keys.
    ///
    /// Fails with [`Error::Store`].
    pub async fn audit(&mut self, catalog: &Catalog, head: Head) -> Result<Audit> {
        let listed_ids: HashSet<u64> =
            catalog.segments.iter().map(|stored| stored.segment.id).collect();
        self.decrypted_full_backups.retain(|id| listed_ids.contains(id));
        self.unreadable_ids.retain(|id| listed_ids.contains(id));
        self.unreadable_ids.extend(self.legacy_keys.undecryptable_segment_ids(catalog).await?);
        let is_clone = |branch: &&Branch| {
            !branch.is_only_ahead || branch.end.segment.revision > self.cluster_revision
        };
        let default_planner = Planner::new(catalog, None);
        let has_forked = default_planner.rival_branches().any(|branch| is_clone(&branch));
        let mut needs_delta = needs_delta(catalog, default_planner, head);
        let active_since = catalog.last_written().unwrap_or(0) - ACTIVE_CLONE_SECONDS;
        let mut branches = 0;
        let own_planner = Planner::new(catalog, Some(head.id));
        for clone in own_planner.branches().iter().filter(is_clone) {
            branches += usize::from(clone.end.written > active_since && !clone.has_ended_first);
            // Without an upload since the clone's first one, the clone would take this cluster for stopped.
            needs_delta |= own_planner.newest().is_some_and(|own| own.written <= clone.began);
        }
        drop(own_planner);
        let mut cause = None;
        // Each round excludes one more unreadable segment, until a plan works or none is left.
        loop {
            let planner = self.planner(catalog, head);
            let mut audit = Audit {
                ranges: planner.ranges(),
                branches,
                has_forked,
                needs_delta,
                ..Audit::default()
            };
            let Some(plan) = planner.plan_through(head.index) else {
                audit.problem =
                    Some(cause.unwrap_or_else(|| self.explain_unrestorable(catalog, head)));
                return Ok(audit);
            };
            let last_segment = plan.segments.last();
            if last_segment.is_some_and(|last_segment| {
                !shares_lineage_with_head(catalog, &last_segment.segment, head)
            }) {
                let text = "the last upload is missing, or an upload from a clone of this cluster would be \
                     restored instead";
                (audit.problem, audit.is_displaced) = (Some(text.to_owned()), true);
                return Ok(audit);
            }
            match self.probe_last_chunks(&plan.segments).await {
                Ok(uses_current_key) => {
                    audit.chain_start = plan.segments.first().map(|full| full.segment.index);
                    let current_key_planner =
                        planner.with_keys(&self.repository.keys().with_current_key_only());
                    audit.needs_old_key =
                        !uses_current_key || current_key_planner.plan_through(head.index).is_none();
                    return Ok(audit);
                }
                // A cleanup may have deleted the object since the listing, so leave the decision to the next
                // audit.
                Err(error @ Error::Missing(_)) => return Err(error),
                Err(error) => {
                    self.unreadable_ids.insert(error.segment().ok_or_else(|| error.clone())?.id);
                    cause = Some(error.to_string());
                }
            }
        }
    }

    /// Reads the plan's last chunk and, the first time, the last chunk of its full backup. Returns true if
    /// the full backup uses the current key.
    async fn probe_last_chunks(&mut self, segments: &[Arc<StoredSegment>]) -> Result<bool> {
        let [full, deltas @ ..] = segments else {
            return Ok(true);
        };
        let read_last_chunk = |repository: &Repository, stored: &StoredSegment| {
            Pages::new(repository, &self.history, vec![Arc::new(stored.last_chunk())]).check()
        };
        let was_decrypted = self.decrypted_full_backups.contains(&full.segment.id);
        if let Some(last) = deltas.last().or(was_decrypted.then_some(full)) {
            read_last_chunk(&self.repository, last).await?;
        }
        if was_decrypted {
            return Ok(true);
        }
        let current_key_repository =
            self.repository.with_keys(self.repository.keys().with_current_key_only());
        if read_last_chunk(&current_key_repository, full).await.is_err() {
            return read_last_chunk(&self.repository, full).await.map(|()| false);
        }
        self.decrypted_full_backups.insert(full.segment.id);
        Ok(true)
    }

    fn explain_unrestorable(&self, catalog: &Catalog, head: Head) -> String {
        let planner_with_all_keys = Planner::new(catalog, Some(head.id)).without_marked(catalog);
        let text = match planner_with_all_keys.plan_through(head.index) {
            Some(_) if self.unreadable_ids.is_empty() => {
                "it is not encrypted with the keys of this member"
            }
            Some(_) => "an object is damaged, or is not encrypted with the keys of this member",
            None if planner_with_all_keys.ranges().is_empty() => {
                "the destination has no usable full backup"
            }
            None if planner_with_all_keys.before_open_gap().is_some() => {
                "the full backup after a gap is not complete"
            }
            None => "a delta since the last usable full backup is missing or damaged",
        };
        text.to_owned()
    }

    /// Reads the segments that `is_due` selects and those already marked as damaged. Marks damaged and lost
    /// segments, and unmarks intact ones. Ignores losses before `window_start`. Returns a message for each
    /// new mark.
    ///
    /// Fails with [`Error::Store`].
    pub async fn scrub(
        &self,
        catalog: &Catalog,
        head: Head,
        window_start: i64,
        is_due: impl Fn(&StoredSegment) -> bool,
    ) -> Result<Vec<String>> {
        let planner = Planner::new(catalog, Some(head.id));
        let mut findings = Vec::new();
        for (mark, written) in planner.lost() {
            if written >= window_start && !is_marked_damaged(catalog, mark.id) {
                self.repository.mark(&self.history, mark).await?;
                findings
                    .push(format!("some objects of backup segment {:016x} are missing", mark.id));
            }
        }
        let undecryptable_ids: HashSet<u64> = self.uncheckable_segment_ids(catalog).await?;
        let base_index = find_base_backup(&self.planner(catalog, head), window_start)
            .map_or(0, |base| base.segment.index);
        let is_checkable = |stored: &&Arc<StoredSegment>| {
            let Segment { id, parent, index, .. } = stored.segment;
            // Skip a run that a cleanup may be deleting, because its loss would cost a complete listing.
            // Deltas without a key ID may change their key within a run, so check its parent's key too.
            let is_skipped_run =
                stored.is_run() && (index < base_index || undecryptable_ids.contains(&parent));
            !is_skipped_run && !undecryptable_ids.contains(&id)
        };
        for batch in batches(&Vec::from_iter(planner.segments().filter(is_checkable).cloned())) {
            let mut segments = self.repository.unfold(&self.history, &batch).await?;
            segments.retain(|stored| {
                stored.has_all_chunks()
                    && (is_due(stored) || is_marked_damaged(catalog, stored.segment.id))
            });
            findings.extend(self.update_marks(catalog, &segments, window_start).await?);
        }
        Ok(findings)
    }

    /// Reads `due_segments`, marks the damaged ones and unmarks the others. Returns a message for each new
    /// mark.
    async fn update_marks(
        &self,
        catalog: &Catalog,
        due_segments: &[Arc<StoredSegment>],
        window_start: i64,
    ) -> Result<Vec<String>> {
        let mut findings = Vec::new();
        let damaged_segments = self.find_damage(due_segments.to_vec()).await?;
        for (mark, error) in &damaged_segments {
            // A segment that is older than the retention window is not lost if it is missing: a cleanup may
            // have deleted it since the listing.
            let has_expired = matches!(error, Error::Missing(_))
                && due_segments
                    .iter()
                    .any(|stored| stored.segment.id == mark.id && stored.written < window_start);
            if !is_marked_damaged(catalog, mark.id) && !has_expired {
                self.repository.mark(&self.history, *mark).await?;
                findings.push(error.to_string());
            }
        }
        let is_intact = |mark: &&DamageMark| {
            due_segments.iter().any(|stored| stored.segment.id == mark.id)
                && !damaged_segments.iter().any(|(other, _)| other.id == mark.id)
        };
        let stale_marks: Vec<String> =
            catalog.marks.iter().filter(is_intact).map(DamageMark::name).collect();
        self.repository.delete(&self.history, &stale_marks).await?;
        Ok(findings)
    }

    /// Returns a repository that also accepts unencrypted objects. That is safe because the data is only
    /// checked, never restored.
    fn repository_for_checks(&self) -> Repository {
        let keys = self.repository.keys().clone();
        self.repository.with_keys(keys.allow_unencrypted(true))
    }

    /// Returns the IDs of the segments that cannot be checked, because this member lacks their key.
    async fn uncheckable_segment_ids(&self, catalog: &Catalog) -> Result<HashSet<u64>> {
        let repository = self.repository_for_checks();
        let legacy_ids =
            LegacyKeys::new(&repository, &self.history).undecryptable_segment_ids(catalog).await?;
        Ok(catalog
            .segments
            .iter()
            .filter(|stored| stored.key().is_some_and(|key| !repository.keys().accepts(key)))
            .map(|stored| stored.segment.id)
            .chain(legacy_ids)
            .collect())
    }

    /// Reads `segments` in full. Returns a damage mark and the error for each segment that is unusable.
    async fn find_damage(
        &self,
        mut segments: Vec<Arc<StoredSegment>>,
    ) -> Result<Vec<(DamageMark, Error)>> {
        let repository = self.repository_for_checks();
        let mut damaged_segments = Vec::new();
        while let Err(error) = Pages::in_member(&repository, &self.history, &segments).check().await
        {
            let position = error
                .segment()
                .and_then(|bad| segments.iter().position(|stored| stored.segment == bad))
                .ok_or_else(|| error.clone())?;
            damaged_segments.push((DamageMark::of(&segments[position].segment), error));
            // Everything before the damaged segment was intact, so resume after it.
            segments.drain(..=position);
        }
        Ok(damaged_segments)
    }

    /// Returns what a cleanup would delete.
    ///
    /// Fails with [`Error::Store`].
    pub async fn expired(
        &mut self,
        catalog: &Catalog,
        head: Head,
        retention: Retention,
    ) -> Result<Expired> {
        let undecryptable_ids = self.legacy_keys.undecryptable_segment_ids(catalog).await?;
        Ok(retention.expired(catalog, head.id, self.repository.keys(), &undecryptable_ids))
    }

    /// Deletes the `expired` objects and returns their number. `catalog` must come from a complete listing.
    /// Before an old full backup is deleted, the full backup that replaces it is verified. If the replacement
    /// is damaged, it is marked as such, and nothing is deleted.
    ///
    /// Fails with [`Error::Store`], or with the error from reading the damaged full backup.
    pub async fn clean_up(&mut self, catalog: &Catalog, expired: &Expired) -> Result<usize> {
        if let Some(base) =
            expired.new_base.clone().filter(|base| self.verified_base_id != Some(base.segment.id))
        {
            let id = base.segment.id;
            if !self.uncheckable_segment_ids(catalog).await?.contains(&id)
                && let Some((mark, error)) = self.find_damage(vec![base]).await?.pop()
            {
                self.repository.mark(&self.history, mark).await?;
                return Err(error);
            }
            self.verified_base_id = Some(id);
        }
        let mut other_names = expired.other_names.clone();
        let mut count = 0;
        // Delete the oldest objects first, so that an interruption leaves no gaps.
        for batch in batches(&expired.segments) {
            let mut names = self.repository.object_names(&self.history, &batch).await?;
            names.append(&mut other_names);
            names.sort();
            self.repository.delete(&self.history, &names).await?;
            count += names.len();
        }
        self.repository.delete(&self.history, &other_names).await?;
        Ok(count + other_names.len())
    }
}

fn is_marked_damaged(catalog: &Catalog, id: u64) -> bool {
    catalog.marks.iter().any(|mark| mark.id == id)
}

/// Returns true if the segment `end` and `head` were written by the same cluster, judging by their parent
/// links. Log indexes cannot show that, because a clone uses the same indexes. `end` must not be older than
/// `head`.
fn shares_lineage_with_head(catalog: &Catalog, end: &Segment, head: Head) -> bool {
    let parent_by_id: HashMap<u64, u64> =
        catalog.segments.iter().map(|it| (it.segment.id, it.segment.parent)).collect();
    // A full backup that began while `head` was being uploaded does not descend from `head`. In that case,
    // both descend from the full backup's parent.
    descends_from(&parent_by_id, end.id, head.id)
        || end.kind == Kind::Full && descends_from(&parent_by_id, head.id, end.parent)
}

fn descends_from(parent_by_id: &HashMap<u64, u64>, id: u64, ancestor: u64) -> bool {
    std::iter::successors(Some(id), |id| parent_by_id.get(id).copied())
        // The limit guards against a cycle in forged or damaged names.
        .take(parent_by_id.len() + 1)
        .any(|id| id == ancestor)
}

/// Returns true if this cluster must upload a delta to distinguish its uploads from a clone's. There are two
/// cases: a restore would neither choose `head` nor offer it as a branch, or a clone has uploaded so much
/// later than `head` that this cluster will soon appear to have stopped.
fn needs_delta(catalog: &Catalog, default_planner: Planner, head: Head) -> bool {
    let is_head =
        |stored: &&Arc<StoredSegment>| stored.segment.id == head.id && stored.is_finished();
    let Some(head_segment) = catalog.segments.iter().find(is_head) else {
        return false;
    };
    let lineage = default_planner.lineage;
    let branch_ends = lineage.branches.iter().map(|branch| &branch.end);
    let lineage_ends: Vec<_> = lineage.head.iter().chain(branch_ends).collect();
    !lineage_ends.is_empty() && !lineage_ends.iter().any(is_head)
        || lineage_ends
            .iter()
            .any(|end| end.written > head_segment.written + ACTIVE_CLONE_SECONDS / 2)
}
