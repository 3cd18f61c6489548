//! Passes the first keys of a range to a caller and counts the rest, one slice at a time.

use super::{IndexContent, KeyRange, VisitLimits};
use crate::index::key_index::KeyState;
use crate::index::key_tree::{CountLimits, Key};
use crate::revision::Revision;

/// Inclusive bounds for the revisions of key-value pairs. 0 means no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionFilter {
    /// Minimum and maximum `mod_revision`.
    pub modified: (i64, i64),
    /// Minimum and maximum `create_revision`.
    pub created: (i64, i64),
}

impl RevisionFilter {
    /// Returns true if a key-value pair with these revisions passes.
    pub fn passes(&self, created: i64, modified: i64) -> bool {
        is_within(created, self.created) && is_within(modified, self.modified)
    }
}

fn is_within(revision: i64, (min, max): (i64, i64)) -> bool {
    (min == 0 || revision >= min) && (max == 0 || revision <= max)
}

/// A scan of a key range that can be resumed after the index lock was released.
pub(super) struct Walk<'a> {
    range: KeyRange<'a>,
    /// The scan sees all changes before this revision.
    before: Revision,
    /// Maximum number of keys passed to the caller. Further keys are only counted, up to about `counted`.
    limit: i64,
    counted: i64,
    count: i64,
    /// The last visited key.
    resume: Option<Key>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(range: KeyRange<'a>, before: Revision, limits: VisitLimits) -> Walk<'a> {
        Walk {
            range,
            before,
            limit: to_bound(limits.visited),
            counted: to_bound(limits.counted),
            count: 0,
            resume: None,
        }
    }

    /// Visits up to `slice` more keys. Returns the total count when the scan is complete, and `None` before
    /// that.
    #[inline]
    pub(super) fn advance(
        &mut self,
        state: &IndexContent,
        slice: usize,
        each: &mut impl FnMut(&[u8], KeyState, Option<i64>),
    ) -> Option<i64> {
        let range = self.range;
        let before = self.before;
        let limit = self.limit;
        let at = before.main - 1;
        let resume = self.resume.as_deref();
        let mut count = self.count;
        let passes =
            |it: KeyState| (range.filter).is_none_or(|by| by.passes(it.created, it.modified.main));
        // The tree's cached key counts are valid only between transactions. If the scan reads a state in the
        // middle of one (`sub > 0`), it must count key by key.
        self.resume = if count < limit || before.sub > 0 {
            state.slice_at(range, resume, Some(at), slice, |key, entry| {
                let key_state = match before.sub {
                    0 => entry.get(at),
                    _ => entry.before(before),
                };
                let Some(key_state) = key_state else {
                    return true;
                };
                if count < limit && passes(key_state) {
                    each(key, key_state, entry.lease_of(key_state));
                }
                count += 1;
                count != limit
            })
        } else {
            let limits = CountLimits { counted: self.counted - count, visited: slice };
            let (rest, last) = state.count(range, resume, at, limits);
            count += rest;
            last
        };
        self.count = count;
        let has_ended = self.resume.is_none() || (count >= limit && count >= self.counted);
        has_ended.then_some(count)
    }
}

fn to_bound(limits: Option<usize>) -> i64 {
    limits.and_then(|it| it.try_into().ok()).unwrap_or(i64::MAX)
}
