//! Finds the segments that restore a point. Restore, status, verification and retention all ask this planner.
//!
//! A *chain* is a full backup and the deltas after it, up to the first missing one. Its first delta may
//! overlap the full backup, and may have any parent that is not newer than the full backup. It therefore does
//! not matter which deltas were in flight when the full backup began.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use crate::catalog::{Catalog, DamageMark};
use crate::error::{Error, Result};
use crate::key::{KeyId, Keyring};
use crate::lineage::{Branch, Lineage};
use crate::segment::Segment;
use crate::stored::StoredSegment;

/// The segments that must be read to restore a particular revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// A full backup, and the deltas to read after it.
    pub segments: Vec<Arc<StoredSegment>>,
    /// The revision to restore. Later records are left out.
    pub revision: i64,
    /// True if a delta is missing right after the full backup. All keys can be restored, but changes to
    /// leases or users in that delta may be lost.
    pub may_lack_edits: bool,
}

/// Revisions that can be restored with their leases, users and roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestorableRange {
    /// The first revision.
    pub first: i64,
    /// The last revision.
    pub last: i64,
    /// The time of the first revision, in seconds since 1970.
    pub from: i64,
    /// The time of the last revision.
    pub until: i64,
}

/// A full backup and the deltas after it.
pub(crate) struct Chain<'a> {
    pub(crate) full: &'a Arc<StoredSegment>,
    pub(crate) deltas: &'a [Arc<StoredSegment>],
    may_lack_edits: bool,
}

impl<'a> Chain<'a> {
    pub(crate) fn end(&self) -> &'a StoredSegment {
        self.deltas.last().unwrap_or(self.full)
    }

    /// Returns the plan that restores `revision` from this chain. It includes the deltas that start at
    /// `revision`, because they may change leases or users without creating a revision.
    fn plan(&self, revision: i64) -> Plan {
        let deltas = self.deltas.iter().take_while(|delta| delta.segment.since <= revision);
        Plan {
            segments: std::iter::once(self.full).chain(deltas).cloned().collect(),
            revision,
            may_lack_edits: self.may_lack_edits,
        }
    }
}

/// Specifies what may be missing between a full backup and the first delta that is replayed after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkRequirement {
    /// No change is missing between the full backup and the delta.
    Exact,
    /// No revision is missing between the full backup and the delta, but changes to leases or users may be.
    Records,
}

/// Plans restores from the segments of one cluster.
#[derive(Clone, Debug)]
pub struct Planner {
    pub(crate) lineage: Lineage,
    /// The IDs of segments that cannot be read.
    excluded_ids: HashSet<u64>,
}

impl Planner {
    /// Creates a planner for the lineage that contains the segment with the ID `chosen_id`, or for the newest
    /// lineage if it is `None`.
    pub fn new(catalog: &Catalog, chosen_id: Option<u64>) -> Planner {
        Planner { lineage: Lineage::select(catalog, chosen_id), excluded_ids: HashSet::new() }
    }

    /// Excludes the segments with these IDs from all plans.
    pub fn without(mut self, ids: impl IntoIterator<Item = u64>) -> Planner {
        self.excluded_ids.extend(ids);
        self
    }

    /// Excludes the segments that a verification has marked as damaged.
    pub fn without_marked(self, catalog: &Catalog) -> Planner {
        self.without(catalog.marks.iter().map(|mark| mark.id))
    }

    /// Excludes the segments whose encryption key is not in `keys`.
    pub fn with_keys(self, keys: &Keyring) -> Planner {
        let undecryptable_ids: Vec<u64> = self
            .segments()
            .filter(|stored| stored.key().is_some_and(|key| !keys.accepts(key)))
            .map(|stored| stored.segment.id)
            .collect();
        self.without(undecryptable_ids)
    }

    /// Excludes the segments that were written with `key`.
    pub(crate) fn without_key(self, key: KeyId) -> Planner {
        let segments = self.segments().filter(|stored| stored.key() == Some(key));
        let ids = Vec::from_iter(segments.map(|stored| stored.segment.id));
        self.without(ids)
    }

    /// Implements [`History::up_to`](crate::History::up_to). No run may span `index`.
    pub(crate) fn up_to(mut self, index: u64) -> Result<Planner> {
        if !self.segments().any(|stored| stored.segment.index == index) {
            return Err(Error::Unrestorable(format!(
                "no upload ends at log index {index}: use the --log-index that was printed when you \
                 restored the first member"
            )));
        }
        for segments in [&mut self.lineage.full_backups, &mut self.lineage.deltas] {
            segments.retain(|stored| stored.segment.index <= index);
        }
        Ok(self)
    }

    /// If the backup ends with deltas whose full backup was never completed, returns a planner without them.
    /// Those deltas were never restorable, so the newest state is the one before their gap.
    pub fn before_open_gap(&self) -> Option<Planner> {
        let end = self.chains(LinkRequirement::Records).map(|it| it.end().segment.index).max()?;
        let mut uploads = self.segments().filter(|it| it.is_finished()).map(|it| it.segment);
        let orphans = Vec::from_iter(uploads.clone().filter(|it| it.index > end));
        let parent = orphans.first()?.parent;
        if uploads.any(|it| it.id == parent) || !orphans.iter().all(Segment::is_provisional) {
            return None;
        }
        self.clone().up_to(end).ok()
    }

    /// Returns the branches that clones of the cluster have written to this history. Normally there are none.
    pub fn branches(&self) -> &[Branch] {
        &self.lineage.branches
    }

    /// Returns the branches that keep a restore from choosing this lineage without asking.
    pub(crate) fn rival_branches(&self) -> impl Iterator<Item = &Branch> {
        self.branches().iter().filter(|branch| branch.is_candidate)
    }

    /// Returns all segments of the lineage, full backups first, including those with missing chunks.
    pub fn segments(&self) -> impl Iterator<Item = &Arc<StoredSegment>> + Clone {
        self.lineage.full_backups.iter().chain(&self.lineage.deltas)
    }

    /// Returns the newest segment whose upload finished, even if the segment is unreadable.
    pub fn newest(&self) -> Option<&Arc<StoredSegment>> {
        self.segments()
            .filter(|stored| stored.is_finished())
            .max_by_key(|stored| stored.segment.index)
    }

    pub(crate) fn is_usable(&self, stored: &StoredSegment) -> bool {
        stored.has_all_chunks() && !self.excluded_ids.contains(&stored.segment.id)
    }

    /// Returns the chain of each usable full backup, oldest first.
    pub(crate) fn chains(
        &self,
        link: LinkRequirement,
    ) -> impl DoubleEndedIterator<Item = Chain<'_>> {
        self.lineage.full_backups.iter().filter(|full| self.is_usable(full)).map(move |full| {
            let exact_first_delta = self.first_delta(&full.segment, LinkRequirement::Exact);
            let first = exact_first_delta.or_else(|| self.first_delta(&full.segment, link));
            Chain {
                full,
                deltas: &self.lineage.deltas
                    [first.map_or(0..0, |first| self.contiguous_deltas_from(first))],
                may_lack_edits: exact_first_delta.is_none() && first.is_some(),
            }
        })
    }

    /// Returns the position of the delta that continues a full backup.
    fn first_delta(&self, full: &Segment, link: LinkRequirement) -> Option<usize> {
        let deltas = &self.lineage.deltas;
        // The candidates end after the full backup, and begin at or before its revision.
        let start = deltas.partition_point(|delta| delta.segment.index <= full.index);
        let end =
            start + deltas[start..].partition_point(|delta| delta.segment.since <= full.revision);
        let earlier_full_backups =
            self.lineage.full_backups.iter().filter(|other| other.segment.index <= full.index);
        let earlier_segments = earlier_full_backups.chain(&deltas[start.saturating_sub(1)..start]);
        let valid_parent_ids: Vec<u64> =
            earlier_segments.map(|stored| stored.segment.id).chain([full.parent]).collect();
        // Nothing is missing if the delta overlaps the full backup, or follows a segment that the full backup
        // covers.
        let is_exact = |position: &usize| {
            let delta = &deltas[*position].segment;
            delta.since < full.revision || valid_parent_ids.contains(&delta.parent)
        };
        let first = match link {
            // Search backwards: if two members uploaded at once, the discarded delta may precede the delta
            // that the Raft log recorded.
            LinkRequirement::Exact => (start..end).rev().find(is_exact),
            LinkRequirement::Records => (start..end).next(),
        };
        first.filter(|position| self.is_usable(&deltas[*position]))
    }

    /// Returns the positions of a delta and of those that follow it without a break.
    fn contiguous_deltas_from(&self, first: usize) -> Range<usize> {
        let linked = self.lineage.deltas[first..].windows(2).take_while(|pair| {
            pair[1].segment.parent == pair[0].segment.id && self.is_usable(&pair[1])
        });
        first..first + 1 + linked.count()
    }

    /// Returns the revisions that can be restored exactly, oldest first. Revisions between two ranges are a
    /// gap.
    pub fn ranges(&self) -> Vec<RestorableRange> {
        let mut ranges: Vec<RestorableRange> = Vec::new();
        for chain in self.chains(LinkRequirement::Exact) {
            let range = RestorableRange {
                first: chain.full.segment.revision,
                last: chain.end().segment.revision,
                from: chain.full.seconds(),
                until: chain.end().seconds(),
            };
            match ranges.last_mut() {
                Some(previous) if range.last <= previous.last => {}
                Some(previous) if range.first <= previous.last + 1 => {
                    (previous.last, previous.until) = (range.last, range.until)
                }
                _ => ranges.push(range),
            }
        }
        ranges
    }

    /// Returns the revision ranges, as `(first, last)`, whose keys can be restored, though perhaps not their
    /// leases and users. They can be wider than [`Planner::ranges`], because a full backup contains every
    /// revision since the last compaction.
    pub fn record_ranges(&self) -> Vec<(i64, i64)> {
        let mut ranges: Vec<(i64, i64)> = Vec::new();
        for chain in self.chains(LinkRequirement::Records) {
            let first_revision = chain.full.segment.since.max(1);
            let end_revision = chain.end().segment.revision;
            match ranges.last_mut() {
                Some((_, last)) if first_revision <= *last + 1 => *last = end_revision.max(*last),
                _ => ranges.push((first_revision, end_revision)),
            }
        }
        ranges
    }

    /// Returns a list of segments that together contain every record in the backup. A record may be in
    /// several of them.
    pub fn all_records(&self) -> Vec<Arc<StoredSegment>> {
        let mut segments = Vec::new();
        let mut covered_revision = 0;
        for chain in self.chains(LinkRequirement::Records) {
            if chain.end().segment.revision > covered_revision {
                covered_revision = chain.end().segment.revision;
                segments.extend(chain.plan(covered_revision).segments);
            }
        }
        segments
    }

    /// Returns the plan that has every change up to a log index, or `None` if there is none.
    pub fn plan_through(&self, index: u64) -> Option<Plan> {
        let chain = self
            .chains(LinkRequirement::Exact)
            .rev()
            .find(|chain| chain.end().segment.index >= index)?;
        Some(chain.plan(chain.end().segment.revision))
    }

    /// Returns the plan that restores `revision`, or the newest state if `revision` is `None`.
    ///
    /// Fails with [`Error::Unrestorable`], which says what can be restored.
    pub fn plan(&self, revision: Option<i64>) -> Result<Plan> {
        let newest_revision = self.newest().map_or(0, |newest| newest.segment.revision);
        let target_revision = revision.unwrap_or(newest_revision);
        // To restore the newest state, the chain must reach the last delta, which may change leases or users
        // without creating a revision.
        let last_delta = if revision.is_none() { self.lineage.deltas.last() } else { None };
        let required_index = last_delta.map_or(0, |delta| delta.segment.index);
        let covers_target = |chain: &Chain<'_>| {
            let end = &chain.end().segment;
            (chain.full.segment.revision..=end.revision).contains(&target_revision)
                && end.index >= required_index
        };
        let covering_chain = [LinkRequirement::Exact, LinkRequirement::Records]
            .into_iter()
            .find_map(|link| self.chains(link).rev().find(covers_target));
        if let Some(chain) = covering_chain {
            return Ok(chain.plan(target_revision));
        }
        // The target cannot be reached by replaying deltas on an earlier full backup. Try a later full
        // backup, which contains every revision since the store's last compaction.
        let later_full = self
            .chains(LinkRequirement::Exact)
            .map(|chain| chain.full)
            .find(|full| (full.segment.since..full.segment.revision).contains(&target_revision));
        match later_full {
            Some(full) => Ok(Plan {
                segments: vec![Arc::clone(full)],
                revision: target_revision,
                may_lack_edits: false,
            }),
            None => Err(self.unreachable_error(revision, newest_revision)),
        }
    }

    /// Lists the [`Planner::record_ranges`] for an error message. Returns `None` if there are none.
    pub(crate) fn describe_ranges(&self) -> Option<String> {
        let ranges: Vec<String> = self
            .record_ranges()
            .into_iter()
            .map(|(first, last)| format!("{first} to {last}"))
            .collect();
        (!ranges.is_empty()).then(|| ranges.join(", "))
    }

    fn unreachable_error(&self, revision: Option<i64>, newest_revision: i64) -> Error {
        let Some(ranges) = self.describe_ranges() else {
            return Error::Unrestorable(
                "there is no usable full backup, so nothing can be restored".to_owned(),
            );
        };
        let reason = if revision > Some(newest_revision) {
            "the backup ends before that revision"
        } else {
            "some earlier changes are missing in the backup"
        };
        let summary = match revision {
            Some(revision) => format!("revision {revision} cannot be restored"),
            None => format!("the newest state, revision {newest_revision}, cannot be restored"),
        };
        Error::Unrestorable(format!(
            "{summary}: {reason}. Choose one of these with --revision: {ranges}"
        ))
    }

    /// Returns the segments that are wholly or partly missing from the listing, each with its upload time or
    /// that of its successor.
    pub fn lost(&self) -> Vec<(DamageMark, i64)> {
        let mut lost_segments: Vec<_> = self
            .segments()
            .filter(|stored| stored.is_finished() && !stored.has_all_chunks())
            .map(|stored| (DamageMark::of(&stored.segment), stored.written))
            .collect();
        let listed_ids: HashSet<u64> = self
            .segments()
            .filter(|stored| stored.is_finished())
            .map(|stored| stored.segment.id)
            .collect();
        for (position, delta) in self.lineage.deltas.iter().enumerate().skip(1) {
            let Segment { index, parent, .. } = delta.segment;
            if !listed_ids.contains(&parent) && !self.follows_interrupted_upload(position) {
                lost_segments.push((DamageMark { index, id: parent }, delta.written));
            }
        }
        lost_segments
    }

    /// Returns true if the delta at `position`, which must not be 0, is the first after a gap, and the full
    /// backup that it continues was never completed.
    fn follows_interrupted_upload(&self, position: usize) -> bool {
        let deltas = &self.lineage.deltas;
        let previous = deltas[position - 1].segment;
        let delta = deltas[position].segment;
        let next_full = self
            .lineage
            .full_backups
            .iter()
            .find(|full| full.is_finished() && full.segment.index > previous.index)
            .map(|full| full.segment);
        // An ordinary delta proves that a full backup was complete.
        let mut before_next_full = deltas[position..]
            .iter()
            .take_while(|it| next_full.is_none_or(|full| it.segment.index <= full.index));
        delta.is_provisional()
            && !previous.is_provisional()
            && next_full.is_none_or(|full| full.index >= delta.index || full.parent == delta.parent)
            && before_next_full.all(|it| it.segment.is_provisional())
    }
}
