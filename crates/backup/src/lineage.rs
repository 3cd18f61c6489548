//! Selects the segments that one cluster has written.
//!
//! Each segment refers to its parent, so the segments form trees. A *lineage*, or trunk, is the path from the
//! newest segment back to the oldest.
//!
//! ```text
//!  full ◄─ delta ◄─ delta ◄─ delta     (lost) ◄─ delta ◄─ delta      the lineage, with a break
//!            ▲        ▲        ▲
//!            │        │        └─ full                                a full backup beside it
//!            │        └─ delta                                        a dead end
//!            └─ delta ◄─ delta                                        a branch
//! ```
//!
//! A segment is *committed* if it is another segment's parent, because writers choose as a parent only an
//! upload that the Raft log has recorded. A *dead end* is an upload that the log never recorded. A log
//! records only one child per segment, so two committed children must come from two clusters, and start a
//! *branch*.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::segment::{Kind, Segment};
use crate::stored::StoredSegment;

/// A sequence of segments that a clone of the cluster has written to the same history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The branch's last segment, whose ID identifies the branch.
    pub end: Arc<StoredSegment>,
    /// True if this branch also matches the caller's selection, which is then ambiguous.
    pub is_candidate: bool,
    /// True if the branch is a single upload that differs from a dead end only in being ahead of the trunk.
    pub(crate) is_only_ahead: bool,
    /// When the branch's first segment was uploaded.
    pub(crate) began: i64,
    /// True if the branch ended before the trunk continued from their fork, as it does after a rollback.
    pub(crate) has_ended_first: bool,
}

/// The segments that one cluster has written, sorted by log index. Some of them may have missing chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lineage {
    pub(crate) deltas: Vec<Arc<StoredSegment>>,
    pub(crate) full_backups: Vec<Arc<StoredSegment>>,
    /// The newest segment of the lineage.
    pub(crate) head: Option<Arc<StoredSegment>>,
    pub(crate) branches: Vec<Branch>,
}

/// The parent links between segments. It includes finished deltas, and segments known to be committed to the
/// Raft log because another segment refers to them or the caller chose them.
struct SegmentGraph<'a> {
    linked_segments: Vec<&'a Arc<StoredSegment>>,
    position_by_id: HashMap<u64, usize>,
    committed_ids: HashSet<u64>,
    /// For each parent of a segment in `linked_segments`, whether one of its children is in `committed_ids`.
    has_committed_child_by_id: HashMap<u64, bool>,
}

impl<'a> SegmentGraph<'a> {
    fn new(catalog: &'a Catalog, chosen_id: Option<u64>) -> SegmentGraph<'a> {
        let segments = catalog.segments.iter();
        let parent_ids = segments.clone().map(|stored| stored.segment.parent);
        let committed_ids: HashSet<u64> = parent_ids.chain(chosen_id).collect();
        let linked_segments: Vec<_> = segments
            .filter(|stored| {
                stored.segment.kind == Kind::Delta && stored.is_finished()
                    || committed_ids.contains(&stored.segment.id)
            })
            .collect();
        let mut position_by_id = HashMap::new();
        let mut has_committed_child_by_id = HashMap::new();
        for (position, stored) in linked_segments.iter().enumerate() {
            let Segment { id, parent, .. } = stored.segment;
            position_by_id.insert(id, position);
            *has_committed_child_by_id.entry(parent).or_insert(false) |=
                committed_ids.contains(&id);
        }
        SegmentGraph { linked_segments, position_by_id, committed_ids, has_committed_child_by_id }
    }

    fn segment(&self, position: usize) -> &Segment {
        &self.linked_segments[position].segment
    }

    fn parent(&self, position: usize) -> Option<usize> {
        self.position_by_id
            .get(&self.segment(position).parent)
            .copied()
            .filter(|parent| *parent < position)
    }

    fn has_committed_child(&self, id: u64) -> bool {
        self.has_committed_child_by_id.get(&id) == Some(&true)
    }

    fn is_dead_end(&self, position: usize) -> bool {
        let segment = self.segment(position);
        !self.committed_ids.contains(&segment.id) && self.has_committed_child(segment.parent)
    }

    /// Returns `id` and the IDs of all segments that descend from that segment.
    fn descendants(&self, id: u64) -> HashSet<u64> {
        let mut ids = HashSet::from([id]);
        for stored in &self.linked_segments {
            if ids.contains(&stored.segment.parent) {
                ids.insert(stored.segment.id);
            }
        }
        ids
    }

    /// Returns the position of a segment's parent. If the parent is lost, returns the newest earlier segment
    /// that could have preceded the gap.
    fn predecessor(&self, position: usize) -> Option<usize> {
        let segment = self.segment(position);
        let revision = match segment.kind {
            Kind::Delta => segment.since,
            Kind::Full => segment.revision,
        };
        let can_precede = |earlier: &usize| {
            let end = self.segment(*earlier);
            end.revision <= revision
                && !self.has_committed_child(end.id)
                && !self.is_dead_end(*earlier)
        };
        self.parent(position).or_else(|| {
            if segment.parent == 0 { None } else { (0..position).rev().find(can_precede) }
        })
    }
}

/// Returns true if `segment` and `trunk` can come from the same Raft log, in which revisions never decrease
/// as the index grows.
fn is_consistent(trunk: &[Segment], segment: &Segment) -> bool {
    let earlier_end = trunk.partition_point(|other| other.index <= segment.index);
    let later_start = trunk.partition_point(|other| other.index < segment.index);
    trunk[..earlier_end].last().is_none_or(|other| other.revision <= segment.revision)
        && trunk.get(later_start).is_none_or(|other| other.revision >= segment.revision)
}

impl Lineage {
    /// Selects the lineage that contains the segment with the ID `chosen_id`. If `chosen_id` is `None` or
    /// unknown to the catalog, selects the newest lineage.
    pub(crate) fn select(catalog: &Catalog, chosen_id: Option<u64>) -> Lineage {
        let graph = SegmentGraph::new(catalog, chosen_id);
        let chosen_id = chosen_id.filter(|id| {
            graph.position_by_id.contains_key(id)
                || graph.has_committed_child_by_id.contains_key(id)
        });
        let candidate_ids = chosen_id.map(|id| graph.descendants(id));
        let is_candidate = |id: u64| candidate_ids.as_ref().is_none_or(|ids| ids.contains(&id));
        // Find the newest eligible segment, and follow its parent links back to the oldest. That path is the
        // trunk.
        let head = (0..graph.linked_segments.len()).rev().find(|position| {
            is_candidate(graph.segment(*position).id) && !graph.is_dead_end(*position)
        });
        let mut trunk_positions: Vec<usize> =
            std::iter::successors(head, |position| graph.predecessor(*position)).collect();
        trunk_positions.reverse();
        let trunk: Vec<Segment> =
            trunk_positions.iter().map(|position| *graph.segment(*position)).collect();
        let is_off_trunk = |position: &usize| trunk_positions.binary_search(position).is_err();
        let mut branches = Vec::new();
        let mut fork_ids = HashSet::new();
        for position in (0..graph.linked_segments.len()).rev().filter(is_off_trunk) {
            let end = graph.segment(position);
            // Decide whether a second cluster wrote this segment, which is not on the trunk. The only
            // harmless case is a lone, childless segment whose revision is consistent with the trunk: two
            // members uploaded at once, and the Raft log recorded the other upload.
            let is_foreign = graph.committed_ids.contains(&end.id)
                || graph.parent(position).filter(is_off_trunk).is_some()
                || !is_consistent(&trunk, end);
            let is_branch =
                is_foreign || trunk.last().is_some_and(|head| end.revision > head.revision);
            // Report each branch once, at its tip, and remember where it leaves the trunk.
            if is_branch && !graph.has_committed_child_by_id.contains_key(&end.id) {
                let branch_positions = std::iter::successors(Some(position), |position| {
                    graph.parent(*position).filter(is_off_trunk)
                });
                let first = graph.linked_segments[branch_positions.last().unwrap_or(position)];
                fork_ids.insert(first.segment.parent);
                let mut siblings = (trunk_positions.iter())
                    .map(|position| graph.linked_segments[*position])
                    .filter(|stored| stored.segment.parent == first.segment.parent);
                let last = graph.linked_segments[position];
                branches.push(Branch {
                    end: Arc::clone(last),
                    began: first.written,
                    has_ended_first: siblings.any(|sibling| last.written <= sibling.written),
                    is_candidate: is_candidate(end.id),
                    is_only_ahead: !is_foreign,
                });
            }
        }
        let trunk_segments =
            trunk_positions.iter().map(|position| Arc::clone(graph.linked_segments[*position]));
        Lineage {
            deltas: trunk_segments.filter(|stored| stored.segment.kind == Kind::Delta).collect(),
            full_backups: select_full_backups(catalog, &graph, &trunk, &fork_ids),
            head: head.map(|position| Arc::clone(graph.linked_segments[position])),
            branches,
        }
    }
}

/// Returns the full backups of the cluster that wrote `trunk`. `fork_ids` are the segments at which clones
/// branched off. A full backup that is not on `trunk` and has such a parent could belong to either cluster,
/// so it is left out.
fn select_full_backups(
    catalog: &Catalog,
    graph: &SegmentGraph<'_>,
    trunk: &[Segment],
    fork_ids: &HashSet<u64>,
) -> Vec<Arc<StoredSegment>> {
    let trunk_ids: HashSet<u64> =
        trunk.iter().flat_map(|segment| [segment.id, segment.parent]).collect();
    let belongs_to_trunk = |stored: &&Arc<StoredSegment>| {
        let full = &stored.segment;
        if graph.position_by_id.contains_key(&full.id) {
            return trunk_ids.contains(&full.id);
        }
        let is_attached = trunk_ids.contains(&full.parent) && !fork_ids.contains(&full.parent);
        stored.is_finished() && (is_attached || fork_ids.is_empty()) && is_consistent(trunk, full)
    };
    catalog
        .segments
        .iter()
        .filter(|stored| stored.segment.kind == Kind::Full)
        .filter(belongs_to_trunk)
        .cloned()
        .collect()
}
