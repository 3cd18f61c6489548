//! A segment as a listing shows it: its objects, their size and their time.

use crate::segment::Segment;

/// Seconds by which the clocks of members and of the destination may differ.
pub(crate) const CLOCK_SKEW_MAX: i64 = 60;

/// A segment, with details of the objects that the destination lists for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSegment {
    /// The metadata that is encoded in the object names.
    pub segment: Segment,
    /// The size of its objects in bytes.
    pub bytes: u64,
    /// The time of its newest object by the destination's clock, in seconds since 1970.
    pub written: i64,
    /// Each chunk's number, and whether it is marked as the segment's last chunk.
    pub(crate) chunks: Vec<(u32, bool)>,
    /// True if an object is empty, which indicates damage because kvd never writes an empty chunk.
    pub(crate) has_empty_chunk: bool,
}

impl StoredSegment {
    /// The time of its last revision, in seconds since 1970. If the member's clock was ahead, the upload time
    /// is used instead.
    pub(crate) fn seconds(&self) -> i64 {
        if self.segment.seconds > self.written + CLOCK_SKEW_MAX {
            self.written
        } else {
            self.segment.seconds
        }
    }

    /// Returns true if the segment's last chunk exists, which shows that its upload finished.
    pub fn is_finished(&self) -> bool {
        self.chunks.last().is_some_and(|(_, is_last)| *is_last)
    }

    /// Returns a copy that lists only the last chunk, which is the cheapest to read.
    pub fn last_chunk(&self) -> StoredSegment {
        StoredSegment { chunks: Vec::from_iter(self.chunks.last().copied()), ..self.clone() }
    }

    /// Returns true if no object is missing or empty.
    pub fn has_all_chunks(&self) -> bool {
        let has_no_gaps = self
            .chunks
            .iter()
            .enumerate()
            .all(|(position, (number, _))| position == *number as usize);
        has_no_gaps && self.is_finished() && !self.has_empty_chunk
    }

    /// Returns the names of its objects.
    pub(crate) fn chunk_names(&self) -> Vec<String> {
        self.chunks.iter().map(|(number, is_last)| self.segment.chunk(*number, *is_last)).collect()
    }
}
