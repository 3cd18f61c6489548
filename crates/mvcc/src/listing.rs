//! Ranges that may not fit into memory.
//!
//! An answer begins with its length, which the index knows. A short range is read at once. The
//! caller reads a long one piece by piece, in the order of keys. Records never change, and a
//! [`Hold`] keeps compaction from removing them in between.

use std::ops::Range;

use crate::error::{Error, Result};
use crate::index::{Index, KeyRange, Visited};
use crate::read::{self, Pairs, RangeOptions, RangeResult, View};
use crate::records::{HoldGuard, Records};
use crate::revision::Revision;

/// Options for listing a range of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// The revision to read at. Zero or less means the current one.
    pub revision: i64,
    /// Maximum number of pairs. Zero means all.
    pub limit: usize,
    /// Maximum size of a range that is returned whole, in bytes.
    pub whole_bytes: usize,
}

/// The pairs of a range.
pub enum Listing {
    /// All pairs, in memory.
    Whole(RangeResult),
    /// A range that the caller reads piece by piece.
    Long(LongRange),
}

/// A long range, to be read piece by piece.
pub struct LongRange {
    records: Records,
    revisions: Vec<Revision>,
    /// The length of each encoded pair.
    pub lengths: Vec<u32>,
    /// Number of keys in the range, whatever the limit.
    pub count: i64,
    /// The store's current revision.
    pub revision: i64,
    /// Keeps compaction from removing the pairs.
    pub hold: Option<Hold>,
}

/// Delays the physical part of compaction while it lives.
pub struct Hold(#[expect(dead_code, reason = "what counts is when it is dropped")] HoldGuard);

impl LongRange {
    /// Passes the encoded pairs at `places` to `each`, with their places, in any order. Call it from
    /// a thread that may block.
    ///
    /// Errors: [`Error::Engine`] if a pair was compacted after the [`Hold`] was dropped, or if the
    /// store fails.
    pub fn read(&self, places: Range<usize>, mut each: impl FnMut(usize, &[u8])) -> Result<()> {
        let mut left = places.len();
        let first = places.start;
        self.records
            .get_each(&self.revisions[places], |place, record| {
                left -= 1;
                each(first + place, record);
            })?;
        if left > 0 {
            return Err(Error::Engine {
                action: "read a range to its end",
                message: "the rest of it was compacted: read faster, or in pages".into(),
            });
        }
        Ok(())
    }
}

/// The size of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeSize {
    /// Number of pairs.
    pub pairs: u64,
    /// Total size of their keys, in bytes.
    pub key_bytes: u64,
    /// Total size of the encoded pairs, in bytes.
    pub bytes: u64,
}

pub(crate) fn measure(
    index: &Index,
    range: KeyRange<'_>,
    revision: i64,
    limit: usize,
) -> Result<RangeSize> {
    let most = RangeOptions {
        limit,
        count_max: limit,
        ..RangeOptions::default()
    };
    let (size, _) = View::At(revision).visit(
        index,
        range,
        most.most(),
        |size: &mut RangeSize, key, key_state, _| {
            size.pairs += 1;
            size.key_bytes += key.len() as u64;
            size.bytes += u64::from(key_state.length);
        },
    )?;
    Ok(size)
}

pub(crate) fn list(
    index: &Index,
    records: &Records,
    range: KeyRange<'_>,
    options: &ListOptions,
) -> Result<Listing> {
    // The hold comes first, so that all pairs in the index stay readable.
    let hold = records.compaction_hold();
    let most = RangeOptions {
        limit: options.limit,
        ..RangeOptions::default()
    }
    .most();
    let mut long = None;
    let whole = read::retry_if_compacted(|| {
        let view = View::At(options.revision);
        let (pairs, visited) = read::revisions(index, view, range, most)?;
        if pairs.bytes() <= options.whole_bytes as u64 {
            return read::fetch(pairs, visited, records);
        }
        long = Some((pairs, visited));
        Ok(Ok(RangeResult::default()))
    })?;
    let Some((Pairs { revisions, lengths }, Visited { count, current })) = long else {
        return Ok(Listing::Whole(whole));
    };
    Ok(Listing::Long(LongRange {
        records: records.clone(),
        revisions,
        lengths,
        count,
        revision: current,
        hold: Some(Hold(hold)),
    }))
}
