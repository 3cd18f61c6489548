//! Checks that a snapshot continues the copy's history, although the revisions between them are compacted.
//!
//! ```text
//!   copy       ├──────────┤ copied
//!   snapshot     ·   ·  ·    ·   · compacted ├──────┤       ·  a pair that lives at the compaction
//! ```
//!
//! Each such pair that was created before the gap must descend from the pair in the copy. A key that only the
//! copy has was deleted in the gap, or lost. A bump tells these apart, because it leaves a record without a
//! key: the copy must then have no pair that is newer than all records before the bump.

use std::collections::HashMap;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_bbolt::Cursor;
use kvd_mvcc::{RangeOptions, RevKey, Store};
use kvd_state::error::Result;
use prost::Message;

use crate::steps::failed;

/// Returns a revision of the copy that contradicts the `records` of a snapshot, or `None` if there is none.
pub(crate) fn find_break(
    mut records: Cursor<'_>,
    compacted: i64,
    store: &Store,
) -> Result<Option<i64>> {
    let copied = store.current_revision();
    let options = RangeOptions { revision: copied, ..RangeOptions::default() };
    // An unfinished compaction leaves older records of a key, so only its last one counts.
    let mut misfits = HashMap::new();
    let mut previous = 0;
    while let Some((position, pair)) = records.next_pair()? {
        let position = RevKey::decode(&position)?;
        let revision = position.revision().main;
        if revision > compacted {
            break;
        }
        let pair = decode(pair)?;
        if pair.key.is_empty() {
            if (previous + 1..revision).contains(&copied) && last_change(store)? > previous {
                return Ok(Some(copied));
            }
        } else if position.is_tombstone()
            || pair.create_revision > copied
            || descends(&pair, store, &options)?
        {
            misfits.remove(&pair.key[..]);
        } else {
            misfits.insert(pair.key.to_vec(), revision.min(copied));
        }
        previous = revision;
    }
    Ok(misfits.into_values().min())
}

/// Returns true if `pair` is the one in the copy, or a later version of it.
fn descends(pair: &KeyValue, store: &Store, options: &RangeOptions) -> Result<bool> {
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
fn last_change(store: &Store) -> Result<i64> {
    let options = RangeOptions { keys_only: true, ..RangeOptions::default() };
    let mut pairs = store.range(b"\0", b"\0", &options)?.kvs.into_iter();
    pairs.try_fold(0, |last, pair| Ok(decode(pair)?.mod_revision.max(last)))
}

fn decode(pair: Bytes) -> Result<KeyValue> {
    KeyValue::decode(pair).map_err(|error| failed(format!("a record cannot be read: {error}")))
}
