//! Checks that a snapshot continues the copy's history, although the revisions between them are compacted.
//!
//! ```text
//!   copy       ├──────────┤ copied
//!   snapshot     ·   ·  ·    ·   · compacted ├──────┤       ·  a pair that lives at the compaction
//! ```
//!
//! Every key-value pair in the snapshot that was created by the last copied revision must equal the copy's
//! pair, or be a later version of it. A key that exists only in the copy is ambiguous: it was either deleted
//! in the compacted revisions, or lost when the source was restored. A restore with a revision bump can be
//! detected, because the bump leaves a record without a key. If the copy has a pair that is newer than the
//! last record before the bump, the source has lost that pair.

use std::collections::HashMap;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_bbolt::Cursor;
use kvd_mvcc::{RangeOptions, RevKey, Store};
use kvd_state::error::Result;
use prost::Message;

use crate::steps::failed;

/// Checks that the source's snapshot `records` are consistent with the data already copied to `store`.
/// Returns a revision at which they conflict, or `None` if they are consistent.
pub(crate) fn find_contradiction(
    mut records: Cursor<'_>,
    compacted: i64,
    store: &Store,
) -> Result<Option<i64>> {
    let copied_revision = store.current_revision();
    let options = RangeOptions { revision: copied_revision, ..RangeOptions::default() };
    // Track contradictions per key, so that a later record can clear one. An unfinished compaction leaves
    // outdated records behind, and only a key's last record counts.
    let mut contradictions = HashMap::new();
    let mut previous_revision = 0;
    while let Some((position, pair)) = records.next_pair()? {
        let position = RevKey::decode(&position)?;
        let revision = position.revision().main;
        if revision > compacted {
            break;
        }
        let pair = decode(pair)?;
        if pair.key.is_empty() {
            // This record is a revision bump. The source never had the revisions that it skips.
            if (previous_revision + 1..revision).contains(&copied_revision)
                && newest_mod_revision(store)? > previous_revision
            {
                return Ok(Some(copied_revision));
            }
        } else if position.is_tombstone()
            || pair.create_revision > copied_revision
            || descends_from_copy(&pair, store, &options)?
        {
            contradictions.remove(&pair.key[..]);
        } else {
            contradictions.insert(pair.key.to_vec(), revision.min(copied_revision));
        }
        previous_revision = revision;
    }
    Ok(contradictions.into_values().min())
}

/// Returns true if `pair` equals the copy's pair for the same key, or is a later version of that pair.
fn descends_from_copy(pair: &KeyValue, store: &Store, options: &RangeOptions) -> Result<bool> {
    let Some(copied_pair) = store.range(&pair.key, b"", options)?.kvs.pop() else {
        return Ok(false);
    };
    let copied_pair = decode(copied_pair)?;
    if pair.mod_revision <= options.revision {
        return Ok(*pair == copied_pair);
    }
    Ok(pair.create_revision == copied_pair.create_revision && pair.version > copied_pair.version)
}

/// Returns the highest mod revision among the store's current keys, or 0 if there are no keys.
fn newest_mod_revision(store: &Store) -> Result<i64> {
    let options = RangeOptions { keys_only: true, ..RangeOptions::default() };
    let mut pairs = store.range(b"\0", b"\0", &options)?.kvs.into_iter();
    pairs.try_fold(0, |last, pair| Ok(decode(pair)?.mod_revision.max(last)))
}

fn decode(pair: Bytes) -> Result<KeyValue> {
    KeyValue::decode(pair).map_err(|error| failed(format!("a record cannot be read: {error}")))
}
