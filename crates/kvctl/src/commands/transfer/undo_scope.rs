//! Chooses the prefixes for the undo that `apply` and `import` print.
//!
//! `revert` lists every key under its prefixes, whereas a tenant may read only parts of the applied prefix.

use std::collections::HashSet;

use kvd_base::escape::is_special;
use kvd_client::{Client, GetOptions, WireError};

/// Returns the arguments of a `revert` that the user may run for the changed `keys`, and the flag that they
/// need. Returns `None` if the user may read only single keys that cannot be printed.
pub(super) async fn undo_scope<'k>(
    client: &Client,
    prefix: &'k [u8],
    keys: &[&'k [u8]],
) -> kvd_client::Result<Option<(Vec<&'k [u8]>, &'static str)>> {
    if let Some(prefixes) = readable_prefixes(client, prefix, keys).await? {
        return Ok(Some((prefixes, "")));
    }
    let are_printable = keys.iter().all(|key| printable_start(key) == *key);
    Ok(are_printable.then(|| (keys.to_vec(), " --exact")))
}

/// Returns prefixes that contain all `keys` and that the user may read. Returns `None` if there are none,
/// as with permissions for single keys.
async fn readable_prefixes<'k>(
    client: &Client,
    prefix: &'k [u8],
    keys: &[&'k [u8]],
) -> kvd_client::Result<Option<Vec<&'k [u8]>>> {
    let common = common_prefix(keys);
    let widest = if prefix.is_empty() { common } else { prefix };
    let mut prefixes: Vec<&[u8]> = Vec::new();
    let mut tried_prefixes = HashSet::new();
    'keys: for key in keys {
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
pub(super) fn common_prefix<'k>(keys: &[&'k [u8]]) -> &'k [u8] {
    keys.iter()
        .copied()
        .reduce(|prefix, key| &prefix[..prefix.iter().zip(key).take_while(|(a, b)| a == b).count()])
        .map(printable_start)
        .unwrap_or_default()
}

/// Cuts a key before the first byte that not every shell can pass as an argument.
fn printable_start(key: &[u8]) -> &[u8] {
    let text = key.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    &key[..text.find(is_special).unwrap_or(text.len())]
}
