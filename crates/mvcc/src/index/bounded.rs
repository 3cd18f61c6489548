//! Visits that keep a read short, or let it happen later: its weight, and the state at a pinned place.

use std::sync::atomic::Ordering;

use super::{Index, KeyRange, SLICE, VisitLimits, Visited, Walk};
use crate::error::{Error, Result};
use crate::index::key_index::KeyState;
use crate::index::key_tree::CountLimits;
use crate::listing::Weight;
use crate::revision::Revision;

/// Number of keys that a count visits at the two ends of a range, if the rest has not changed.
const EDGE_KEYS: usize = 64;

/// A place in the history of one content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    /// The first change that is not a part of the state.
    pub(crate) before: Revision,
    installs: u64,
}

impl Index {
    /// Returns the state of `key` at revision `at`, or `None` if it did not exist. Answers for a compacted
    /// revision too, so the caller needs a hold that has come in time.
    pub(crate) fn get(&self, key: &[u8], at: i64) -> Option<KeyState> {
        self.state.read().keys.get(key)?.get(at)
    }

    /// Returns the work of reading `limit` pairs of `range` at `at` and counting the rest. Returns `None` if
    /// that visits more than `most` keys. A revision that cannot be read takes no work.
    pub(crate) fn weigh(
        &self,
        range: KeyRange<'_>,
        at: i64,
        limit: u64,
        most: usize,
    ) -> Option<Weight> {
        let state = self.state.read();
        let at = if at <= 0 { state.current } else { at };
        let mut weight = Weight::default();
        let mut resume = None;
        if state.check(at).is_err() {
            return Some(weight);
        }
        if limit > 0 {
            resume = state.slice_at(range, None, Some(at), most + 1, |key, entry| {
                weight.visited += 1;
                if let Some(key_state) = entry.get(at) {
                    weight.size.add(key, key_state.length);
                }
                weight.size.pairs < limit
            });
        }
        let left = most.checked_sub(weight.visited)?;
        if limit > 0 && resume.is_none() {
            return Some(weight);
        }
        weight.visited += [left.min(EDGE_KEYS), left].into_iter().find(|visited| {
            let most = CountLimits { visited: *visited, ..CountLimits::default() };
            state.count(range, resume.as_deref(), at, most).1.is_none()
        })?;
        Some(weight)
    }

    /// Returns the place before a change.
    ///
    /// Errors: [`Error::Compacted`] and [`Error::FutureRevision`] for the revision before its transaction.
    pub(crate) fn place(&self, before: Revision) -> Result<Place> {
        let state = self.state.read();
        state.check(before.main - 1)?;
        let installs = self.installs.load(Ordering::Relaxed);
        Ok(Place { before, installs })
    }

    /// Visits like [`visit`](Index::visit) at a place that is held, even if it is compacted.
    ///
    /// Errors: [`Error::Engine`] if a snapshot without that place has replaced the content.
    pub(crate) fn visit_pinned(
        &self,
        range: KeyRange<'_>,
        Place { before, installs }: Place,
        most: VisitLimits,
        mut each: impl FnMut(&[u8], KeyState, Option<i64>),
    ) -> Result<Visited> {
        let at = before.main - 1;
        let mut walk = Walk::new(range, before, most);
        loop {
            let state = self.state.read();
            if at < state.compacted && installs != self.installs.load(Ordering::Relaxed) {
                return Err(Error::Engine {
                    action: "read a range",
                    message: "a snapshot of the leader has replaced the store".into(),
                });
            }
            if let Some(count) = walk.advance(&state, SLICE, &mut each) {
                return Ok(Visited { count, current: at });
            }
        }
    }
}
