//! The usage of the prefixes that have a quota.
//!
//! Usage depends only on the existing keys and on the records after the compacted revision, so it is not
//! stored. A member recounts it when it opens the store or installs a snapshot, and gets the same numbers as
//! its peers. How far a compaction has progressed does not affect it.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::backend::schema::Table;
use crate::index::KeyRange;
use crate::store::Store;
use crate::write::Writer;

/// How much data is stored under a key prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub keys: u64,
    /// Total size of the existing keys and their values, in bytes.
    pub bytes: u64,
    /// Total encoded size of the puts after the compacted revision, in bytes.
    pub history_bytes: u64,
}

impl Store {
    /// Returns true if the store counts the keys and bytes under any prefix, as it does for quotas.
    pub fn is_metered(&self) -> bool {
        self.parts().index.has_meters()
    }

    /// Returns the keys and bytes under `prefix`, or `None` until [`Writer::count_prefix`] has counted them.
    pub fn usage(&self, prefix: &[u8]) -> Option<Usage> {
        self.parts().index.usage(prefix)
    }

    /// Returns the keys and bytes under each quota prefix of `key`, longest prefix first. Omits prefixes that
    /// are not fully counted yet.
    pub fn usages_over(&self, key: &[u8]) -> Vec<(Bytes, Usage)> {
        self.parts().index.usages_over(key)
    }
}

impl Writer {
    /// Counts the next few thousand keys under `prefix`, which must not be empty, towards its quota. Returns
    /// true once all are counted. From then on, every write updates the prefix's key and byte counts.
    pub fn count_prefix(&mut self, prefix: &[u8]) -> bool {
        self.parts().index.count_prefix(prefix)
    }

    /// Stops counting keys and bytes for the prefixes that no longer have a quota in [`Table::Quotas`].
    pub fn drop_unused_meters(&mut self) {
        let parts = self.parts();
        let prefixes: BTreeSet<Bytes> =
            parts.ledger.read(|it| it.rows(Table::Quotas)).map(|(prefix, _)| prefix).collect();
        parts.index.retain_meters(|it| prefixes.contains(it));
    }

    /// Calls `each` with every existing key in `[key, range_end)` and the size of that key plus its value.
    /// `each` must not use the store.
    pub fn visit_sizes(&self, key: &[u8], range_end: &[u8], mut each: impl FnMut(&[u8], u64)) {
        let index = &self.parts().index;
        let range = KeyRange::new(key, range_end);
        index.visit_latest(range, None, |key, state, lease| {
            each(key, key.len() as u64 + state.value_length(key, lease));
        });
    }

    /// Returns the number of puts of an existing key after `revision`, which must not be compacted.
    pub fn puts_after(&self, key: &[u8], revision: i64) -> u64 {
        let index = &self.parts().index;
        let puts = index.version_at(key, i64::MAX) - index.version_at(key, revision);
        u64::try_from(puts).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use kvd_api::folders::prefix_end;
    use kvd_api::pb::mvccpb::KeyValue;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::{Options, Position, RangeOptions, open};

    const PREFIXES: [&str; 4] = ["1", "12", "125", "3"];

    /// Computes the usage from a range and from the records.
    fn measure(store: &Store, prefix: &str) -> Usage {
        let decode = |pair: &Bytes| KeyValue::decode(pair.clone()).unwrap();
        let prefix = prefix.as_bytes();
        let mut usage = Usage::default();
        let range = store.range(prefix, &prefix_end(prefix), &RangeOptions::default());
        for pair in range.unwrap().kvs.iter().map(decode) {
            usage.keys += 1;
            usage.bytes += (pair.key.len() + pair.value.len()) as u64;
        }
        let mut content = store.content().unwrap();
        let pages = std::iter::repeat_with(|| content.next_records().unwrap());
        for (key, pair) in pages.take_while(|page| !page.is_empty()).flatten() {
            let counts = key.revision().main > store.compacted_revision() && !key.is_tombstone();
            if counts && decode(&pair).key.starts_with(prefix) {
                usage.history_bytes += pair.len() as u64;
            }
        }
        usage
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(6))]

        #[test]
        fn usage_counted_between_writes_equals_that_of_a_scan_and_of_a_restart(
            steps in prop::collection::vec((0..40_u8, 0..2000_u32, 0..300_usize), 600),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let (store, mut writer) = open(dir.path(), Options::default()).unwrap();
            for (index, (action, number, size)) in (1..).zip(steps) {
                let key = Bytes::from(number.to_string());
                match action {
                    0 => drop(writer.compact(store.current_revision() - size as i64)),
                    1 => drop(writer.txn().delete_range(&key, &prefix_end(&key), false)),
                    2..=4 if index > 400 => drop(writer.count_prefix(PREFIXES[size % 4].as_bytes())),
                    _ => drop(writer.txn().put(key, vec![0; size].into(), i64::from(action) - 9)),
                }
                writer.commit(Position { index, ..Position::default() });
            }
            for prefix in PREFIXES {
                while !writer.count_prefix(prefix.as_bytes()) {}
                writer.table_put(Table::Quotas, prefix.into(), Bytes::new());
            }
            writer.commit(Position { index: 1000, ..Position::default() });
            let usages = |store: &Store| PREFIXES.map(|prefix| store.usage(prefix.as_bytes()));
            let expected = PREFIXES.map(|prefix| Some(measure(&store, prefix)));
            prop_assert_eq!(usages(&store), expected);
            prop_assert_eq!(store.usages_over(b"1259").len(), 3);
            prop_assert_eq!(store.usages_over(b"13").len(), 1);
            store.flush().unwrap();
            drop((store, writer));
            prop_assert_eq!(usages(&open(dir.path(), Options::default()).unwrap().0), expected);
        }
    }
}
