//! A segment as a listing shows it: its objects, their size and their time.

use crate::key::KeyId;
use crate::runs::Run;
use crate::segment::Segment;

/// Seconds by which the clocks of members and of the destination may differ.
pub(crate) const CLOCK_SKEW_MAX: i64 = 60;

/// A segment, with details of the objects that the destination lists for it. It can also be a run of
/// deltas, which [`Repository::unfold`](crate::Repository::unfold) turns back into these deltas.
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
    /// Set for a run. Its `segment` then names no object, and its `chunks` are those of its last delta.
    pub(crate) run: Option<Box<Run>>,
}

impl StoredSegment {
    pub(crate) fn is_run(&self) -> bool {
        self.run.is_some()
    }

    /// Returns the number of deltas in a run, and otherwise 1.
    pub fn count(&self) -> usize {
        self.run.as_ref().map_or(1, |run| run.count)
    }

    fn last_segment(&self) -> Segment {
        self.run.as_ref().map_or(self.segment, |run| run.last)
    }

    /// Like [`Segment::key`], but also works for a run.
    pub(crate) fn key(&self) -> Option<KeyId> {
        self.last_segment().key()
    }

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
        let chunks = Vec::from_iter(self.chunks.last().copied());
        StoredSegment { segment: self.last_segment(), chunks, run: None, ..*self }
    }

    /// Returns the name of its last object.
    pub(crate) fn last_name(&self) -> String {
        self.last_chunk().chunk_names().pop().unwrap_or_default()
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

    /// Returns the names of its objects. A run must be unfolded first.
    pub(crate) fn chunk_names(&self) -> Vec<String> {
        debug_assert!(!self.is_run());
        self.chunks.iter().map(|(number, is_last)| self.segment.chunk(*number, *is_last)).collect()
    }
}
