//! Finds a key's place in one node of the tree.
//!
//! Each key has an allocation of its own, so most of a search is spent waiting for memory. An inner node
//! therefore keeps four bytes of each separator key inline, taken from after the prefix that all its
//! separators share. Only separators that tie on those bytes are read.
//!
//! ```text
//!  separators      /pods/api-7   /pods/db-0   /pods/web-3      shared prefix: /pods/
//!  abbreviations         api-          db-0         web-
//! ```
//!
//! Leaves have no abbreviations, because those would take memory for every key.

use std::cmp::Ordering;

use super::{Child, Key};
use crate::index::key_index::KeyIndex;

/// The part of a separator key that distinguishes it from its siblings in most comparisons.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Abbreviation {
    /// The length of a prefix that all separators of the node share. Siblings have the same value.
    prefix_length: u32,
    /// The [`leading_bytes`] after that prefix.
    bytes: u32,
}

/// Recomputes the abbreviations of a node's children. Call it after adding a child; after removing one, the
/// others remain valid.
pub(super) fn abbreviate(children: &mut [Child]) {
    // The first child's separator is never compared.
    let [_, others @ ..] = children else { return };
    let (Some(lowest), Some(highest)) = (others.first(), others.last()) else { return };
    let shared = lowest.first.iter().zip(&highest.first).take_while(|(a, b)| a == b).count();
    let prefix_length = u32::try_from(shared).unwrap_or(u32::MAX);
    for child in others {
        let bytes = leading_bytes(&child.first[prefix_length as usize..]);
        child.abbreviation = Abbreviation { prefix_length, bytes };
    }
}

/// Returns the first four bytes as a number, padded with zeros. A smaller number implies a smaller key.
fn leading_bytes(key: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|at| key.get(at).copied().unwrap_or(0)))
}

/// Returns the index of the child that contains `key`, or would contain it.
pub(super) fn child_of(children: &[Child], key: &[u8]) -> usize {
    let [_, others @ ..] = children else { return 0 };
    let Some(lowest) = others.first() else { return 0 };
    let prefix = &lowest.first[..lowest.abbreviation.prefix_length as usize];
    let Some(rest) = key.strip_prefix(prefix) else {
        return if key < prefix { 0 } else { others.len() };
    };
    let bytes = leading_bytes(rest);
    let is_above_key = |child: &Child| match child.abbreviation.bytes.cmp(&bytes) {
        Ordering::Equal => *child.first > *key,
        order => order.is_gt(),
    };
    others.iter().position(is_above_key).unwrap_or(others.len())
}

/// Returns the index of `key` in a leaf, or the index at which to insert it. The search is linear: a binary
/// search would stall on each key, whereas here the CPU prefetches them.
pub(super) fn search(entries: &[(Key, KeyIndex)], key: &[u8]) -> Result<usize, usize> {
    for (at, (other, _)) in entries.iter().enumerate() {
        match key.cmp(other) {
            Ordering::Greater => {}
            Ordering::Equal => return Ok(at),
            Ordering::Less => return Err(at),
        }
    }
    Err(entries.len())
}

#[cfg(test)]
mod tests {
    use kvd_base::seed::seed;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::Node;
    use super::*;

    /// Short keys from few bytes often tie, end in zeros, or are prefixes of each other.
    fn random_key(random: &mut StdRng, prefix: &[u8]) -> Key {
        let length = random.random_range(0..7);
        let rest = (0..length).map(|_| [0, 0, 1, 255][random.random_range(0..4)]);
        prefix.iter().copied().chain(rest).collect()
    }

    #[test]
    fn abbreviations_lead_to_the_same_child_as_whole_keys() {
        let mut random = StdRng::seed_from_u64(seed());
        for count in (0..2000).map(|round| round % 10) {
            let prefix = random_key(&mut random, &[]);
            let mut separators =
                Vec::from_iter((0..count).map(|_| random_key(&mut random, &prefix)));
            separators.sort();
            separators.dedup();
            let unused = random_key(&mut random, &[]);
            let keys = std::iter::once(unused).chain(separators.clone());
            let mut children = Vec::from_iter(keys.map(|key| Child::new(key, Node::default())));
            abbreviate(&mut children);
            for kept in 0..=prefix.len() {
                let key = random_key(&mut random, &prefix[..kept]);
                let expected = separators.partition_point(|separator| *separator <= key);
                assert_eq!(child_of(&children, &key), expected, "{key:?} in {separators:?}");
            }
        }
    }
}
