//! The event of one change, encoded once for all watchers.

use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes, BytesMut};
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::outbox::{Charge, EventBudget};
use crate::revision::{RevKey, Revision};

/// The protobuf tag of `KeyValue.key`.
const KEY_TAG: u8 = 1 << 3 | 2;
/// The protobuf tag of `KeyValue.mod_revision`.
const MOD_REVISION_TAG: u8 = 3 << 3;
/// The protobuf encoding of `Event.type = DELETE`.
const TYPE_DELETE: [u8; 2] = [1 << 3, 1];
/// The protobuf tag of `Event.kv`.
const KV_TAG: u8 = 2 << 3 | 2;
/// The protobuf tag of `Event.prev_kv`.
const PREV_KV_TAG: u8 = 3 << 3 | 2;

/// A put or a deletion of one key, as `mvccpb.Event`.
#[derive(Debug)]
pub struct Event {
    record: RevKey,
    kv: Bytes,
    encoded: Bytes,
    with_prev: OnceLock<Bytes>,
    _charge: Option<Charge>,
}

impl Event {
    pub(crate) fn new(record: RevKey, kv: Bytes) -> Event {
        let revision = record.revision().main as u64;
        let deletion = record.is_tombstone();
        // A stored tombstone contains only the key, but its event must also carry `mod_revision`.
        let extra = if deletion { 1 + encoded_len_varint(revision) } else { 0 };
        let length = kv.len() + extra;
        let mut encoded = BytesMut::with_capacity(length + 16);
        if deletion {
            encoded.put_slice(&TYPE_DELETE);
        }
        encoded.put_u8(KV_TAG);
        encode_varint(length as u64, &mut encoded);
        encoded.put_slice(&kv);
        if deletion {
            encoded.put_u8(MOD_REVISION_TAG);
            encode_varint(revision, &mut encoded);
        }
        Event { record, kv, encoded: encoded.freeze(), with_prev: OnceLock::new(), _charge: None }
    }

    /// Counts the event's memory in `budget` for as long as the event exists.
    pub(super) fn charged_to(self, budget: &Arc<EventBudget>) -> Event {
        Event { _charge: Some(Charge::new(budget, self.memory_bytes())), ..self }
    }

    pub fn key(&self) -> Bytes {
        self.kv.slice_ref(record_key(&self.kv))
    }

    pub fn mod_revision(&self) -> i64 {
        self.record.revision().main
    }

    pub fn is_delete(&self) -> bool {
        self.record.is_tombstone()
    }

    /// Returns the event as `mvccpb.Event`, without the previous key-value pair.
    pub fn encoded(&self) -> Bytes {
        self.encoded.clone()
    }

    /// Borrows the same bytes as [`encoded`](Event::encoded), which avoids updating a reference count.
    pub fn as_bytes(&self) -> &[u8] {
        &self.encoded
    }

    /// Returns the encoded event including the key's previous value, unless the event created the key. The
    /// result is cached, so `look_up` is called at most once.
    pub(crate) fn encoded_with_prev(&self, look_up: impl FnOnce() -> Option<Bytes>) -> Bytes {
        self.with_prev
            .get_or_init(|| {
                let prev = if self.is_create() { None } else { look_up() };
                let Some(prev) = prev else {
                    return self.encoded.clone();
                };
                let mut encoded = BytesMut::with_capacity(self.encoded.len() + prev.len() + 8);
                encoded.put_slice(&self.encoded);
                encoded.put_u8(PREV_KV_TAG);
                encode_varint(prev.len() as u64, &mut encoded);
                encoded.put_slice(&prev);
                encoded.freeze()
            })
            .clone()
    }

    /// Returns the result of an earlier [`encoded_with_prev`](Event::encoded_with_prev).
    pub(crate) fn cached_with_prev(&self) -> Option<Bytes> {
        self.with_prev.get().cloned()
    }

    /// Estimates the memory of the event and its record.
    pub(crate) fn memory_bytes(&self) -> usize {
        2 * (size_of::<Event>() + self.encoded.len())
    }

    pub(crate) fn revision(&self) -> Revision {
        self.record.revision()
    }

    pub(crate) fn is_create(&self) -> bool {
        !self.is_delete()
            && KeyValue::decode(self.kv.clone())
                .is_ok_and(|kv| kv.create_revision == kv.mod_revision)
    }
}

/// Returns the key in a stored record without decoding the rest. Keys are never empty and come
/// first.
pub(crate) fn record_key(record: &[u8]) -> &[u8] {
    let Some((&KEY_TAG, mut rest)) = record.split_first() else {
        return &[];
    };
    let length = decode_varint(&mut rest).ok();
    length.and_then(|length| rest.get(..usize::try_from(length).ok()?)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::mvccpb::{self, event::EventType};

    use super::*;
    use crate::read::encode_tombstone;

    #[test]
    fn the_encoding_is_that_of_the_message() {
        let kv = KeyValue {
            key: vec![b'k'; 200].into(),
            create_revision: 3,
            mod_revision: 300,
            version: 2,
            value: vec![b'v'; 500].into(),
            lease: 7,
        };
        let prev = KeyValue { mod_revision: 299, ..kv.clone() };
        let event = Event::new(Revision::new(300, 1).key(), kv.encode_to_vec().into());
        let mut message =
            mvccpb::Event { r#type: EventType::Put as i32, kv: Some(kv.clone()), prev_kv: None };
        assert_eq!(event.encoded(), message.encode_to_vec());
        assert_eq!(event.key(), kv.key);
        message.prev_kv = Some(prev.clone());
        let encoded = event.encoded_with_prev(|| Some(prev.encode_to_vec().into()));
        assert_eq!(encoded, message.encode_to_vec());

        let record = encode_tombstone(&kv.key);
        let event = Event::new(Revision::new(300, 1).tombstone_key(), record);
        let message = mvccpb::Event {
            r#type: EventType::Delete as i32,
            kv: Some(KeyValue { key: kv.key.clone(), mod_revision: 300, ..KeyValue::default() }),
            prev_kv: None,
        };
        assert_eq!(event.encoded(), message.encode_to_vec());
        assert_eq!(event.key(), kv.key);
    }

    #[test]
    fn a_creation_has_no_pair_before() {
        let kv = KeyValue {
            key: "k".into(),
            create_revision: 5,
            mod_revision: 5,
            version: 1,
            ..KeyValue::default()
        };
        let event = Event::new(Revision::new(5, 0).key(), kv.encode_to_vec().into());
        let with_prev = event.encoded_with_prev(|| unreachable!("a creation needs no look-up"));
        assert_eq!(with_prev, event.encoded());
    }
}
