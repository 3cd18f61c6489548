//! The choice of what a backup does not need any more.

use crate::node::Kind;
use crate::stored::Stored;
use crate::survey::Survey;

/// Returns the objects that are not needed to restore any moment of the last `keep` seconds. `now` is in
/// seconds since 1970.
///
/// These are all nodes before the newest full copy that is at least so old. A copy that was never finished is
/// no longer needed when it is as old. The clock of the store counts, too, because one that is ahead must not
/// make everything old.
pub fn outdated(survey: &Survey, now: i64, keep: i64) -> Vec<String> {
    let last_written = survey.nodes().iter().map(|stored| stored.written).max();
    let now = last_written.map_or(now, |written| now.min(written));
    let oldest = now.saturating_sub(keep);
    let is_old = |stored: &Stored| stored.seconds() < oldest && stored.written < oldest;
    let bases = survey
        .nodes()
        .iter()
        .filter(|stored| stored.is_whole() && stored.node.kind == Kind::Full && is_old(stored));
    let Some(base) = bases.max_by_key(|stored| stored.node.index) else {
        return Vec::new();
    };
    let gone = survey.nodes().iter().filter(|stored| {
        let is_before = stored.node.index <= base.node.index && stored.node.link != base.node.link;
        is_before && is_old(stored)
    });
    gone.flat_map(|stored| stored.pieces()).collect()
}
