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

/// The end of a lineage that a clone of the cluster has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// Its last segment, whose ID names the branch.
    pub end: Arc<StoredSegment>,
    /// True if this branch also matches the caller's selection, which is then ambiguous.
    pub is_candidate: bool,
}

/// The segments that one cluster has written, sorted by log index. Some of them may have missing chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lineage {
    pub(crate) deltas: Vec<Arc<StoredSegment>>,
    pub(crate) fulls: Vec<Arc<StoredSegment>>,
    /// The newest segment of the lineage.
    pub(crate) head: Option<Arc<StoredSegment>>,
    pub(crate) branches: Vec<Branch>,
}

/// The parent links between the segments that can be part of a lineage: finished deltas and committed
/// segments.
struct Forest<'a> {
    nodes: Vec<&'a Arc<StoredSegment>>,
    position_by_id: HashMap<u64, usize>,
    committed_ids: HashSet<u64>,
    /// Has an entry for each segment ID that a segment in `nodes` refers to as its parent. The value is true
    /// if at least one of those children is in `committed_ids`.
    parents: HashMap<u64, bool>,
}

impl<'a> Forest<'a> {
    fn new(catalog: &'a Catalog, chosen_id: Option<u64>) -> Forest<'a> {
        let segments = catalog.segments.iter();
        let parents = segments.clone().map(|stored| stored.segment.parent);
        let committed_ids: HashSet<u64> = parents.chain(chosen_id).collect();
        let nodes: Vec<_> = segments
            .filter(|stored| {
                stored.segment.kind == Kind::Delta && stored.is_finished()
                    || committed_ids.contains(&stored.segment.id)
            })
            .collect();
        let mut position_by_id = HashMap::new();
        let mut parents = HashMap::new();
        for (position, stored) in nodes.iter().enumerate() {
            let Segment { id, parent, .. } = stored.segment;
            position_by_id.insert(id, position);
            *parents.entry(parent).or_insert(false) |= committed_ids.contains(&id);
        }
        Forest { nodes, position_by_id, committed_ids, parents }
    }

    fn segment(&self, position: usize) -> &Segment {
        &self.nodes[position].segment
    }

    fn parent(&self, position: usize) -> Option<usize> {
        self.position_by_id
            .get(&self.segment(position).parent)
            .copied()
            .filter(|parent| *parent < position)
    }

    fn has_committed_child(&self, id: u64) -> bool {
        self.parents.get(&id) == Some(&true)
    }

    fn is_dead_end(&self, position: usize) -> bool {
        let segment = self.segment(position);
        !self.committed_ids.contains(&segment.id) && self.has_committed_child(segment.parent)
    }

    /// Returns the IDs of a segment and of all that follow it.
    fn descendants(&self, id: u64) -> HashSet<u64> {
        let mut ids = HashSet::from([id]);
        for stored in &self.nodes {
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
        let forest = Forest::new(catalog, chosen_id);
        let chosen_id = chosen_id
            .filter(|id| forest.position_by_id.contains_key(id) || forest.parents.contains_key(id));
        let candidate_ids = chosen_id.map(|id| forest.descendants(id));
        let is_candidate = |id: u64| candidate_ids.as_ref().is_none_or(|ids| ids.contains(&id));
        // Find the newest eligible segment, and follow its parent links back to the oldest. That path is the
        // trunk.
        let head = (0..forest.nodes.len()).rev().find(|position| {
            is_candidate(forest.segment(*position).id) && !forest.is_dead_end(*position)
        });
        let mut trunk_positions: Vec<usize> =
            std::iter::successors(head, |position| forest.predecessor(*position)).collect();
        trunk_positions.reverse();
        let trunk: Vec<Segment> =
            trunk_positions.iter().map(|position| *forest.segment(*position)).collect();
        let is_off_trunk = |position: &usize| trunk_positions.binary_search(position).is_err();
        let mut branches = Vec::new();
        let mut fork_ids = HashSet::new();
        for position in (0..forest.nodes.len()).rev().filter(is_off_trunk) {
            let end = forest.segment(position);
            // Decide whether a second cluster wrote this segment, which is not on the trunk. The only
            // harmless case is a lone, childless segment whose revision is consistent with the trunk: two
            // members uploaded at once, and the Raft log recorded the other upload.
            let is_branch = forest.committed_ids.contains(&end.id)
                || forest.parent(position).filter(is_off_trunk).is_some()
                || !is_consistent(&trunk, end)
                || trunk.last().is_some_and(|head| end.revision > head.revision);
            // Report each branch once, at its tip, and remember where it leaves the trunk.
            if is_branch && !forest.parents.contains_key(&end.id) {
                let branch_positions = std::iter::successors(Some(position), |position| {
                    forest.parent(*position).filter(is_off_trunk)
                });
                fork_ids.extend(branch_positions.last().map(|first| forest.segment(first).parent));
                branches.push(Branch {
                    end: Arc::clone(forest.nodes[position]),
                    is_candidate: is_candidate(end.id),
                });
            }
        }
        let trunk_segments =
            trunk_positions.iter().map(|position| Arc::clone(forest.nodes[*position]));
        Lineage {
            deltas: trunk_segments.filter(|stored| stored.segment.kind == Kind::Delta).collect(),
            fulls: select_full_backups(catalog, &forest, &trunk, &fork_ids),
            head: head.map(|position| Arc::clone(forest.nodes[position])),
            branches,
        }
    }
}

/// Returns the full backups that are on `trunk` or attached to it. `fork_ids` are the IDs at which branches
/// begin. A full backup attached to a fork could belong to either cluster, so it is left out.
fn select_full_backups(
    catalog: &Catalog,
    forest: &Forest<'_>,
    trunk: &[Segment],
    fork_ids: &HashSet<u64>,
) -> Vec<Arc<StoredSegment>> {
    let trunk_ids: HashSet<u64> =
        trunk.iter().flat_map(|segment| [segment.id, segment.parent]).collect();
    let belongs_to_trunk = |stored: &&Arc<StoredSegment>| {
        let full = &stored.segment;
        if forest.position_by_id.contains_key(&full.id) {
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
