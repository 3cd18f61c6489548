//! Finds the overwritten keys that merely have the value of a deleted key, as is common with `0` or `true`.
//!
//! Unless the user has named both folders, an overwritten key is a copy only if `mv --overwrite` can have
//! written it. `mv` writes a copy before it deletes the source, and does both in one revision unless the
//! sources fill a batch.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use kvd_client::{Event, EventType, Span};

use super::moves::{deleted_pair, folder_len};
use super::request::Request;
use crate::commands::keys::copy::{BATCH_BYTES_MAX, BATCH_KEYS_MAX};
use crate::commands::past::changes::RevisionDiff;
use crate::commands::past::from_backup::read_changes;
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
    let sources = difference.changes.iter().filter_map(deleted_pair);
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
    // Without the history, every such key may be a copy. The plan names those that it keeps.
    let events = read_events(request, difference, is_wanted, to).await.unwrap_or_default();
    let is_deletion = |event: &Event| event.r#type() == EventType::Delete;
    let fills_batch = events.iter().filter(|event| is_deletion(event)).count() >= BATCH_KEYS_MAX
        || sources.map(|kv| kv.value.len()).sum::<usize>() >= BATCH_BYTES_MAX;
    // The next revision that deletes a key with this last segment.
    let mut next_deletions = HashMap::new();
    for txn in events.chunk_by(|a, b| revision_of(a) == revision_of(b)).rev() {
        let is_rename = matches!(txn, [_, last] if is_deletion(last));
        for (event, kv) in txn.iter().rev().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let name = &kv.key[folder_len(&kv.key)..];
            if is_deletion(event) {
                next_deletions.insert(name, kv.mod_revision);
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
            events.sort_by_key(|event| (revision_of(event), event.r#type() == EventType::Delete));
        }
    }
    events.retain(|event| period.contains(&revision_of(event)));
    Ok(events)
}
