//! A sorted list of revisions, each with a small number, in two to four bytes per entry.

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

/// Pairs of a main revision and a number, which are consumed in ascending order. Runs are ordered by their
/// first pair.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Run {
    first: Option<(i64, u64)>,
    /// Two varints for each further pair: the distance from the previous revision, and the number.
    rest: Bytes,
}

impl Run {
    pub(super) fn new(mut sorted_pairs: impl Iterator<Item = (i64, u64)>) -> Run {
        let first = sorted_pairs.next();
        let mut previous = first.map_or(0, |(revision, _)| revision);
        let mut rest = Vec::new();
        for (revision, number) in sorted_pairs {
            debug_assert!(revision >= previous, "the pairs are sorted");
            encode_varint(revision.abs_diff(previous), &mut rest);
            encode_varint(number, &mut rest);
            previous = revision;
        }
        // Copy to shed the spare capacity, because allocators rarely free part of an allocation.
        Run { first, rest: Bytes::copy_from_slice(&rest) }
    }

    pub(super) fn peek(&self) -> Option<(i64, u64)> {
        self.first
    }

    pub(super) fn pop(&mut self) -> Option<(i64, u64)> {
        let first = self.first.take()?;
        if !self.rest.is_empty() {
            let [distance, number] =
                [(); 2].map(|()| decode_varint(&mut self.rest).expect("whole pairs"));
            self.first = Some((first.0.wrapping_add_unsigned(distance), number));
        }
        Some(first)
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        self.rest.len()
    }
}
