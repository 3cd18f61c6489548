//! Checks what a member's history can restore, and keeps it clean.
//!
//! An *audit* needs a listing and two small reads, so it runs every few minutes. A *scrub* reads whole
//! segments, and marks those that are damaged. A *cleanup* removes what has expired.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::catalog::{Catalog, DamageMark};
use crate::error::{Error, Result};
use crate::legacy_keys::LegacyKeys;
use crate::reader::Pages;
use crate::repository::Repository;
use crate::restore::planner::{Planner, RestorableRange};
use crate::retention::Retention;
use crate::segment::{Kind, Segment};
use crate::stored::StoredSegment;

/// Seconds since its last upload for which a clone counts as active.
const ACTIVE: i64 = 600;

/// The last segment that the cluster's log has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// Its ID.
    pub id: u64,
    /// Its log index.
    pub index: u64,
}

/// The result of an audit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    /// The revisions that the member's keys restore.
    pub ranges: Vec<RestorableRange>,
    /// The reason why the head cannot be restored. A new full backup repairs that.
    pub problem: Option<String>,
    /// True if the problem is that a restore would end at a segment that the head has no link to.
    pub is_displaced: bool,
    /// True if the head needs another key than the one that encrypts.
    pub needs_old_key: bool,
    /// The number of clones that write to this history.
    pub branches: usize,
    /// True if the history has several branches, so that a restore must name one.
    pub has_forked: bool,
    /// True if a restore could take another cluster's segments for the continuation of the head. A delta
    /// repairs that, even an empty one.
    pub needs_delta: bool,
    /// The log index of the full backup from which the head is restored, or `None` if there is a problem.
    pub chain_start: Option<u64>,
}

/// A member's view of its history.
#[derive(Clone, Debug)]
pub struct Auditor {
    repository: Repository,
    history: String,
    /// The full backups whose last chunk the current key has opened.
    opened: HashSet<u64>,
    /// The segments that an audit could not read.
    unreadable: HashSet<u64>,
    legacy_keys: LegacyKeys,
    /// The last full backup that a cleanup has read.
    checked_base: Option<u64>,
}

impl Auditor {
    /// Makes the auditor of a history.
    pub fn new(repository: &Repository, history: &str) -> Auditor {
        Auditor {
            repository: repository.clone(),
            history: history.to_owned(),
            opened: HashSet::new(),
            unreadable: HashSet::new(),
            legacy_keys: LegacyKeys::new(repository, history),
            checked_base: None,
        }
    }

    /// The name of the history.
    pub fn history(&self) -> &str {
        &self.history
    }

    /// Returns the planner of a restore with this member's keys.
    pub fn planner(&self, catalog: &Catalog, head: Head) -> Planner {
        let planner = Planner::new(catalog, Some(head.id)).without_marked(catalog);
        planner.with_keys(self.repository.keys()).without(self.unreadable.iter().copied())
    }

    /// Finds out what `catalog` restores. Reads the ends of the head's plan, which tries the permission to
    /// read and the keys.
    ///
    /// Fails with [`Error::Store`].
    pub async fn audit(&mut self, catalog: &Catalog, head: Head) -> Result<Audit> {
        let listed: HashSet<u64> =
            catalog.segments.iter().map(|stored| stored.segment.id).collect();
        self.opened.retain(|id| listed.contains(id));
        self.unreadable.retain(|id| listed.contains(id));
        self.unreadable.extend(self.legacy_keys.locked(catalog).await?);
        let needs_delta = needs_delta(catalog, head);
        let mut cause = None;
        let recent = catalog.last_written().unwrap_or(0) - ACTIVE;
        loop {
            let planner = self.planner(catalog, head);
            let mut audit = Audit {
                ranges: planner.ranges(),
                branches: planner
                    .branches()
                    .iter()
                    .filter(|branch| branch.end.written > recent)
                    .count(),
                has_forked: !planner.branches().is_empty(),
                needs_delta,
                ..Audit::default()
            };
            let Some(plan) = planner.plan_through(head.index) else {
                audit.problem = Some(cause.unwrap_or_else(|| self.problem(catalog, head)));
                return Ok(audit);
            };
            let end = plan.segments.last();
            if end.is_some_and(|end| !has_head(catalog, &end.segment, head)) {
                let text = "the last upload is missing, or an upload from a clone of this cluster would be \
                     restored instead";
                (audit.problem, audit.is_displaced) = (Some(text.to_owned()), true);
                return Ok(audit);
            }
            match self.probe(&plan.segments).await {
                Ok(is_current) => {
                    audit.chain_start = plan.segments.first().map(|full| full.segment.index);
                    let current = planner.with_keys(&self.repository.keys().first_only());
                    audit.needs_old_key = !is_current || current.plan_through(head.index).is_none();
                    return Ok(audit);
                }
                // A cleanup may have removed it since the listing. The next listing tells.
                Err(error @ Error::Missing(_)) => return Err(error),
                Err(error) => {
                    self.unreadable.insert(error.segment().ok_or_else(|| error.clone())?.id);
                    cause = Some(error.to_string());
                }
            }
        }
    }

    /// Reads the last chunk of a plan, and once that of its full backup. Returns true if the full backup has
    /// the current key.
    async fn probe(&mut self, segments: &[Arc<StoredSegment>]) -> Result<bool> {
        let [full, deltas @ ..] = segments else {
            return Ok(true);
        };
        let read = |repository: &Repository, stored: &StoredSegment| {
            Pages::new(repository, &self.history, vec![Arc::new(stored.last_chunk())]).check()
        };
        let is_opened = self.opened.contains(&full.segment.id);
        if let Some(last) = deltas.last().or(is_opened.then_some(full)) {
            read(&self.repository, last).await?;
        }
        if is_opened {
            return Ok(true);
        }
        let current = self.repository.with_keys(self.repository.keys().first_only());
        if read(&current, full).await.is_err() {
            return read(&self.repository, full).await.map(|()| false);
        }
        self.opened.insert(full.segment.id);
        Ok(true)
    }

    fn problem(&self, catalog: &Catalog, head: Head) -> String {
        let any_key = Planner::new(catalog, Some(head.id)).without_marked(catalog);
        let text = match any_key.plan_through(head.index) {
            Some(_) if self.unreadable.is_empty() => {
                "it is not encrypted with the keys of this member"
            }
            Some(_) => "an object is damaged, or is not encrypted with the keys of this member",
            None if any_key.ranges().is_empty() => "the destination has no usable full backup",
            None => "a delta since the last usable full backup is missing or damaged",
        };
        text.to_owned()
    }

    /// Reads the segments for which `is_due` returns true, and those with a mark. Marks damaged and lost
    /// segments, and removes the marks of sound ones. Ignores losses before `start`, the beginning of the
    /// window. Returns a sentence for each new mark.
    ///
    /// Fails with [`Error::Store`].
    pub async fn scrub(
        &self,
        catalog: &Catalog,
        head: Head,
        start: i64,
        is_due: impl Fn(&StoredSegment) -> bool,
    ) -> Result<Vec<String>> {
        let planner = Planner::new(catalog, Some(head.id));
        let mut findings = Vec::new();
        for (mark, written) in planner.lost() {
            if written >= start && !is_marked(catalog, mark.id) {
                self.repository.mark(&self.history, mark).await?;
                findings
                    .push(format!("some objects of backup segment {:016x} are missing", mark.id));
            }
        }
        let locked: HashSet<u64> = self.locked_for_checks(catalog).await?;
        let mut due: Vec<Arc<StoredSegment>> = Vec::new();
        for stored in planner.segments().filter(|stored| !locked.contains(&stored.segment.id)) {
            if stored.is_whole() && (is_due(stored) || is_marked(catalog, stored.segment.id)) {
                due.push(Arc::clone(stored));
            }
        }
        let damaged = self.find_damage(due.clone()).await?;
        for (mark, error) in &damaged {
            // A cleanup may have removed it since the listing.
            let has_expired = matches!(error, Error::Missing(_))
                && due.iter().any(|stored| stored.segment.id == mark.id && stored.written < start);
            if !is_marked(catalog, mark.id) && !has_expired {
                self.repository.mark(&self.history, *mark).await?;
                findings.push(error.to_string());
            }
        }
        let is_sound = |mark: &&DamageMark| {
            due.iter().any(|stored| stored.segment.id == mark.id)
                && !damaged.iter().any(|(other, _)| other.id == mark.id)
        };
        let stale: Vec<String> =
            catalog.marks.iter().filter(is_sound).map(DamageMark::name).collect();
        self.repository.delete(&self.history, &stale).await?;
        Ok(findings)
    }

    /// Returns the destination for reads that only check objects, so unencrypted ones do no harm.
    fn for_checks(&self) -> Repository {
        let keys = self.repository.keys().clone();
        self.repository.with_keys(keys.allow_unencrypted(true))
    }

    /// Returns the IDs of the segments that cannot be checked, because this member lacks their key.
    async fn locked_for_checks(&self, catalog: &Catalog) -> Result<HashSet<u64>> {
        let repository = self.for_checks();
        let legacy = LegacyKeys::new(&repository, &self.history).locked(catalog).await?;
        Ok(catalog
            .segments
            .iter()
            .map(|stored| stored.segment)
            .filter(|segment| segment.key().is_some_and(|key| !repository.keys().accepts(key)))
            .map(|segment| segment.id)
            .chain(legacy)
            .collect())
    }

    /// Reads segments. Returns those that are unusable.
    async fn find_damage(
        &self,
        mut segments: Vec<Arc<StoredSegment>>,
    ) -> Result<Vec<(DamageMark, Error)>> {
        let repository = self.for_checks();
        let mut damaged = Vec::new();
        while let Err(error) = Pages::in_member(&repository, &self.history, &segments).check().await
        {
            let at = error
                .segment()
                .and_then(|bad| segments.iter().position(|stored| stored.segment == bad))
                .ok_or_else(|| error.clone())?;
            damaged.push((DamageMark::of(&segments[at].segment), error));
            segments.drain(..=at);
        }
        Ok(damaged)
    }

    /// Returns true if a cleanup has objects to remove.
    ///
    /// Fails with [`Error::Store`].
    pub async fn has_expired(
        &mut self,
        catalog: &Catalog,
        head: Head,
        retention: Retention,
    ) -> Result<bool> {
        let locked = self.legacy_keys.locked(catalog).await?;
        Ok(!retention.expired(catalog, head.id, self.repository.keys(), &locked).names.is_empty())
    }

    /// Removes the expired objects. Returns their number. A full backup is read before it replaces an older
    /// one. If it is damaged, it gets a mark, and nothing is removed this time.
    ///
    /// Fails with [`Error::Store`], and that of the damaged full backup.
    pub async fn clean_up(
        &mut self,
        catalog: &Catalog,
        head: Head,
        retention: Retention,
    ) -> Result<usize> {
        let locked = self.legacy_keys.locked(catalog).await?;
        let expired = retention.expired(catalog, head.id, self.repository.keys(), &locked);
        if let Some(base) =
            expired.new_base.filter(|base| self.checked_base != Some(base.segment.id))
        {
            let id = base.segment.id;
            if !self.locked_for_checks(catalog).await?.contains(&id)
                && let Some((mark, error)) = self.find_damage(vec![base]).await?.pop()
            {
                self.repository.mark(&self.history, mark).await?;
                return Err(error);
            }
            self.checked_base = Some(id);
        }
        self.repository.delete(&self.history, &expired.names).await?;
        Ok(expired.names.len())
    }
}

fn is_marked(catalog: &Catalog, id: u64) -> bool {
    catalog.marks.iter().any(|mark| mark.id == id)
}

/// Returns true if `end`, which is not older than the head, is of the head's cluster. A log index does not
/// tell that, because a clone counts on from the same one.
fn has_head(catalog: &Catalog, end: &Segment, head: Head) -> bool {
    let parents: HashMap<u64, u64> =
        catalog.segments.iter().map(|it| (it.segment.id, it.segment.parent)).collect();
    // The head may have been in flight when a full backup began.
    descends(&parents, end.id, head.id)
        || end.kind == Kind::Full && descends(&parents, head.id, end.parent)
}

fn descends(parents: &HashMap<u64, u64>, id: u64, ancestor: u64) -> bool {
    std::iter::successors(Some(id), |id| parents.get(id).copied())
        .take(parents.len() + 1)
        .any(|id| id == ancestor)
}

/// Returns true if a restore without a choice neither ends at the head nor offers it as a branch. Also
/// returns true if a clone has written long after the head, because the clone would take this branch for a
/// dead one.
fn needs_delta(catalog: &Catalog, head: Head) -> bool {
    let is_head =
        |stored: &&Arc<StoredSegment>| stored.segment.id == head.id && stored.is_finished();
    let Some(own) = catalog.segments.iter().find(is_head) else {
        return false;
    };
    let lineage = Planner::new(catalog, None).lineage;
    let branches = lineage.branches.iter().map(|branch| &branch.end);
    let ends: Vec<_> = lineage.head.iter().chain(branches).collect();
    !ends.is_empty() && !ends.iter().any(is_head)
        || ends.iter().any(|end| end.written > own.written + ACTIVE / 2)
}
