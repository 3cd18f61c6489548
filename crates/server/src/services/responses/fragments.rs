//! Splits large watch responses for clients that accept fragments.

use std::ops::Range;

use kvd_api::wire::WatchResponse;
use prost::Message;

use super::long::cuts;

/// Splits a watch response into fragments below `limit` bytes; a larger event gets a fragment to itself.
/// `lengths` are the events' encoded sizes, and `empty` is the response without its events.
///
/// Returns, for each fragment, a copy of `empty` and the indexes of its events. The last fragment keeps the
/// `fragment` flag of `empty`.
pub(crate) fn fragments(
    empty: &WatchResponse,
    lengths: impl Iterator<Item = usize>,
    limit: usize,
) -> Vec<(WatchResponse, Range<usize>)> {
    let part = WatchResponse { fragment: true, ..empty.clone() };
    let positions = cuts(lengths, limit.saturating_sub(part.encoded_len() + 1));
    let mut parts: Vec<_> = positions.into_iter().map(|at| (part.clone(), at)).collect();
    if let Some((last, _)) = parts.last_mut() {
        last.fragment = empty.fragment;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_stay_below_the_limit() {
        let empty = WatchResponse { watch_id: 7, ..WatchResponse::default() };
        let cut = |limit| -> Vec<_> {
            let parts = fragments(&empty, [12, 12, 12, 102, 12].into_iter(), limit).into_iter();
            parts.map(|(part, at)| (part.fragment, at.len())).collect()
        };
        assert_eq!(cut(29), [(true, 2), (true, 1), (true, 1), (false, 1)]);
        assert_eq!(cut(28).len(), 5);
        assert_eq!(cut(1 << 20), [(false, 5)]);
    }
}
