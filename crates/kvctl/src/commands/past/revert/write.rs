//! Writes the plan of a revert, in one transaction or in several.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use kvd_api::error::ErrorKind;
use kvd_client::{Client, Error, WireError};

use super::moves::{reversed, take_closest};
use crate::commands::past::changes::Change;
use crate::commands::past::plan::{guarded_txn, value_of};
use crate::commands::transfer::txn_limits::{DEFAULT_REQUEST_BYTES_MAX, exceeds_limits};
use crate::failure::{self, Failure, Outcome, error_kind, is_unanswered};

/// Maximum number of keys in each transaction of a split revert. A server usually allows 128.
const TXN_KEYS_MAX: usize = 100;
/// Maximum number of bytes of values in such a transaction, if it has several keys.
const TXN_BYTES_MAX: usize = 512 << 10;

/// Delays each change that removes a value which another key has yet to get back, so that a revert that stops
/// half-way has lost no moved value. Other deletions stay first, because they succeed in a full store.
pub(super) fn order_by_safety(changes: &mut [Change]) {
    let awaited: HashSet<_> =
        changes.iter().filter_map(|change| Some(change.before.as_ref()?.value.clone())).collect();
    changes.sort_by_cached_key(|change| {
        let copy = change.after.as_ref().filter(|kv| awaited.contains(&kv.value))?;
        // A delayed overwrite may itself restore a value, so the delayed deletions come last, and a chain of
        // moves is undone from its newest move.
        Some((change.before.is_none(), Reverse(copy.mod_revision)))
    });
}

/// Moves each delayed deletion up behind a restore of its value, so that a quota needs no room for both keys.
/// Keys that share a value are paired in the order of their names, which `mv` preserves. If there are more
/// such deletions than restores, the surplus comes first.
fn pair_copies_with_sources(changes: &mut [Change], named_copies: &HashSet<Bytes>) {
    let mut sources = HashMap::<_, Vec<usize>>::new();
    let mut copies = HashMap::<_, Vec<_>>::new();
    for (position, change) in changes.iter().enumerate() {
        match (&change.before, &change.after) {
            (Some(old), _) => sources.entry(&old.value).or_default().push(position),
            (None, Some(new)) => copies.entry(&new.value).or_default().push(&change.key),
            (None, None) => {}
        }
    }
    // `None` is the first place.
    let mut places: HashMap<_, _> =
        changes.iter().map(|change| change.key.clone()).zip((0..).map(Some)).collect();
    for (value, positions) in sources {
        let Some(keys) = copies.get_mut(value) else { continue };
        // With too few copies, the first sources get none, so that the last cannot lose its copy and then
        // find no room. Known copies are not paired by such a guess.
        let unpaired = positions.len().saturating_sub(keys.len());
        if unpaired == 0 || !keys.iter().any(|key| named_copies.contains(*key)) {
            let mut surplus = keys.iter().map(|key| (reversed(key), *key)).collect();
            for position in &positions {
                take_closest(&mut surplus, &changes[*position].key);
            }
            let surplus = surplus.into_values().filter(|key| !named_copies.contains(*key));
            places.extend(surplus.map(|key| (key.clone(), None)));
            keys.retain(|key| places[*key].is_some());
            keys.sort();
            let positions = positions.into_iter().skip(unpaired).map(Some);
            places.extend(keys.iter().map(|key| (*key).clone()).zip(positions));
        }
    }
    // The sort is stable, so a copy stays behind its source.
    changes.sort_by_cached_key(|change| places[&change.key]);
}

/// Undoes all changes, in one transaction if the server accepts it, so that watchers see no half of an undone
/// `apply`. That transaction also requires the keys of `undone` to be unchanged. `conflict_code` is the
/// exit code if another client has changed a key before the first write.
pub(super) async fn undo_changes(
    client: &Client,
    changes: &mut [Change],
    undone: &[Change],
    named_copies: &HashSet<Bytes>,
    conflict_code: u8,
) -> Outcome {
    let mut is_whole = changes.iter().map(size_in_txn).sum::<usize>() <= DEFAULT_REQUEST_BYTES_MAX;
    let mut keys_max = TXN_KEYS_MAX;
    let mut written = 0;
    let mut is_paired = false;
    while written < changes.len() {
        let part = if is_whole { &*changes } else { first_part(&changes[written..], keys_max) };
        let guards = if is_whole { undone } else { &[] };
        let done = format!("{written} of {} keys were written", changes.len());
        let response = match client.txn(guarded_txn(part, guards)).await {
            Ok(response) => response,
            // The server, a quota and a proxy each refuse a large request in their own way.
            Err(error)
                if !is_unanswered(&error)
                    && first_part(part, keys_max).len() < part.len() + guards.len() =>
            {
                is_whole = false;
                continue;
            }
            // The server's limits may be lower than the defaults.
            Err(error) if part.len() > 1 && exceeds_limits(&error) => {
                is_whole = false;
                keys_max = part.len().div_ceil(2);
                continue;
            }
            Err(error) if !is_whole && !is_paired && lacks_room(&error) => {
                is_paired = true;
                // Where two sources were too large, a source and a deletion may fit.
                keys_max = TXN_KEYS_MAX;
                pair_copies_with_sources(&mut changes[written..], named_copies);
                continue;
            }
            Err(error) => {
                let details =
                    format!("Before that request, {done}. To finish, run the command again.\n");
                return Err(Failure::of_write(error).sparing_history().append_details(&details));
            }
        };
        if !response.succeeded {
            let code = if written == 0 { conflict_code } else { failure::ERROR };
            return Err(Failure::new(
                code,
                format!("another client changed a key; {done}: run the command again"),
            ));
        }
        written += part.len();
    }
    Ok(())
}

fn lacks_room(error: &Error) -> bool {
    matches!(error_kind(error), ErrorKind::QuotaFull | ErrorKind::Wire(WireError::NoSpace))
}

/// Returns the changes for the next transaction of a split revert. `changes` must not be empty.
fn first_part(changes: &[Change], keys_max: usize) -> &[Change] {
    let mut bytes = 0;
    let fitting = changes.iter().take(keys_max).take_while(|change| {
        bytes += size_in_txn(change);
        bytes <= TXN_BYTES_MAX
    });
    let count = fitting.count().max(1);
    if !changes.get(count).is_some_and(|next| deletes_copy_of(next, &changes[count - 1])) {
        return &changes[..count];
    }
    // Without the deletion of its copy, a source may not fit in the quota.
    &changes[..if count > 1 { count - 1 } else { keys_max.min(2) }]
}

/// Reports whether undoing `change` deletes the value that undoing `source` restores.
fn deletes_copy_of(change: &Change, source: &Change) -> bool {
    match (&change.before, &change.after, &source.before) {
        (None, Some(copy), Some(original)) => copy.value == original.value,
        _ => false,
    }
}

fn size_in_txn(change: &Change) -> usize {
    2 * change.key.len() + value_of(&change.before).len()
}
