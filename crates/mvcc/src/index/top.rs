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

/// Restricts a read to the first `count` pairs in an order. Ties go to the smaller key in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Top {
    pub field: SortField,
    pub is_descending: bool,
    pub count: usize,
}

/// The best keys of a scan so far. Of each it keeps an `E`, which need not contain the key.
pub(crate) struct Selection<E> {
    /// For each entry: its rank, its position in the scan, and its index in `entries`. The worst is on top.
    ranks: BinaryHeap<(i64, i64, usize)>,
    /// Each with its position in the scan.
    entries: Vec<(i64, E)>,
    scanned: i64,
}

impl<E> Default for Selection<E> {
    fn default() -> Self {
        Selection { ranks: BinaryHeap::new(), entries: Vec::new(), scanned: 0 }
    }
}

impl<E> Selection<E> {
    /// Considers the next key of a scan in key order. Calls `make_entry` if it is among the best so far.
    pub(crate) fn offer(&mut self, top: Top, state: KeyState, make_entry: impl FnOnce() -> E) {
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
            self.entries.push((self.scanned, make_entry()));
        } else if let Some(mut worst) = self.ranks.peek_mut()
            && rank < worst.0
        {
            let (_, _, index) = *worst;
            *worst = (rank, self.scanned, index);
            self.entries[index] = (self.scanned, make_entry());
        }
    }

    /// Returns the entries of the selected keys, in key order.
    pub(crate) fn into_entries(mut self) -> impl Iterator<Item = E> {
        self.entries.sort_unstable_by_key(|(position, _)| *position);
        self.entries.into_iter().map(|(_, entry)| entry)
    }
}
