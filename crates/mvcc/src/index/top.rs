//! Selects the first keys of a range in another order than ascending by key, without reading their values.

use std::collections::BinaryHeap;

use super::key_index::KeyState;

/// A property of a key-value pair that the index knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortField {
    Key,
    Version,
    Created,
    Modified,
}

/// Restricts a read to the first `count` pairs in an order. Ties go to the smaller key in both directions, as
/// in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Top {
    pub field: SortField,
    pub is_descending: bool,
    pub count: usize,
}

/// A key with what a scan of the index reports about it.
pub(crate) struct Entry {
    pub(crate) key: Vec<u8>,
    pub(crate) state: KeyState,
    pub(crate) lease: Option<i64>,
}

/// The best keys of a scan so far.
#[derive(Default)]
pub(crate) struct Selection {
    /// For each entry: its rank, its position in the scan, and its index in `entries`. The worst is on top.
    ranks: BinaryHeap<(i64, i64, usize)>,
    entries: Vec<Entry>,
    scanned: i64,
}

impl Selection {
    /// Considers the next key of a scan in key order.
    pub(crate) fn offer(&mut self, top: Top, key: &[u8], state: KeyState, lease: Option<i64>) {
        self.scanned += 1;
        let value = match top.field {
            SortField::Key => self.scanned,
            SortField::Version => state.version,
            SortField::Created => state.created,
            SortField::Modified => state.modified.main,
        };
        let rank = if top.is_descending { !value } else { value };
        if self.entries.len() < top.count {
            self.ranks.push((rank, self.scanned, self.entries.len()));
            self.entries.push(Entry { key: key.to_vec(), state, lease });
        } else if let Some(mut worst) = self.ranks.peek_mut()
            && rank < worst.0
        {
            let (_, _, index) = *worst;
            *worst = (rank, self.scanned, index);
            let entry = &mut self.entries[index];
            key.clone_into(&mut entry.key);
            entry.state = state;
            entry.lease = lease;
        }
    }

    /// Returns the selected keys in key order.
    pub(crate) fn into_entries(mut self) -> Vec<Entry> {
        self.entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        self.entries
    }
}
