//! Chooses the segments to rewrite.

use std::ops::Range;

use crate::storage::segments::{RECORDS_MAX, SegmentSize};

/// A segment file is not rewritten to reclaim fewer bytes than this, unless space is short.
const FEW_BYTES: u64 = 1 << 20;

/// Returns how many bytes of compacted ("dead") records may stay on disk next to `live` bytes of other
/// records.
///
/// The allowance is normally `live / 4`; with less, the same records would be copied too often. It falls to
/// `live / 100` as `live` approaches `capacity`, so that dead records do not fill the quota or the disk.
pub(super) fn dead_bytes_allowed(live: u64, capacity: u64) -> u64 {
    let when_short = (capacity.saturating_sub(live) / 8).max(live / 100);
    (live / 4).max(FEW_BYTES).min(when_short)
}

/// Returns the index of the emptiest segment file that is worth rewriting. At least half of it must be
/// compacted records, unless all files together have more than `allowed` bytes of those.
pub(super) fn emptiest(sizes: &[SegmentSize], allowed: u64) -> Option<usize> {
    let is_over = sizes.iter().map(|size| size.dead_bytes).sum::<u64>() > allowed;
    (0..sizes.len())
        .filter(|number| is_due(&sizes[*number], is_over))
        .min_by_key(|number| (sizes[*number].live_bytes << 16) / sizes[*number].dead_bytes)
}

fn is_due(size: &SegmentSize, is_over: bool) -> bool {
    if is_over { size.dead_bytes > 0 } else { size.dead_bytes >= size.live_bytes.max(FEW_BYTES) }
}

/// Returns the indexes of the segments to rewrite together: the one at index `number`, and its small or
/// half-compacted neighbours, up to `limit` bytes of remaining records. This keeps small files from piling
/// up.
pub(super) fn with_neighbours(sizes: &[SegmentSize], number: usize, limit: u64) -> Range<usize> {
    let mut bytes = sizes[number].live_bytes;
    let mut records = sizes[number].live_records;
    let mut joins = |size: &&SegmentSize| {
        let is_small = size.live_bytes < limit / 4 && size.live_records < RECORDS_MAX / 4;
        let fits = bytes + size.live_bytes <= limit && records + size.live_records <= RECORDS_MAX;
        let joins = !size.is_open && fits && (is_small || size.dead_bytes >= size.live_bytes);
        if joins {
            bytes += size.live_bytes;
            records += size.live_records;
        }
        joins
    };
    let before = sizes[..number].iter().rev().take_while(&mut joins).count();
    let after = sizes[number + 1..].iter().take_while(&mut joins).count();
    number - before..number + 1 + after
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn sizes(live_and_dead: &[(u64, u64)]) -> Vec<SegmentSize> {
        live_and_dead
            .iter()
            .map(|(live, dead)| SegmentSize {
                live_bytes: live * MIB,
                dead_bytes: dead * MIB,
                ..SegmentSize::default()
            })
            .collect()
    }

    #[test]
    fn fewer_dead_bytes_stay_near_the_capacity() {
        assert_eq!(dead_bytes_allowed(0, u64::MAX), FEW_BYTES);
        assert_eq!(dead_bytes_allowed(400 * MIB, 2000 * MIB), 100 * MIB);
        assert_eq!(dead_bytes_allowed(1600 * MIB, 2000 * MIB), 50 * MIB);
        assert_eq!(dead_bytes_allowed(2100 * MIB, 2000 * MIB), 21 * MIB);
    }

    #[test]
    fn the_emptiest_segment_comes_first() {
        let dense = sizes(&[(60, 4), (50, 14), (64, 0)]);
        assert_eq!(emptiest(&dense, 18 * MIB), None);
        assert_eq!(emptiest(&dense, 17 * MIB), Some(1));
        let sparse = sizes(&[(30, 34), (1, 3), (64, 0)]);
        assert_eq!(emptiest(&sparse, u64::MAX), Some(1));
    }

    #[test]
    fn small_and_sparse_neighbours_join_while_they_fit() {
        let sizes = sizes(&[(1, 0), (40, 24), (2, 0), (20, 44), (30, 34), (30, 34)]);
        assert_eq!(with_neighbours(&sizes, 3, 64 * MIB), 2..5);
    }
}
