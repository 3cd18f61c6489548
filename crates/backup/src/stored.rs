//! A segment as a listing shows it: its objects, their size and their time.

use crate::segment::Segment;

/// Seconds by which the clocks of members and of the destination may differ.
pub(crate) const CLOCKS_DIFFER: i64 = 60;

/// A segment with the objects that a listing had of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSegment {
    /// The segment.
    pub segment: Segment,
    /// The size of its objects in bytes.
    pub bytes: u64,
    /// The time of its newest object by the clock of the store, in seconds since 1970.
    pub written: i64,
    /// The number of each object, and true for the last one.
    pub(crate) chunks: Vec<(u32, bool)>,
    /// True if an object has no bytes. kvd writes none such.
    pub(crate) has_empty_chunk: bool,
}

impl StoredSegment {
    /// The time of its last revision, in seconds since 1970, or a later one if the clock was ahead.
    pub(crate) fn seconds(&self) -> i64 {
        if self.segment.seconds > self.written + CLOCKS_DIFFER {
            self.written
        } else {
            self.segment.seconds
        }
    }

    /// Returns true if its upload has ended.
    pub fn is_finished(&self) -> bool {
        self.chunks.last().is_some_and(|(_, is_last)| *is_last)
    }

    /// Returns the segment with its last chunk alone, which is the smallest.
    pub fn last_chunk(&self) -> StoredSegment {
        StoredSegment { chunks: Vec::from_iter(self.chunks.last().copied()), ..self.clone() }
    }

    /// Returns true if no object is missing or empty.
    pub fn is_whole(&self) -> bool {
        let is_complete =
            self.chunks.iter().enumerate().all(|(at, (number, _))| at == *number as usize);
        is_complete && self.is_finished() && !self.has_empty_chunk
    }

    /// Returns the names of its objects.
    pub(crate) fn chunks(&self) -> Vec<String> {
        self.chunks.iter().map(|(number, is_last)| self.segment.chunk(*number, *is_last)).collect()
    }
}
