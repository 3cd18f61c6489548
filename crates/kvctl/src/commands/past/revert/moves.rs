//! Recognises moves, so that a revert does not remove the last copy of a moved value.
//!
//! The history does not mark a move. It shows a deleted key, the *source*, and a written key with the same
//! value and lease, the *copy*. Many keys may share a value, so their names decide which belong together.
//! After a wrong match, the value is kept under another key, or a key is kept that could have gone.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use kvd_client::KeyValue;

use crate::commands::past::changes::Change;

/// Sources and copies that cannot be told apart. Usually, there is one of each.
#[derive(Default)]
pub(super) struct Move {
    sources: Vec<KeyValue>,
    pub(super) copies: Vec<KeyValue>,
}

/// Finds the moves between two `folders`. `source_changes` are all changes in the folder of the sources
/// since `changes` began, because a later `mv` may have deleted the sources.
pub(super) fn between(
    folders: [&[u8]; 2],
    changes: &[Change],
    source_changes: &[Change],
) -> Vec<Move> {
    let mut candidates = find_candidates(changes);
    candidates.sources.extend(source_changes.iter().filter_map(deleted_pair).cloned());
    take_matches(&mut candidates, |key| {
        folders
            .iter()
            .filter(|folder| key.starts_with(folder))
            .map(|folder| folder.len())
            .max()
            .unwrap_or(0)
    })
}

/// Finds the moves between unknown folders by the last segment of their keys, and then the renamed keys.
/// `coincidences` are known not to be copies.
pub(super) fn anywhere(changes: &[Change], coincidences: &HashSet<Bytes>) -> Vec<Move> {
    let mut candidates = find_candidates(changes);
    candidates.copies.retain(|kv| !coincidences.contains(&kv.key));
    let mut moves = take_matches(&mut candidates, folder_len);
    moves.extend(take_matches(&mut candidates, <[u8]>::len));
    moves
}

/// Returns the length of a key without its last segment.
pub(super) fn folder_len(key: &[u8]) -> usize {
    key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)
}

fn find_candidates(changes: &[Change]) -> Move {
    Move {
        sources: changes.iter().filter_map(deleted_pair).cloned().collect(),
        copies: changes.iter().filter_map(|change| change.after.clone()).collect(),
    }
}

/// Returns the old pair if its key was deleted, even if the key was then created again.
pub(super) fn deleted_pair(change: &Change) -> Option<&KeyValue> {
    let old = change.before.as_ref()?;
    let is_deleted =
        change.after.as_ref().is_none_or(|kv| kv.create_revision != old.create_revision);
    is_deleted.then_some(old)
}

/// Removes and returns the sources and copies that differ only in the first `folder_len` bytes of their keys.
fn take_matches(candidates: &mut Move, folder_len: impl Fn(&[u8]) -> usize) -> Vec<Move> {
    if candidates.sources.is_empty() || candidates.copies.is_empty() {
        return Vec::new();
    }
    let identity =
        |kv: &KeyValue| (kv.key.slice(folder_len(&kv.key)..), kv.value.clone(), kv.lease);
    let mut groups = HashMap::<_, Move>::new();
    for source in candidates.sources.drain(..) {
        groups.entry(identity(&source)).or_default().sources.push(source);
    }
    for copy in std::mem::take(&mut candidates.copies) {
        match groups.get_mut(&identity(&copy)) {
            Some(group) => group.copies.push(copy),
            None => candidates.copies.push(copy),
        }
    }
    let (unmatched, moves): (Vec<_>, _) =
        groups.into_values().partition(|group| group.copies.is_empty());
    candidates.sources.extend(unmatched.into_iter().flat_map(|group| group.sources));
    moves
}

/// Selects a copy to keep for each source that neither `planned` nor `undone` restores. Returns the key of
/// each such copy, with the key of its source.
pub(super) fn find_last_copies(
    moves: &[Move],
    planned: &[Change],
    undone: &[Change],
) -> HashMap<Bytes, Bytes> {
    let planned_keys: HashSet<_> = planned.iter().map(|change| &change.key).collect();
    let restored: HashSet<_> = planned
        .iter()
        .chain(undone)
        .filter_map(|change| change.before.as_ref())
        .map(|kv| (&kv.key, &kv.value))
        .collect();
    // Each source is held with the index of its move.
    let mut missing_sources = Vec::new();
    let mut restored_sources = HashMap::new();
    for (index, moved) in moves.iter().enumerate() {
        for source in &moved.sources {
            if restored.contains(&(&source.key, &source.value)) {
                restored_sources.insert(&source.key, (index, &source.key));
            } else {
                missing_sources.push((index, &source.key));
            }
        }
    }
    let mut copies_by_move = HashMap::new();
    let mut last_copies = HashMap::new();
    while let Some((index, source)) = missing_sources.pop() {
        let copies = copies_by_move.entry(index).or_insert_with(|| {
            let keys = moves[index].copies.iter().map(|kv| &kv.key);
            keys.filter(|key| planned_keys.contains(key)).map(|key| (reversed(key), key)).collect()
        });
        if let Some(copy) = take_closest(copies, source) {
            last_copies.insert(copy.clone(), source.clone());
            // A kept copy does not get its old value back, which may itself have been moved.
            missing_sources.extend(restored_sources.remove(copy));
        }
    }
    last_copies
}

/// Removes and returns the key that shares the longest suffix with `source`. `copies` is indexed by reversed
/// keys, so that key is next to the reversed source.
pub(super) fn take_closest<'k>(
    copies: &mut BTreeMap<Vec<u8>, &'k Bytes>,
    source: &[u8],
) -> Option<&'k Bytes> {
    let source = reversed(source);
    let previous = copies.range(..source.clone()).next_back();
    let next = copies.range(source.clone()..).next();
    let closest = previous
        .into_iter()
        .chain(next)
        .map(|(key, _)| key.clone())
        .max_by_key(|key| key.iter().zip(&source).take_while(|(a, b)| a == b).count())?;
    copies.remove(&closest)
}

pub(super) fn reversed(key: &[u8]) -> Vec<u8> {
    key.iter().rev().copied().collect()
}
