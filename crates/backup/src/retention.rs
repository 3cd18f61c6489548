//! The choice of what a backup does not need any more.

use crate::catalog::Catalog;
use crate::segment::Kind;
use crate::stored::StoredSegment;

/// Returns the objects that are not needed to restore any moment of the last `keep` seconds. `now` is in
/// seconds since 1970.
///
/// These are all segments before the newest full backup that is at least so old. A full backup that was never
/// finished is no longer needed when it is as old. The clock of the store counts, too, because one that is
/// ahead must not make everything old.
pub fn expired(catalog: &Catalog, now: i64, keep: i64) -> Vec<String> {
    let last_written = catalog.segments().iter().map(|stored| stored.written).max();
    let now = last_written.map_or(now, |written| now.min(written));
    let oldest = now.saturating_sub(keep);
    let is_old = |stored: &StoredSegment| stored.seconds() < oldest && stored.written < oldest;
    let bases = catalog
        .segments()
        .iter()
        .filter(|stored| stored.is_whole() && stored.segment.kind == Kind::Full && is_old(stored));
    let Some(base) = bases.max_by_key(|stored| stored.segment.index) else {
        return Vec::new();
    };
    let gone = catalog.segments().iter().filter(|stored| {
        let is_before =
            stored.segment.index <= base.segment.index && stored.segment.link != base.segment.link;
        is_before && is_old(stored)
    });
    gone.flat_map(|stored| stored.chunks()).collect()
}
