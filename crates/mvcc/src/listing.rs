//! Ranges that may not fit into memory.
//!
//! An answer begins with its length, which the index knows. A short range is read at once. The
//! caller reads a long one piece by piece, in the order of keys. Records never change, and a
//! [`Hold`] keeps compaction from removing them in between.

use std::ops::Range;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::index::{Index, KeyRange, Visited};
use crate::parts::StoreParts;
use crate::pin::Hold;
use crate::read::{self, Pairs, RangeOptions, RangeResult, View};
use crate::revision::Revision;
use crate::storage::records::Records;
use crate::watch::Event;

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
    /// The length of each encoded pair. 0 stands for a place without a pair.
    pub lengths: Vec<u32>,
    /// Number of keys in the range, whatever the limit.
    pub count: i64,
    /// The store's current revision.
    pub revision: i64,
    /// Keeps compaction from removing the pairs.
    pub hold: Option<Hold>,
}

impl LongRange {
    /// Passes the encoded pairs at `places` to `each`, with their places, in any order. Call it from
    /// a thread that may block.
    ///
    /// Errors: [`Error::Engine`] if a pair was compacted after the [`Hold`] was dropped, or if the
    /// store fails.
    pub fn read(&self, places: Range<usize>, mut each: impl FnMut(usize, &[u8])) -> Result<()> {
        let places: Vec<usize> = places.filter(|place| self.lengths[*place] > 0).collect();
        let revisions: Vec<Revision> = places.iter().map(|at| self.revisions[*at]).collect();
        let mut left = places.len();
        self.records.get_each(&revisions, |index, record| {
            left -= 1;
            each(places[index], record);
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

/// The work of reading a short range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// Number of visited keys, deleted ones included.
    pub visited: usize,
    /// The size of the returned pairs.
    pub size: RangeSize,
}

impl RangeSize {
    pub(crate) fn add(&mut self, key: &[u8], length: u32) {
        self.pairs += 1;
        self.key_bytes += key.len() as u64;
        self.bytes += u64::from(length);
    }
}

pub(crate) fn measure(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    options: &RangeOptions,
) -> Result<RangeSize> {
    let range = range.filtered(&options.filter);
    let most = RangeOptions { count_max: options.limit, ..*options };
    let (size, _) =
        view.visit(index, range, most.most(), |size: &mut RangeSize, key, key_state, _| {
            size.add(key, key_state.length)
        })?;
    Ok(size)
}

/// Lists the pairs that the `events` have replaced, one place for each event. Omits those that a compaction
/// may be removing.
pub(crate) fn previous(parts: &StoreParts, events: &[Arc<Event>]) -> LongRange {
    let revision = events.first().map_or(0, |event| event.mod_revision() - 1);
    let hold = parts.index.holds.hold(revision);
    // A snapshot may have brought an older compaction.
    let floor = parts.index.holds.floor().min(parts.index.compacted());
    let (revisions, lengths) = events
        .iter()
        .map(|event| {
            let key_state = parts.index.get(&event.key(), event.mod_revision() - 1);
            let key_state =
                key_state.filter(|_| event.mod_revision() > floor && !event.is_create());
            key_state.map_or_else(Default::default, |it| (it.modified, it.length))
        })
        .unzip();
    LongRange {
        records: parts.records.clone(),
        revisions,
        lengths,
        count: events.len() as i64,
        revision,
        hold: Some(hold),
    }
}

/// Lists a range. The `hold` comes first, so that all pairs in the index stay readable.
pub(crate) fn list(
    parts: &StoreParts,
    view: View,
    hold: Hold,
    range: KeyRange<'_>,
    limit: usize,
    whole_bytes: usize,
) -> Result<Listing> {
    let index = &parts.index;
    let records = &parts.records;
    let most = RangeOptions { limit, ..RangeOptions::default() }.most();
    let mut long = None;
    let whole = read::retry_if_compacted(|| {
        let (pairs, visited) = read::revisions(index, view, range, most)?;
        if pairs.bytes() <= whole_bytes as u64 {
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
        hold: Some(hold),
    }))
}
