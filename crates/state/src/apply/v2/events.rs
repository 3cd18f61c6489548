//! The v2 event history: a ring buffer of keys that holds the most recent events.

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::V2Event;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{Error, RangeOptions, Result, Store, WriteTxn};
use prost::Message;

use super::keys;
use crate::apply::range::decode;

/// Number of past events that v2 watches can read, the same as in etcd.
const EVENTS_MAX: u16 = 1_000;

/// Stores an event for v2 watches to read. Only the last `EVENTS_MAX` are kept, so this may overwrite one.
pub(super) fn record(txn: &mut WriteTxn<'_>, event: &V2Event) -> Result<()> {
    let head = keys::head_key();
    let written = txn.head(&head).map_or(0, |head| head.version);
    // The remainder is below `EVENTS_MAX`, so the conversion to `u16` cannot fail.
    let slot = u16::try_from(written.rem_euclid(i64::from(EVENTS_MAX))).unwrap_or(0);
    txn.put(keys::event_key(slot), event.encode_to_vec().into(), 0)?;
    txn.put(head, Bytes::new(), 0)?;
    Ok(())
}

/// Returns the half-open key range in which the v2 event history is stored.
pub fn ring() -> (Bytes, Bytes) {
    (keys::event_key(0), keys::event_key(EVENTS_MAX))
}

/// The result of looking up past v2 events from a given index.
#[derive(Debug)]
pub enum History {
    /// All requested events are available. Lists the v2 index and store key of each, oldest first.
    Kept(Vec<(i64, Bytes)>),
    /// Some of the requested events have been overwritten. The oldest remaining event has this index.
    Cleared(i64),
}

/// Looks up the v2 events from index `since` onwards, reading the store at `revision`.
///
/// Fails with [`Error::Compacted`] if `revision` was compacted. The caller can retry with a newer one.
pub fn history(store: &Store, revision: i64, since: i64) -> Result<History> {
    let (key, range_end) = ring();
    let options = RangeOptions { revision, keys_only: true, ..RangeOptions::default() };
    let encoded_pairs = store.range(&key, &range_end, &options)?.kvs;
    let pairs = encoded_pairs.iter().map(decode).collect::<Result<Vec<KeyValue>>>()?;
    let mut events: Vec<(i64, Bytes)> =
        pairs.into_iter().map(|pair| (pair.mod_revision, pair.key)).collect();
    events.sort_unstable();
    let is_full = events.len() >= usize::from(EVENTS_MAX);
    if let Some((oldest, _)) = events.first()
        && is_full
        && since < *oldest
    {
        return Ok(History::Cleared(*oldest));
    }
    events.retain(|(index, _)| *index >= since);
    Ok(History::Kept(events))
}

/// Decodes the v2 event stored in a key-value pair. Fails with [`Error::Corrupt`] if the value is invalid.
pub fn decode_event(pair: &KeyValue) -> Result<V2Event> {
    V2Event::decode(pair.value.clone()).map_err(|error| Error::Corrupt {
        place: "a stored v2 API event".to_owned(),
        problem: error.to_string(),
    })
}
