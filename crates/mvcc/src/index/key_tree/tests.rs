//! The shape of the tree. `index/tests.rs` tests what it finds and counts.

use kvd_base::seed::seed;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::*;
use crate::index::key_index::KeyState;
use crate::revision::Revision;

/// The size of a tree.
#[derive(Debug, Default)]
struct Shape {
    entries: usize,
    leaves: usize,
    /// Number of entries that the leaves have memory for.
    room: usize,
}

impl KeyTree {
    /// Checks the order of the keys, the depth of the leaves and the tallies.
    pub(crate) fn check(&self) {
        self.shape();
    }

    fn shape(&self) -> Shape {
        let mut shape = Shape::default();
        let mut last = None;
        self.root.check(&mut last, &mut shape);
        let exact = self.root.tally();
        assert_eq!(self.tally.live, exact.live);
        assert!(self.tally.changed >= exact.changed);
        assert!(self.tally.compaction_due <= exact.compaction_due);
        shape
    }
}

impl Node {
    /// Returns the height.
    fn check<'n>(&'n self, last: &mut Option<&'n Key>, shape: &mut Shape) -> usize {
        assert!(self.len() < WIDTH);
        match self {
            Node::Leaf(entries) => {
                for (key, _) in entries {
                    assert!(last.is_none_or(|last| last < key), "{last:?}, {key:?}");
                    *last = Some(key);
                }
                shape.entries += entries.len();
                shape.leaves += 1;
                shape.room += entries.capacity();
                0
            }
            Node::Inner(children) => {
                let heights: Vec<_> = children
                    .iter()
                    .enumerate()
                    .map(|(place, child)| {
                        assert!(child.node.len() > 0);
                        assert!(place == 0 || last.is_none_or(|last| *last < child.first));
                        assert!(place == 0 || child_of(children, &child.first) == place);
                        let height = child.node.check(last, shape);
                        assert!(place == 0 || last.is_some_and(|last| *last >= child.first));
                        let exact = child.node.tally();
                        assert_eq!(child.tally.live, exact.live);
                        assert!(child.tally.changed >= exact.changed);
                        assert!(child.tally.compaction_due <= exact.compaction_due);
                        height
                    })
                    .collect();
                assert!(heights.iter().all(|height| *height == heights[0]));
                heights[0] + 1
            }
        }
    }
}

fn put(tree: &mut KeyTree, key: u32, revision: i64) {
    let key_state =
        KeyState { modified: Revision::new(revision, 0), created: revision, version: 1, length: 1 };
    tree.change(&key.to_be_bytes(), revision, |place| match place {
        KeySlot::Free(vacancy) => vacancy.insert(KeyIndex::new(key_state, 0)),
        KeySlot::Taken(entry) => entry.put(key_state.modified, 0, 1),
    });
}

#[test]
fn nodes_are_well_filled_in_any_order_of_keys() {
    let mut keys: Vec<u32> = (0..5000).collect();
    let fill = |keys: &[u32], least: usize| {
        let mut tree = KeyTree::default();
        (2..).zip(keys).for_each(|(revision, key)| put(&mut tree, *key, revision));
        let shape = tree.shape();
        assert_eq!(shape.entries, 5000);
        assert!(shape.entries * 100 >= shape.room * least, "{shape:?}");
    };
    fill(&keys, 75);
    keys.reverse();
    fill(&keys, 50);
    keys.shuffle(&mut StdRng::seed_from_u64(seed()));
    fill(&keys, 70);
}

#[test]
fn a_tree_shrinks_when_its_keys_are_removed() {
    let mut tree = KeyTree::default();
    for revision in [2, 3] {
        (0..5000).for_each(|key| put(&mut tree, key, revision));
    }
    let mut number = 0;
    let mut last = None;
    // Only every hundredth key stays.
    loop {
        last = tree.compact(3, last.as_deref(), 100, |_, _| {
            number += 1;
            number % 100 == 0
        });
        tree.check();
        if last.is_none() {
            break;
        }
    }
    let shape = tree.shape();
    assert_eq!(shape.entries, 50);
    assert!(shape.leaves <= 50, "{shape:?}");
    assert_eq!(tree.compact(3, None, usize::MAX, |_, _| false), None);
    assert!(matches!(&tree.root, Node::Leaf(entries) if entries.is_empty()));
}

#[test]
fn a_compaction_skips_the_leaves_without_garbage() {
    let mut tree = KeyTree::default();
    (0..5000).for_each(|key| put(&mut tree, key, 2));
    for (key, revision) in [(10, 3), (4000, 4), (2000, 5)] {
        put(&mut tree, key, revision);
    }
    for (at, expected) in [(2, 0), (4, 2), (4, 0), (9, 1)] {
        let mut removed = crate::index::key_index::Removed::default();
        let resume = tree.compact(at, None, 2 * WIDTH, |entry, _| entry.compact(at, &mut removed));
        assert_eq!((resume, removed.records.len()), (None, expected), "at {at}");
        tree.check();
    }
}
