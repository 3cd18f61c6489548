//! Finds the overwritten keys that merely have the value of a deleted key, as is common with `0` or `true`.
//!
//! Unless the user has named both folders, an overwritten key is a copy only if `mv --overwrite` can have
//! written it. `mv` writes a copy before it deletes the source, and does both in one revision unless the
//! sources fill a batch. No revision of `mv` deletes more than a batch.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use kvd_client::{Event, EventType, Span};

use super::moves::{deleted_pair, folder_len};
use super::request::Request;
use crate::commands::keys::copy::{BATCH_BYTES_MAX, BATCH_KEYS_MAX};
use crate::commands::past::changes::{Change, RevisionDiff};
use crate::commands::past::from_backup::read_changes;
use crate::commands::past::plan::value_of;
use crate::commands::past::replay::{read_matching_events, revision_of};
use crate::commands::progress;
use crate::failure::Failure;
use crate::print::Streams;

/// Returns the overwritten keys of `difference` that the history shows not to be copies.
pub(super) async fn find_coincidences(
    request: &Request<'_>,
    difference: &RevisionDiff,
    to: &mut Streams<'_>,
) -> HashSet<Bytes> {
    let mut sources = difference.changes.iter().filter_map(deleted_pair);
    let values: HashSet<_> = sources.clone().map(|kv| &kv.value).collect();
    let suspects: HashMap<&[u8], i64> = (difference.changes.iter())
        .filter(|change| change.before.is_some() && deleted_pair(change).is_none())
        .filter_map(|change| change.after.as_ref().filter(|kv| values.contains(&kv.value)))
        .map(|kv| (&kv.key[..], kv.mod_revision))
        .collect();
    let mut coincidences = HashSet::new();
    if suspects.is_empty() {
        return coincidences;
    }
    let is_wanted = |key: &[u8], kind| kind == EventType::Delete || suspects.contains_key(key);
    let events = read_events(request, difference, is_wanted, to).await.unwrap_or_default();
    let deleted: HashSet<_> = deleted_keys(&events).collect();
    // Without the whole history, every such key may be a copy. The plan names those that it keeps.
    if !sources.all(|kv| deleted.contains(&kv.key[..])) {
        return coincidences;
    }
    let fills_batch = may_fill_batch(request, &difference.changes, &events);
    // The next revision that deletes a key with this last segment.
    let mut next_deletions = HashMap::new();
    for txn in transactions(&events).rev() {
        let is_rename = matches!(txn, [_, last] if is_deletion(last));
        let fits_batch = deleted_keys(txn).count() <= BATCH_KEYS_MAX;
        for (event, kv) in txn.iter().rev().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let name = last_segment(&kv.key);
            if is_deletion(event) {
                next_deletions.extend(fits_batch.then_some((name, kv.mod_revision)));
            } else if is_rename
                || next_deletions.get(name).is_some_and(|at| fills_batch || *at == kv.mod_revision)
            {
                coincidences.remove(&kv.key);
            } else if suspects.get(&kv.key[..]) == Some(&kv.mod_revision) {
                coincidences.insert(kv.key.clone());
            }
        }
    }
    coincidences
}

/// Returns false if no `mv` in the period can have needed several transactions.
fn may_fill_batch(request: &Request<'_>, changes: &[Change], events: &[Event]) -> bool {
    // Only a single prefix that contains a source and its copy is sure to contain the whole move.
    if request.prefixes.len() > 1 || request.args.range_end.is_some() {
        return true;
    }
    let names: HashSet<_> = deleted_keys(events).map(last_segment).collect();
    // If a source was written in the period, only its copy shows its size.
    let sizes = (changes.iter())
        .filter(|change| names.contains(last_segment(&change.key)))
        .map(|change| value_of(&change.before).len().max(value_of(&change.after).len()));
    sizes.sum::<usize>() >= BATCH_BYTES_MAX
        || transactions(events).any(|txn| deleted_keys(txn).count() == BATCH_KEYS_MAX)
}

fn transactions(events: &[Event]) -> impl DoubleEndedIterator<Item = &[Event]> {
    events.chunk_by(|a, b| revision_of(a) == revision_of(b))
}

fn deleted_keys(events: &[Event]) -> impl Iterator<Item = &[u8]> {
    events.iter().filter(|event| is_deletion(event)).map(key_of)
}

fn is_deletion(event: &Event) -> bool {
    event.r#type() == EventType::Delete
}

fn key_of(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

fn last_segment(key: &[u8]) -> &[u8] {
    &key[folder_len(key)..]
}

/// Returns the events in the period of `difference` that `is_wanted` selects, oldest first.
async fn read_events(
    request: &Request<'_>,
    difference: &RevisionDiff,
    is_wanted: impl Fn(&[u8], EventType) -> bool,
    to: &mut Streams<'_>,
) -> Result<Vec<Event>, Failure> {
    let period = difference.from + 1..=difference.to;
    let mut events = Vec::new();
    if let Some(backup) = request.backup {
        events = read_changes(backup, is_wanted, to).await?.events;
    } else {
        let _spinner = progress::elapsed_time_spinner("reading the history".to_owned());
        let is_wanted =
            |event: &Event| event.kv.as_ref().is_some_and(|kv| is_wanted(&kv.key, event.r#type()));
        for (first, end) in request.prefixes.iter().map(|prefix| request.key_range(prefix)) {
            let span = Span::Range(end);
            let read =
                read_matching_events(request.client, &first, span, period.clone(), &is_wanted);
            events.extend(read.await?);
        }
        if request.prefixes.len() > 1 {
            // Separate watches lose the order within a revision, so assume that of a move.
            let place = |event: &Event| (revision_of(event), is_deletion(event));
            events.sort_by(|a, b| (place(a), key_of(a)).cmp(&(place(b), key_of(b))));
            // The prefixes may overlap.
            events.dedup();
        }
    }
    events.retain(|event| period.contains(&revision_of(event)));
    Ok(events)
}
