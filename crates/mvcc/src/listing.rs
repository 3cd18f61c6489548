//! Reads key ranges that may not fit into memory.
//!
//! A response must begin with its length, which the index can compute without reading values. A short range
//! is read at once. A long range is read by the caller in pieces, in key order. Records never change, and a
//! [`Hold`] keeps compaction from removing them between pieces.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::error::{Error, Result};
use crate::index::{Index, KeyRange, Visited};
use crate::parts::StoreParts;
use crate::pin::Hold;
use crate::read::{self, Pairs, RangeOptions, RangeResult, View};
use crate::revision::Revision;
use crate::storage::records::Records;
use crate::watch::Event;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// The revision to read at. Zero or less means the current one.
    pub revision: i64,
    /// Maximum number of key-value pairs. 0 means no limit.
    pub limit: usize,
    /// A range of up to this many bytes is read into memory at once. A larger one is returned as a
    /// [`LongRange`].
    pub whole_bytes: usize,
}

pub enum Listing {
    /// All key-value pairs, in memory.
    Whole(RangeResult),
    /// A range that the caller reads piece by piece.
    Long(LongRange),
}

/// A key range that is too large to read at once. It holds only the revision and size of each key-value pair;
/// the caller reads the pairs a few at a time.
pub struct LongRange {
    records: Records,
    revisions: Vec<Revision>,
    /// The encoded size of each key-value pair, in bytes. In a list of watch events' previous values, 0 means
    /// that the event has none.
    pub lengths: Vec<u32>,
    /// Number of keys in the range, whatever the limit.
    pub count: i64,
    /// The store's current revision when the range was listed.
    pub revision: i64,
    /// Keeps compaction from removing the key-value pairs.
    pub hold: Option<Hold>,
}

impl LongRange {
    /// Reads the key-value pairs whose indexes in this list are in `positions`, and calls `each` with each
    /// index and encoded pair, in any order. May block on the disk.
    ///
    /// Fails with [`Error::Interrupted`] if a pair was compacted after the [`Hold`] was dropped, or on a
    /// storage error.
    pub fn read(&self, positions: Range<usize>, mut each: impl FnMut(usize, &[u8])) -> Result<()> {
        let positions: Vec<usize> =
            positions.filter(|position| self.lengths[*position] > 0).collect();
        let revisions: Vec<Revision> = positions.iter().map(|at| self.revisions[*at]).collect();
        let mut left = positions.len();
        self.records.get_each(&revisions, |index, record| {
            left -= 1;
            each(positions[index], record);
        })?;
        if left > 0 {
            return Err(Error::Interrupted {
                action: "finish reading a range",
                message: "the revision was compacted during the read: retry with pagination",
            });
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeSize {
    pub pairs: u64,
    pub key_bytes: u64,
    /// Total size of the encoded key-value pairs, in bytes.
    pub bytes: u64,
}

/// The estimated cost of a range request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// Number of index entries that the read visits, including deleted keys.
    pub visited: usize,
    /// The size of the returned key-value pairs.
    pub size: RangeSize,
}

impl RangeSize {
    pub(crate) fn add(&mut self, key_bytes: usize, length: u32) {
        self.pairs += 1;
        self.key_bytes += key_bytes as u64;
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
    let options = RangeOptions { count_max: options.limit, ..*options };
    let (size, _) =
        view.visit_top(index, range, &options, |size: &mut RangeSize, key_bytes, key_state| {
            size.add(key_bytes, key_state.length)
        })?;
    Ok(size)
}

/// Finds the previous key-value pair (`prev_kv`) of each watch event, without reading the values. The pair's
/// entry in `lengths` is 0 if there was none, or if a compaction may be removing it.
pub(crate) fn previous(parts: &StoreParts, events: &[Arc<Event>]) -> LongRange {
    let revision = events.first().map_or(0, |event| event.mod_revision() - 1);
    let hold = parts.index.holds.hold(revision);
    // A previous value is safe from compaction if its event is newer than `floor`. Take the minimum, because
    // installing a snapshot may have lowered the compacted revision.
    let floor = parts.index.holds.floor().max(parts.history_start.load(Ordering::SeqCst));
    let floor = floor.min(parts.index.compacted());
    let (revisions, lengths) = events
        .iter()
        .map(|event| match parts.index.get(&event.key(), event.mod_revision() - 1) {
            Some(previous) if event.mod_revision() > floor && !event.is_create() => {
                (previous.modified, previous.length)
            }
            _ => Default::default(),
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

/// Reads a key range into memory if it has at most `whole_bytes` bytes, and otherwise returns a handle for
/// reading it in parts. `hold` keeps compaction from removing the records in the meantime.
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
    let options = RangeOptions { limit, ..RangeOptions::default() };
    let mut long = None;
    let whole = read::retry_if_compacted(|| {
        let (pairs, visited) = read::revisions(index, view, range, &options)?;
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
