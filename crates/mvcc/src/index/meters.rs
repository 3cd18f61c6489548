//! Meters track the [usage](crate::index::usage) of quota prefixes as keys change.
//!
//! A new meter counts its prefix in slices, and writes continue between them. It tracks changes only to the
//! keys that it has already counted, and sees changes to the other keys when it reaches them.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kvd_api::folders::prefix_end;

use super::run::Run;
use super::{Index, IndexContent, KeyRange, Previous, SLICE};
use crate::index::key_tree::Key;
use crate::index::usage::Usage;

/// Number of revisions whose sizes are packed together.
const RUN_REVISIONS: usize = SLICE / 8;

/// The counters of keys and bytes under each key prefix that has a quota.
#[derive(Debug, Default)]
pub(super) struct Meters(BTreeMap<Bytes, Meter>);

#[derive(Debug, Default)]
struct Meter {
    usage: Usage,
    /// `usage.history_bytes` broken down by revision, so that a compaction can subtract what it discards.
    history: PutSizes,
    counted: Counted,
}

/// The bytes that each revision has put. Revisions may be added in any order, and more than once.
#[derive(Debug, Default)]
struct PutSizes {
    packed: Vec<PackedSizes>,
    recent: Vec<(i64, u64)>,
}

/// A run of sizes, with totals that let a compaction drop it unread.
#[derive(Debug)]
struct PackedSizes {
    run: Run,
    last_revision: i64,
    total: u64,
}

impl PutSizes {
    fn add(&mut self, revision: i64, bytes: u64) {
        match self.recent.last_mut() {
            Some((last, total)) if *last == revision => *total += bytes,
            _ => self.recent.push((revision, bytes)),
        }
        if self.recent.len() == RUN_REVISIONS {
            self.recent.sort_unstable();
            self.packed.push(PackedSizes {
                last_revision: self.recent[RUN_REVISIONS - 1].0,
                total: self.recent.iter().map(|(_, bytes)| bytes).sum(),
                run: Run::new(self.recent.drain(..)),
            });
        }
    }

    /// Removes the revisions up to `last`, and returns their bytes.
    fn remove_through(&mut self, last: i64) -> u64 {
        let recent = self.recent.extract_if(.., |(revision, _)| *revision <= last);
        let whole_runs = self.packed.extract_if(.., |it| it.last_revision <= last);
        let mut removed = recent.map(|(_, bytes)| bytes).chain(whole_runs.map(|it| it.total)).sum();
        for packed in &mut self.packed {
            while let Some((revision, bytes)) = packed.run.peek()
                && revision <= last
            {
                packed.run.pop();
                packed.total -= bytes;
                removed += bytes;
            }
        }
        removed
    }

    fn memory_bytes(&self) -> usize {
        let runs: usize = self.packed.iter().map(|it| it.run.encoded_bytes()).sum();
        runs + size_of_val(&self.packed[..]) + size_of_val(&self.recent[..])
    }
}

/// Progress of the initial scan that counts the existing keys under a quota's prefix.
#[derive(Debug, Default)]
enum Counted {
    #[default]
    None,
    UpTo(Key),
    All,
}

impl Meter {
    fn has_counted(&self, key: &[u8]) -> bool {
        match &self.counted {
            Counted::None => false,
            Counted::UpTo(last) => key <= &**last,
            Counted::All => true,
        }
    }

    /// Returns the keys and bytes under the prefix, or `None` until its existing keys have all been counted.
    fn usage(&self) -> Option<Usage> {
        matches!(self.counted, Counted::All).then_some(self.usage)
    }

    fn change(&mut self, key: &[u8], before: Previous, after: Previous) {
        let usage = &mut self.usage;
        usage.keys = usage.keys + u64::from(after.is_some()) - u64::from(before.is_some());
        usage.bytes = usage.bytes + size(key, after) - size(key, before);
    }

    fn add_history(&mut self, revision: i64, length: u32) {
        if length > 0 {
            self.usage.history_bytes += u64::from(length);
            self.history.add(revision, length.into());
        }
    }
}

/// Returns the combined size of a key and its value in bytes, or 0 if the key does not exist.
fn size(key: &[u8], latest: Previous) -> u64 {
    latest.map_or(0, |(state, lease)| key.len() as u64 + state.value_length(key, lease))
}

impl Meters {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Updates the counters of every quota prefix of `key` after the key has changed. Skips a prefix whose
    /// initial scan has not reached the key, because that scan will count it.
    pub(super) fn note(&mut self, key: &[u8], before: Previous, after: Previous) {
        let mut rest = key;
        while let Some((prefix, _)) = self.longest_prefix(rest) {
            let prefix = &key[..prefix.len()];
            if let Some(meter) = self.0.get_mut(prefix).filter(|it| it.has_counted(key)) {
                meter.change(key, before, after);
                if let Some((state, _)) = after {
                    meter.add_history(state.modified.main, state.length);
                }
            }
            rest = &prefix[..prefix.len() - 1];
        }
    }

    /// After a compaction, subtracts the sizes of the puts up to `revision` from each prefix's
    /// `history_bytes`.
    pub(super) fn compact(&mut self, revision: i64) {
        for meter in self.0.values_mut() {
            meter.usage.history_bytes -= meter.history.remove_through(revision);
        }
    }

    /// Returns the longest non-empty prefix of `key` that has quota counters, with those counters.
    fn longest_prefix(&self, mut key: &[u8]) -> Option<(&Bytes, &Meter)> {
        while !key.is_empty() {
            let up_to_key = (Bound::Unbounded, Bound::Included(key));
            let (prefix, meter) = self.0.range::<[u8], _>(up_to_key).next_back()?;
            let common = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common > 0 && common == prefix.len() {
                return Some((prefix, meter));
            }
            key = &key[..common];
        }
        None
    }
}

impl IndexContent {
    /// Adds the next batch of keys under `prefix` to its quota counters, creating them if needed. Returns
    /// true once all keys are counted.
    pub(crate) fn count_prefix(&mut self, prefix: &[u8]) -> bool {
        let mut meter = self.meters.0.remove(prefix).unwrap_or_default();
        if meter.usage().is_none() {
            let resume = match std::mem::take(&mut meter.counted) {
                Counted::UpTo(last) => Some(last),
                Counted::None | Counted::All => None,
            };
            let end = prefix_end(prefix);
            let mut changes = 0;
            let range = KeyRange::new(prefix, &end);
            let last = self.slice(range, resume.as_deref(), SLICE, |key, entry| {
                meter.change(key, None, entry.latest());
                entry.puts_after(self.compacted, |revision, length| {
                    meter.add_history(revision, length);
                    changes += 1;
                });
                changes < SLICE
            });
            meter.counted = last.map_or(Counted::All, Counted::UpTo);
        }
        let is_done = meter.usage().is_some();
        self.meters.0.insert(Bytes::copy_from_slice(prefix), meter);
        is_done
    }
}

impl Index {
    /// Adds the next batch of keys under `prefix` to its quota counters. Returns true once all are counted.
    pub(crate) fn count_prefix(&self, prefix: &[u8]) -> bool {
        self.state.write().count_prefix(prefix)
    }

    /// Drops the quota counters of each prefix for which `keep` returns false.
    pub(crate) fn retain_meters(&self, keep: impl Fn(&Bytes) -> bool) {
        self.state.write().meters.0.retain(|prefix, _| keep(prefix));
    }

    pub(crate) fn meter_memory_bytes(&self) -> u64 {
        self.state.read().meters.0.values().map(|it| it.history.memory_bytes() as u64).sum()
    }

    pub(crate) fn has_meters(&self) -> bool {
        !self.state.read().meters.is_empty()
    }

    /// Returns the keys and bytes under `prefix`, or `None` if it is not tracked or not fully counted yet.
    pub(crate) fn usage(&self, prefix: &[u8]) -> Option<Usage> {
        self.state.read().meters.0.get(prefix)?.usage()
    }

    /// Returns the keys and bytes under each quota prefix of `key`, longest prefix first. Omits prefixes that
    /// are not fully counted yet.
    pub(crate) fn usages_over(&self, mut key: &[u8]) -> Vec<(Bytes, Usage)> {
        let state = self.state.read();
        let mut usages = Vec::new();
        while let Some((prefix, meter)) = state.meters.longest_prefix(key) {
            usages.extend(meter.usage().map(|usage| (prefix.clone(), usage)));
            key = &key[..prefix.len() - 1];
        }
        usages
    }

    /// Returns the version of `key` at `revision`, or 0 if it did not exist.
    pub(crate) fn version_at(&self, key: &[u8], revision: i64) -> i64 {
        let state = self.state.read();
        state
            .keys
            .get(key)
            .and_then(|entry| entry.get(revision))
            .map_or(0, |key_state| key_state.version)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_compaction_subtracts_exactly_its_own_revisions(
            puts in prop::collection::vec((0..300_i64, 1..100_000_u64), 0..100)
        ) {
            let mut sizes = PutSizes::default();
            puts.iter().for_each(|(revision, bytes)| sizes.add(*revision, *bytes));
            for step in 0..10 {
                let expected: u64 = puts.iter().filter(|it| it.0 / 30 == step).map(|it| it.1).sum();
                prop_assert_eq!(sizes.remove_through(step * 30 + 29), expected);
            }
            prop_assert_eq!(sizes.memory_bytes(), 0);
        }
    }
}
