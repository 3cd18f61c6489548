//! The log in memory: positions, the newest entries, and the locations of all others.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::record::{Entry, LogId, Vote};
use crate::segment::Segment;
use crate::votes::Doubt;

/// The location of an entry's record, and the checksum that it must have when it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    /// Length of the whole record in bytes.
    pub(crate) length: u32,
    pub(crate) crc: u32,
}

/// One entry: in memory, in a file, or both.
#[derive(Debug)]
struct Slot {
    term: u64,
    entry: Option<Entry>,
    location: Option<Location>,
}

/// An entry found by [`Log::find`].
#[derive(Debug)]
pub enum EntrySource {
    /// The entry is in memory.
    Cached(Entry),
    /// The entry must be read from this segment. The `Arc` keeps the segment's file from being recycled
    /// meanwhile.
    OnDisk(LogId, Location, Arc<Segment>),
}

/// The log's content. Indexes are dense: slot `i` is entry `first_index + i`.
#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// Set if acknowledged entries may have been lost. The writer updates it only after the vote files are
    /// synced.
    pub(crate) doubt: Option<Doubt>,
    /// The sequence number of the next frame. All earlier frames are durable.
    pub(crate) sequence: u64,
    pub(crate) segments: BTreeMap<u64, Arc<Segment>>,
    slots: VecDeque<Slot>,
    first_index: u64,
    /// The number of leading slots whose entries are only on disk.
    evicted_count: usize,
    cached_bytes: usize,
}

impl Log {
    /// Returns the last entry, or the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        match self.slots.back() {
            Some(slot) => Some(LogId {
                term: slot.term,
                index: self.first_index + self.slots.len() as u64 - 1,
            }),
            None => self.purged,
        }
    }

    /// The indexes of the entries.
    pub(crate) fn range(&self) -> Range<u64> {
        self.first_index..self.first_index + self.slots.len() as u64
    }

    /// Returns the position of the entry at `index`, which may be the last purged one.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        if let Some(purged) = self.purged.filter(|purged| purged.index == index) {
            return Some(purged);
        }
        let slot = self.slots.get(usize::try_from(index.checked_sub(self.first_index)?).ok()?)?;
        Some(LogId { term: slot.term, index })
    }

    /// Finds the first of the ascending `ids` that conflicts with a committed entry in this log. Returns it
    /// with the local entry's ID.
    pub(crate) fn contradiction(&self, ids: impl Iterator<Item = LogId>) -> Option<(LogId, LogId)> {
        let committed = self.committed.max(self.purged)?;
        ids.take_while(|id| id.index <= committed.index).find_map(|id| {
            let local_id = match self.id_at(id.index) {
                Some(local_id) => Some(local_id).filter(|local_id| *local_id != id),
                None => {
                    // The local entry at this index is purged. Terms never decrease, so its term was at most
                    // that of the last purged entry, and an `id` with a higher term conflicts with it.
                    self.purged.filter(|purged| id.index < purged.index && id.term > purged.term)
                }
            };
            local_id.map(|local_id| (id, local_id))
        })
    }

    /// Checks that an entry may be appended at `index`.
    pub(crate) fn check_is_next(&self, index: u64) -> Result<()> {
        match self.last() {
            Some(last) if Some(index) != last.index.checked_add(1) => {
                Err(Error::Hole { index, last: last.index })
            }
            _ => Ok(()),
        }
    }

    /// Appends an entry that has not been written to disk yet.
    pub(crate) fn push(&mut self, entry: Entry) -> Result<()> {
        self.check_is_next(entry.id.index)?;
        self.set_first_index_if_empty(entry.id.index);
        self.cached_bytes += entry.data.len();
        self.slots.push_back(Slot { term: entry.id.term, entry: Some(entry), location: None });
        self.assert_invariants();
        Ok(())
    }

    /// Appends an entry that recovery read from a file. The first entry may have any index above the purged
    /// position, because earlier segments may have been deleted by a purge whose record has not been read
    /// yet.
    pub(crate) fn push_written(&mut self, id: LogId, location: Location) -> Result<()> {
        if !self.slots.is_empty() || self.purged.is_some_and(|purged| purged.index >= id.index) {
            self.check_is_next(id.index)?;
        }
        self.set_first_index_if_empty(id.index);
        debug_assert_eq!(self.evicted_count, self.slots.len(), "a start caches no entry");
        self.evicted_count += 1;
        self.slots.push_back(Slot { term: id.term, entry: None, location: Some(location) });
        Ok(())
    }

    /// In debug builds, checks the boundaries between the purged, evicted and cached entries.
    fn assert_invariants(&self) {
        debug_assert!(
            self.slots.is_empty() || self.purged.is_none_or(|it| it.index < self.first_index),
            "purged entries are gone"
        );
        debug_assert!(
            self.evicted_count == 0 || self.slots[self.evicted_count - 1].location.is_some(),
            "an entry must be written to disk before it is evicted from the cache"
        );
        debug_assert!(
            self.slots
                .get(self.evicted_count)
                .map_or(self.cached_bytes == 0, |it| it.entry.is_some()),
            "the cache must hold the newest entries of the log"
        );
    }

    fn set_first_index_if_empty(&mut self, index: u64) {
        if self.slots.is_empty() {
            self.first_index = index;
        }
    }

    /// Records where an entry was written, unless it has since been replaced or removed. Comparing IDs is
    /// enough, because equal IDs imply equal content.
    pub(crate) fn set_location(&mut self, id: LogId, location: Location) {
        let Some(offset) = id.index.checked_sub(self.first_index) else {
            return;
        };
        if let Some(slot) = self.slots.get_mut(offset as usize).filter(|slot| slot.term == id.term)
        {
            slot.location = Some(location);
        }
    }

    /// Removes every entry after `last`, or all entries if it is `None`.
    pub(crate) fn truncate_after(&mut self, last: Option<LogId>) {
        let end = last
            .map_or(self.first_index, |last| last.index.saturating_add(1).max(self.first_index));
        let kept_count =
            usize::try_from(end - self.first_index).unwrap_or(usize::MAX).min(self.slots.len());
        for slot in self.slots.drain(kept_count..) {
            self.cached_bytes -= slot.entry.map_or(0, |entry| entry.data.len());
        }
        self.evicted_count = self.evicted_count.min(kept_count);
        self.assert_invariants();
    }

    /// Removes every entry up to `upto`. Does nothing if `upto` is already purged.
    pub(crate) fn purge(&mut self, upto: LogId) {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        self.purged = Some(upto);
        let end = upto.index.saturating_add(1).max(self.first_index);
        let purged_count =
            usize::try_from(end - self.first_index).unwrap_or(usize::MAX).min(self.slots.len());
        for slot in self.slots.drain(..purged_count) {
            self.cached_bytes -= slot.entry.map_or(0, |entry| entry.data.len());
        }
        self.first_index = end;
        self.evicted_count = self.evicted_count.saturating_sub(purged_count);
        self.assert_invariants();
    }

    /// Drops the oldest entries from memory while there are more than `entries` or `bytes` of them.
    /// Entries that have not been written to disk are never dropped.
    pub(crate) fn evict(&mut self, entries: usize, bytes: usize) {
        while self.slots.len() - self.evicted_count > entries || self.cached_bytes > bytes {
            let Some(slot) = self.slots.get_mut(self.evicted_count) else {
                return;
            };
            if slot.location.is_none() {
                return;
            }
            self.cached_bytes -= slot.entry.take().map_or(0, |entry| entry.data.len());
            self.evicted_count += 1;
            self.assert_invariants();
        }
    }

    /// Returns the index of the last entry before the newest `segments` files, or `None` if there is none.
    pub(crate) fn last_before(&self, segments: usize) -> Option<u64> {
        let newest_first = self.segments.keys().rev();
        let first_kept_segment = *newest_first.take(segments.max(1)).next_back()?;
        let is_older =
            |slot: &Slot| slot.location.is_some_and(|at| at.segment < first_kept_segment);
        let older_entry_count = self.slots.partition_point(is_older) as u64;
        older_entry_count.checked_sub(1).map(|last| self.first_index + last)
    }

    /// Locates the log's entries in `range`, in order, up to a total of `bytes_max` bytes. The first entry is
    /// returned even if it exceeds that limit.
    pub(crate) fn find(&self, range: Range<u64>, bytes_max: usize) -> Vec<EntrySource> {
        let stored_range = self.range();
        let start = range.start.max(stored_range.start);
        let end = range.end.min(stored_range.end);
        let mut sources = Vec::new();
        let mut bytes = 0;
        for index in start..end {
            let slot = &self.slots[(index - self.first_index) as usize];
            debug_assert!(slot.entry.is_some() || slot.location.is_some(), "an entry was lost");
            debug_assert!(
                slot.entry.as_ref().is_none_or(|it| it.id == LogId { term: slot.term, index }),
                "an entry is in the slot of another one"
            );
            let (length, next) = match (&slot.entry, slot.location) {
                (Some(entry), _) => (entry.data.len(), EntrySource::Cached(entry.clone())),
                (None, Some(at)) => {
                    let Some(segment) = self.segments.get(&at.segment) else {
                        break;
                    };
                    let id = LogId { term: slot.term, index };
                    (at.length as usize, EntrySource::OnDisk(id, at, segment.clone()))
                }
                (None, None) => break,
            };
            if bytes + length > bytes_max && !sources.is_empty() {
                break;
            }
            bytes += length;
            sources.push(next);
        }
        sources
    }

    /// Returns the last entry of each term between two indexes, both included.
    pub(crate) fn last_of_each_term(&self, first: u64, last: u64) -> Vec<LogId> {
        let mut term_ends: Vec<LogId> = Vec::new();
        for id in (first..=last).filter_map(|index| self.id_at(index)) {
            match term_ends.last_mut() {
                Some(term_end) if term_end.term == id.term => *term_end = id,
                _ => term_ends.push(id),
            }
        }
        term_ends
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> Entry {
        Entry { id: LogId { term, index }, kind: 0, data: vec![index as u8; 10].into() }
    }

    fn log(indexes: Range<u64>) -> Log {
        let mut log = Log::default();
        for index in indexes {
            log.push(entry(1, index)).expect("follows");
        }
        log
    }

    fn at(segment: u64) -> Location {
        Location { segment, offset: 0, length: 10, crc: 0 }
    }

    fn indexes(sources: &[EntrySource]) -> Vec<u64> {
        let index = |location: &EntrySource| match location {
            EntrySource::Cached(entry) => entry.id.index,
            EntrySource::OnDisk(id, ..) => id.index,
        };
        sources.iter().map(index).collect()
    }

    #[test]
    fn a_read_is_bounded_by_bytes_but_returns_one_entry() {
        let log = log(3..9);
        assert_eq!(indexes(&log.find(0..100, usize::MAX)), [3, 4, 5, 6, 7, 8]);
        assert_eq!(indexes(&log.find(4..100, 25)), [4, 5]);
        assert_eq!(indexes(&log.find(4..6, 1)), [4]);
        assert!(log.find(9..12, 100).is_empty());
    }

    #[test]
    fn unwritten_entries_are_never_evicted() {
        let mut log = log(0..6);
        log.evict(0, 0);
        assert_eq!(log.evicted_count, 0);
        log.set_location(LogId { term: 1, index: 0 }, at(1));
        log.set_location(LogId { term: 1, index: 1 }, at(1));
        log.set_location(LogId { term: 9, index: 2 }, at(1));
        log.evict(5, usize::MAX);
        assert_eq!(log.evicted_count, 1);
        log.evict(0, 0);
        assert_eq!((log.evicted_count, log.cached_bytes), (2, 40));
    }

    #[test]
    fn purge_beyond_the_end_leaves_an_empty_log_that_continues_there() {
        let mut log = log(0..6);
        log.purge(LogId { term: 3, index: 20 });
        assert_eq!(log.last(), Some(LogId { term: 3, index: 20 }));
        assert!(log.push(entry(3, 22)).is_err());
        log.push(entry(3, 21)).expect("follows the purged one");
        assert_eq!(log.range(), 21..22);
        log.truncate_after(None);
        assert_eq!(log.last(), Some(LogId { term: 3, index: 20 }));
        assert_eq!(log.cached_bytes, 0);
    }

    #[test]
    fn each_term_is_named_by_its_last_entry() {
        let mut log = log(0..3);
        for (term, index) in [(2, 3), (2, 4), (5, 5), (5, 6)] {
            log.push(entry(term, index)).expect("follows");
        }
        let ids = |first, last| -> Vec<_> {
            log.last_of_each_term(first, last).iter().map(|id| (id.term, id.index)).collect()
        };
        assert_eq!(ids(1, 6), [(1, 2), (2, 4), (5, 6)]);
        assert_eq!(ids(3, 5), [(2, 4), (5, 5)]);
    }
}
