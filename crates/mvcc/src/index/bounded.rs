//! Index operations that bound a read: estimating its cost in advance, and reading a pinned state later.

use std::sync::atomic::Ordering;

use super::{Index, KeyRange, SLICE, VisitLimits, Visited, Walk};
use crate::error::{Error, Result};
use crate::index::key_index::KeyState;
use crate::index::key_tree::CountLimits;
use crate::listing::Weight;
use crate::revision::Revision;

/// Estimated number of keys that counting a range examines one by one. Usually only the keys at both ends are
/// examined, because the tree has cached counts for the rest.
const EDGE_KEYS: usize = 64;

/// Identifies the keyspace as it was at one moment, so that several reads can see the same data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistoryPoint {
    /// The state includes all changes before this revision.
    pub(crate) before: Revision,
    installs: u64,
}

impl Index {
    /// Returns the state of `key` at revision `at`, or `None` if it did not exist. Does not check whether
    /// `at` is compacted, so the caller must already protect that revision with a `Hold`.
    pub(crate) fn get(&self, key: &[u8], at: i64) -> Option<KeyState> {
        self.state.read().keys.get(key)?.get(at)
    }

    /// Estimates the cost of a range request that returns `limit` key-value pairs at revision `at` and counts
    /// the remaining keys. Returns `None` if the request would examine more than `max` keys. A request for a
    /// compacted or future revision has zero cost.
    pub(crate) fn weigh(
        &self,
        range: KeyRange<'_>,
        at: i64,
        limit: u64,
        max: usize,
    ) -> Option<Weight> {
        let state = self.state.read();
        let at = if at <= 0 { state.current } else { at };
        let mut weight = Weight::default();
        let mut resume = None;
        if state.check(at).is_err() {
            return Some(weight);
        }
        if limit > 0 {
            resume = state.slice_at(range, None, Some(at), max + 1, |key, entry| {
                weight.visited += 1;
                if let Some(key_state) = entry.get(at) {
                    weight.size.add(key.len(), key_state.length);
                }
                weight.size.pairs < limit
            });
        }
        let left = max.checked_sub(weight.visited)?;
        if limit > 0 && resume.is_none() {
            return Some(weight);
        }
        weight.visited += [left.min(EDGE_KEYS), left].into_iter().find(|visited| {
            let limits = CountLimits { visited: *visited, ..CountLimits::default() };
            state.count(range, resume.as_deref(), at, limits).1.is_none()
        })?;
        Some(weight)
    }

    /// Returns a handle to the state that includes all changes before the revision `before`.
    ///
    /// Fails if revision `before.main - 1` is compacted or does not exist yet.
    pub(crate) fn point(&self, before: Revision) -> Result<HistoryPoint> {
        let state = self.state.read();
        state.check(before.main - 1)?;
        let installs = self.installs.load(Ordering::Relaxed);
        Ok(HistoryPoint { before, installs })
    }

    /// Like [`visit`](Index::visit), but reads the state at a `HistoryPoint`, even below the compacted
    /// revision. The caller must protect that revision with a `Hold`.
    ///
    /// Fails with [`Error::Interrupted`] if a snapshot that lacks this state has been installed.
    pub(crate) fn visit_pinned(
        &self,
        range: KeyRange<'_>,
        HistoryPoint { before, installs }: HistoryPoint,
        limits: VisitLimits,
        mut each: impl FnMut(&[u8], KeyState, Option<i64>),
    ) -> Result<Visited> {
        let at = before.main - 1;
        let mut walk = Walk::new(range, before, limits);
        loop {
            let state = self.state.read();
            if at < state.compacted && installs != self.installs.load(Ordering::Relaxed) {
                return Err(Error::Interrupted {
                    action: "read a range",
                    message: "a snapshot from the leader replaced the data during the read",
                });
            }
            if let Some(count) = walk.advance(&state, SLICE, &mut each) {
                return Ok(Visited { count, current: at });
            }
        }
    }
}
