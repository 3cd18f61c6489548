//! Checks that a snapshot continues the copy's history, although the revisions between them are compacted.
//!
//! ```text
//!   copy       ├──────────┤ copied
//!   snapshot     ·   ·  ·    ·   · compacted ├──────┤       ·  a pair that lives at the compaction
//! ```
//!
//! Every such pair that was created before the gap must match the pair in the copy, or be a later version of
//! it. A key that exists only in the copy was either deleted in the gap or lost in a restore. A restore's
//! revision bump reveals a loss, because it leaves a record without a key: the copy must then contain no pair
//! that is newer than all records before the bump.

use std::collections::HashMap;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_bbolt::Cursor;
use kvd_mvcc::{RangeOptions, RevKey, Store};
use kvd_state::error::Result;
use prost::Message;

use crate::steps::failed;

/// Returns a revision of the copy that contradicts the `records` of a snapshot, or `None` if there is none.
pub(crate) fn find_contradiction(
    mut records: Cursor<'_>,
    compacted: i64,
    store: &Store,
) -> Result<Option<i64>> {
    let copied_revision = store.current_revision();
    let options = RangeOptions { revision: copied_revision, ..RangeOptions::default() };
    // An unfinished compaction leaves older records of a key, so only its last one counts.
    let mut contradictions = HashMap::new();
    let mut previous = 0;
    while let Some((position, pair)) = records.next_pair()? {
        let position = RevKey::decode(&position)?;
        let revision = position.revision().main;
        if revision > compacted {
            break;
        }
        let pair = decode(pair)?;
        if pair.key.is_empty() {
            // This record is a revision bump. The source never had the revisions that it skips.
            if (previous + 1..revision).contains(&copied_revision)
                && newest_mod_revision(store)? > previous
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
        previous = revision;
    }
    Ok(contradictions.into_values().min())
}

/// Returns true if `pair` is the one in the copy, or a later version of it.
fn descends_from_copy(pair: &KeyValue, store: &Store, options: &RangeOptions) -> Result<bool> {
    let Some(own_pair) = store.range(&pair.key, b"", options)?.kvs.pop() else {
        return Ok(false);
    };
    let own_pair = decode(own_pair)?;
    if pair.mod_revision <= options.revision {
        return Ok(*pair == own_pair);
    }
    Ok(pair.create_revision == own_pair.create_revision && pair.version > own_pair.version)
}

/// Returns the newest revision of an existing key.
fn newest_mod_revision(store: &Store) -> Result<i64> {
    let options = RangeOptions { keys_only: true, ..RangeOptions::default() };
    let mut pairs = store.range(b"\0", b"\0", &options)?.kvs.into_iter();
    pairs.try_fold(0, |last, pair| Ok(decode(pair)?.mod_revision.max(last)))
}

fn decode(pair: Bytes) -> Result<KeyValue> {
    KeyValue::decode(pair).map_err(|error| failed(format!("a record cannot be read: {error}")))
}
