//! The ring of keys that holds the last events.

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::V2Event;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{Error, RangeOptions, Result, Store, WriteTxn};
use prost::Message;

use super::keys;
use crate::apply::range::decode;

/// Number of events in the ring. etcd: 1,000.
const EVENTS_MAX: u16 = 1_000;

/// Writes an event into the ring. Overwrites the oldest one if the ring is full.
pub(super) fn record(txn: &mut WriteTxn<'_>, event: &V2Event) -> Result<()> {
    let head = keys::head_key();
    let written = txn.head(&head).map_or(0, |head| head.version);
    // The remainder is below 1,000, so it fits.
    let slot = u16::try_from(written.rem_euclid(i64::from(EVENTS_MAX))).unwrap_or(0);
    txn.put(keys::event_key(slot), event.encode_to_vec().into(), 0)?;
    txn.put(head, Bytes::new(), 0)?;
    Ok(())
}

/// Returns the range of the ring's keys: the first key and the one after the last.
pub fn ring() -> (Bytes, Bytes) {
    (keys::event_key(0), keys::event_key(EVENTS_MAX))
}

/// The events of the ring from an index on.
#[derive(Debug)]
pub enum History {
    /// Index and key of each event, in order.
    Kept(Vec<(i64, Bytes)>),
    /// The requested events are gone. The oldest kept one has this index.
    Cleared(i64),
}

/// Returns the events from index `since` on, as of `revision`.
///
/// Errors: [`Error::Compacted`] if `revision` was compacted; a newer one works.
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

/// Decodes the event in a pair of the ring.
///
/// Errors: [`Error::Corrupt`] if the value is not an event.
pub fn decode_event(pair: &KeyValue) -> Result<V2Event> {
    V2Event::decode(pair.value.clone()).map_err(|error| Error::Corrupt {
        place: "a stored event of the v2 tree".to_owned(),
        problem: error.to_string(),
    })
}
