//! Selects the segments that one cluster has written.
//!
//! Each segment names its parent, so the segments form trees. The *lineage* is the way back from a head.
//!
//! ```text
//!  full ◄─ delta ◄─ delta ◄─ delta     (lost) ◄─ delta ◄─ delta      the lineage, with a break
//!            ▲        ▲        ▲
//!            │        │        └─ full                                a full backup beside it
//!            │        └─ delta                                        a dead end
//!            └─ delta ◄─ delta                                        a branch
//! ```
//!
//! A segment is *committed* if another one names it, because writers name only what the cluster's log has
//! accepted. A *dead end* is an upload that the log has not accepted. One log accepts one child of a segment,
//! so two committed children prove two clusters: a *branch*.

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
    /// True if the choice of the caller fits this branch, too.
    pub is_candidate: bool,
}

/// The segments of one cluster, by log index. They may lack chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lineage {
    pub(crate) deltas: Vec<Arc<StoredSegment>>,
    pub(crate) fulls: Vec<Arc<StoredSegment>>,
    /// The last segment of the way back.
    pub(crate) head: Option<Arc<StoredSegment>>,
    pub(crate) branches: Vec<Branch>,
}

/// The segments that can be on the way back from a head: deltas, and committed full backups.
struct Forest<'a> {
    nodes: Vec<&'a Arc<StoredSegment>>,
    positions: HashMap<u64, usize>,
    committed: HashSet<u64>,
    /// The IDs that have a child in `nodes`, with true if one of their children is committed.
    parents: HashMap<u64, bool>,
}

impl<'a> Forest<'a> {
    fn new(catalog: &'a Catalog, chosen: Option<u64>) -> Forest<'a> {
        let segments = catalog.segments.iter();
        let parents = segments.clone().map(|stored| stored.segment.parent);
        let committed: HashSet<u64> = parents.chain(chosen).collect();
        let nodes: Vec<_> = segments
            .filter(|stored| {
                stored.segment.kind == Kind::Delta && stored.is_finished()
                    || committed.contains(&stored.segment.id)
            })
            .collect();
        let mut positions = HashMap::new();
        let mut parents = HashMap::new();
        for (at, stored) in nodes.iter().enumerate() {
            let Segment { id, parent, .. } = stored.segment;
            positions.insert(id, at);
            *parents.entry(parent).or_insert(false) |= committed.contains(&id);
        }
        Forest { nodes, positions, committed, parents }
    }

    fn segment(&self, at: usize) -> &Segment {
        &self.nodes[at].segment
    }

    fn parent(&self, at: usize) -> Option<usize> {
        self.positions.get(&self.segment(at).parent).copied().filter(|parent| *parent < at)
    }

    fn has_committed_child(&self, id: u64) -> bool {
        self.parents.get(&id) == Some(&true)
    }

    fn is_dead_end(&self, at: usize) -> bool {
        let segment = self.segment(at);
        !self.committed.contains(&segment.id) && self.has_committed_child(segment.parent)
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

    /// Returns the segment before another one. After a break it is the last end that fits.
    fn previous(&self, at: usize) -> Option<usize> {
        let segment = self.segment(at);
        let revision = match segment.kind {
            Kind::Delta => segment.since,
            Kind::Full => segment.revision,
        };
        let fits = |earlier: &usize| {
            let end = self.segment(*earlier);
            end.revision <= revision
                && !self.has_committed_child(end.id)
                && !self.is_dead_end(*earlier)
        };
        self.parent(at)
            .or_else(|| if segment.parent == 0 { None } else { (0..at).rev().find(fits) })
    }
}

/// Returns true if one log can have led to `segment` and to all of `trunk`: revisions ascend with the index.
fn is_consistent(trunk: &[Segment], segment: &Segment) -> bool {
    let before = trunk.partition_point(|other| other.index <= segment.index);
    let after = trunk.partition_point(|other| other.index < segment.index);
    trunk[..before].last().is_none_or(|other| other.revision <= segment.revision)
        && trunk.get(after).is_none_or(|other| other.revision >= segment.revision)
}

impl Lineage {
    /// Selects the lineage through the segment with the ID `chosen`. Selects the newest one for `None`, and
    /// if the catalog knows nothing of that segment.
    pub(crate) fn select(catalog: &Catalog, chosen: Option<u64>) -> Lineage {
        let forest = Forest::new(catalog, chosen);
        let chosen = chosen
            .filter(|id| forest.positions.contains_key(id) || forest.parents.contains_key(id));
        let candidates = chosen.map(|id| forest.descendants(id));
        let is_candidate = |id: u64| candidates.as_ref().is_none_or(|ids| ids.contains(&id));
        let head = (0..forest.nodes.len())
            .rev()
            .find(|at| is_candidate(forest.segment(*at).id) && !forest.is_dead_end(*at));
        let mut way: Vec<usize> = std::iter::successors(head, |at| forest.previous(*at)).collect();
        way.reverse();
        let trunk: Vec<Segment> = way.iter().map(|at| *forest.segment(*at)).collect();
        let is_outside = |at: &usize| way.binary_search(at).is_err();
        let mut branches = Vec::new();
        let mut forks = HashSet::new();
        for at in (0..forest.nodes.len()).rev().filter(is_outside) {
            let end = forest.segment(at);
            let is_branch = forest.committed.contains(&end.id)
                || forest.parent(at).filter(is_outside).is_some()
                || !is_consistent(&trunk, end)
                || trunk.last().is_some_and(|head| end.revision > head.revision);
            if is_branch && !forest.parents.contains_key(&end.id) {
                let outside =
                    std::iter::successors(Some(at), |at| forest.parent(*at).filter(is_outside));
                forks.extend(outside.last().map(|first| forest.segment(first).parent));
                branches.push(Branch {
                    end: Arc::clone(forest.nodes[at]),
                    is_candidate: is_candidate(end.id),
                });
            }
        }
        let on_way = way.iter().map(|at| Arc::clone(forest.nodes[*at]));
        Lineage {
            deltas: on_way.filter(|stored| stored.segment.kind == Kind::Delta).collect(),
            fulls: fulls(catalog, &forest, &trunk, &forks),
            head: head.map(|at| Arc::clone(forest.nodes[at])),
            branches,
        }
    }
}

/// Returns the full backups in `trunk` and beside it. `forks` are the IDs at which branches begin. A full
/// backup beside a fork may be of either cluster, so it counts for neither.
fn fulls(
    catalog: &Catalog,
    forest: &Forest<'_>,
    trunk: &[Segment],
    forks: &HashSet<u64>,
) -> Vec<Arc<StoredSegment>> {
    let own: HashSet<u64> = trunk.iter().flat_map(|segment| [segment.id, segment.parent]).collect();
    let belongs = |stored: &&Arc<StoredSegment>| {
        let full = &stored.segment;
        if forest.positions.contains_key(&full.id) {
            return own.contains(&full.id);
        }
        let is_beside = own.contains(&full.parent) && !forks.contains(&full.parent);
        stored.is_finished() && (is_beside || forks.is_empty()) && is_consistent(trunk, full)
    };
    catalog
        .segments
        .iter()
        .filter(|stored| stored.segment.kind == Kind::Full)
        .filter(belongs)
        .cloned()
        .collect()
}
