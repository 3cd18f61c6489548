//! An ordered map that takes little more memory than its entries.
//!
//! Each lease has an entry in several maps. Hash tables would all double at the same moment and never shrink,
//! and ascending keys leave a `BTreeMap` half empty. This map keeps its entries in short sorted vectors.

use std::collections::BTreeMap;

const CHUNK_MAX: usize = if cfg!(test) { 8 } else { 64 };
/// A chunk grows by this many entries at a time.
const GROWTH: usize = CHUNK_MAX / 8;

#[derive(Clone, Debug)]
pub struct DenseMap<K, V> {
    /// Each chunk is filed under a lower bound of its keys. No chunk is empty.
    chunks: BTreeMap<K, Vec<(K, V)>>,
    len: usize,
}

impl<K, V> Default for DenseMap<K, V> {
    fn default() -> Self {
        DenseMap { chunks: BTreeMap::new(), len: 0 }
    }
}

fn search<K: Ord, V>(chunk: &[(K, V)], key: &K) -> Result<usize, usize> {
    chunk.binary_search_by(|(other, _)| other.cmp(key))
}

/// Moves a chunk to an allocation of its own size, because allocators rarely free part of one.
fn trim<T>(chunk: &mut Vec<T>) {
    let mut trimmed = Vec::with_capacity(chunk.len());
    trimmed.append(chunk);
    *chunk = trimmed;
}

impl<K: Ord + Copy, V> DenseMap<K, V> {
    /// The approximate memory per entry, with its share of spare capacity and of the tree of chunks.
    pub const ENTRY_BYTES: u64 = size_of::<(K, V)>() as u64 * 9 / 8 + 1;

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        let (_, chunk) = self.chunks.range(..=key).next_back()?;
        Some(&chunk[search(chunk, key).ok()?].1)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (_, chunk) = self.chunks.range_mut(..=key).next_back()?;
        let position = search(chunk, key).ok()?;
        Some(&mut chunk[position].1)
    }

    /// Adds an entry, or replaces its value.
    pub fn insert(&mut self, key: K, value: V) {
        let Some((_, chunk)) = self.chunks.range_mut(..=key).next_back() else {
            let first = self.chunks.pop_first().map(|(_, chunk)| chunk);
            self.chunks.insert(key, first.unwrap_or_default());
            return self.insert(key, value);
        };
        match search(chunk, &key) {
            Ok(position) => chunk[position].1 = value,
            Err(_) if chunk.len() == CHUNK_MAX => {
                let upper = chunk.split_off(CHUNK_MAX / 2);
                trim(chunk);
                let replaced = self.chunks.insert(upper[0].0, upper);
                debug_assert!(replaced.is_none(), "two chunks overlap");
                self.insert(key, value);
            }
            Err(position) => {
                if chunk.len() == chunk.capacity() {
                    chunk.reserve_exact(GROWTH);
                }
                chunk.insert(position, (key, value));
                self.len += 1;
            }
        }
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let mut chunks = self.chunks.range_mut(..=key);
        let (&bound, chunk) = chunks.next_back()?;
        let (_, value) = chunk.remove(search(chunk, key).ok()?);
        self.len -= 1;
        if let Some((_, previous)) = chunks.next_back()
            && previous.len() + chunk.len() <= CHUNK_MAX / 2
        {
            previous.reserve_exact(chunk.len());
            previous.append(chunk);
        }
        if chunk.is_empty() {
            self.chunks.remove(&bound);
        } else if chunk.capacity() - chunk.len() > GROWTH {
            trim(chunk);
        }
        debug_assert_eq!(self.len == 0, self.chunks.is_empty(), "the entries are miscounted");
        Some(value)
    }

    /// Iterates in key order.
    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.chunks.values().flatten().map(|(key, value)| (*key, value))
    }

    /// Iterates in key order over the keys from `first` on.
    pub fn iter_from(&self, first: K) -> impl Iterator<Item = (K, &V)> {
        let bound = self.chunks.range(..=first).next_back().map_or(first, |(bound, _)| *bound);
        (self.chunks.range(bound..))
            .flat_map(|(_, chunk)| chunk)
            .map(|(key, value)| (*key, value))
            .skip_while(move |(key, _)| *key < first)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_dense_map_agrees_with_a_plain_map(
            steps in prop::collection::vec((0..60, any::<Option<u8>>()), 0..400)
        ) {
            let mut map = DenseMap::default();
            let mut model = BTreeMap::new();
            for (key, value) in steps {
                if let Some(value) = value {
                    map.insert(key, value);
                    model.insert(key, value);
                } else {
                    prop_assert_eq!(map.remove(&key), model.remove(&key));
                }
                prop_assert_eq!((map.get(&key), map.len()), (model.get(&key), model.len()));
                prop_assert!(map.iter_from(key).eq(model.range(key..).map(|(key, it)| (*key, it))));
                prop_assert!(map.chunks.values().all(|it| it.capacity() <= it.len() + GROWTH));
            }
            prop_assert!(map.iter().map(|(key, value)| (key, *value)).eq(model));
        }
    }
}
