//! Builds the content of an index from changes that arrive in order of key, and then of revision.

use super::IndexContent;
use crate::index::key_index::{KeyIndex, KeyState};
use crate::index::key_tree::{Key, TreeLoader};
use crate::integrity::logical_digest::key_change;
use crate::revision::Revision;

#[derive(Default)]
pub(crate) struct IndexLoader {
    content: IndexContent,
    tree: TreeLoader,
    /// The most recent key. It is not yet in the tree, because more of its changes may follow.
    last: Option<(Key, KeyIndex)>,
}

impl IndexLoader {
    pub(crate) fn add_put(&mut self, key: &[u8], key_state: KeyState, lease: i64) {
        self.content.raise_current(key_state.modified.main);
        match &mut self.last {
            Some((last, entry)) if **last == *key => {
                entry.restore(key_state, lease, &mut self.content.orphans);
            }
            _ => self.begin(key, KeyIndex::new(key_state, lease)),
        }
    }

    pub(crate) fn add_tombstone(&mut self, key: &[u8], revision: Revision) {
        self.content.raise_current(revision.main);
        match &mut self.last {
            Some((last, entry)) if **last == *key => {
                entry.restore_tombstone(revision, &mut self.content.orphans);
            }
            _ => self.begin(key, KeyIndex::from_tombstone(revision)),
        }
    }

    fn begin(&mut self, key: &[u8], entry: KeyIndex) {
        self.end_key();
        self.last = Some((key.into(), entry));
    }

    fn end_key(&mut self) {
        if let Some((key, entry)) = self.last.take() {
            let digest = &mut self.content.digest;
            *digest = digest.wrapping_add(key_change(&key, None, entry.latest()));
            self.tree.push(key, entry);
        }
    }

    pub(crate) fn finish(mut self) -> IndexContent {
        self.end_key();
        IndexContent { keys: self.tree.finish(), ..self.content }
    }
}
