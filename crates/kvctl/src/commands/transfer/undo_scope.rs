//! Chooses the prefixes for the undo that `apply` prints.
//!
//! `revert` lists every key under its prefixes, whereas a tenant may read only parts of the applied prefix.

use std::collections::HashSet;

use kvd_base::escape::is_special;
use kvd_client::{Client, GetOptions, WireError};

use crate::commands::past::changes::Change;

/// Returns the arguments of a `revert` that the user may run for `changes`, and the flag that they need.
/// Returns `None` if the user may read only single keys that cannot be printed.
pub(super) async fn undo_scope<'k>(
    client: &Client,
    prefix: &'k [u8],
    changes: &'k [Change],
) -> kvd_client::Result<Option<(Vec<&'k [u8]>, &'static str)>> {
    if let Some(prefixes) = readable_prefixes(client, prefix, changes).await? {
        return Ok(Some((prefixes, "")));
    }
    let keys = Vec::from_iter(changes.iter().map(|change| &change.key[..]));
    let are_printable = keys.iter().all(|key| printable_start(key) == *key);
    Ok(are_printable.then_some((keys, " --exact")))
}

/// Returns prefixes that contain all `changes` and that the user may read. Returns `None` if there are none,
/// as with permissions for single keys.
async fn readable_prefixes<'k>(
    client: &Client,
    prefix: &'k [u8],
    changes: &'k [Change],
) -> kvd_client::Result<Option<Vec<&'k [u8]>>> {
    let common = common_prefix(changes);
    let widest = if prefix.is_empty() { common } else { prefix };
    let mut prefixes: Vec<&[u8]> = Vec::new();
    let mut tried_prefixes = HashSet::new();
    'keys: for Change { key, .. } in changes {
        if prefixes.iter().any(|prefix| key.starts_with(prefix)) {
            continue;
        }
        let key = printable_start(key);
        let ends = (common.len() + 1..key.len()).filter(|end| key[end - 1] == b'/');
        for candidate in
            [widest, common].into_iter().chain(ends.map(|end| &key[..end])).chain([key])
        {
            if tried_prefixes.insert(candidate) && may_read(client, candidate).await? {
                prefixes.push(candidate);
                continue 'keys;
            }
        }
        return Ok(None);
    }
    Ok(Some(prefixes))
}

async fn may_read(client: &Client, prefix: &[u8]) -> kvd_client::Result<bool> {
    match client.get(prefix, GetOptions::new().prefix().keys_only().limit(1)).await {
        Ok(_) => Ok(true),
        Err(error) if error.wire() == Some(WireError::PermissionDenied) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the longest printable prefix of all changed keys.
pub(super) fn common_prefix(changes: &[Change]) -> &[u8] {
    let keys = changes.iter().map(|change| &change.key[..]);
    keys.reduce(|prefix, key| &prefix[..prefix.iter().zip(key).take_while(|(a, b)| a == b).count()])
        .map(printable_start)
        .unwrap_or_default()
}

/// Cuts a key before the first byte that not every shell can pass as an argument.
fn printable_start(key: &[u8]) -> &[u8] {
    let text = key.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    &key[..text.find(is_special).unwrap_or(text.len())]
}
