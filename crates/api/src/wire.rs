//! Hand-written messages that carry key-value pairs and events in the encoding in which they are stored.

use bytes::Bytes;
use prost::Message;

use crate::pb::etcdserverpb::ResponseHeader;
use crate::pb::mvccpb::{Event, KeyValue};

/// etcd's `RangeResponse` with key-value pairs that stay protobuf-encoded.
///
/// A repeated message field and a repeated `bytes` field have the same encoding, so the server sends the
/// stored bytes without decoding and re-encoding any pair.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct RangeResponse {
    /// The answering member, and the store's current revision.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// Encoded [`KeyValue`]s.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub kvs: Vec<Bytes>,
    /// True if the range has more keys than the request's limit allowed.
    #[prost(bool, tag = "3")]
    pub more: bool,
    /// Number of keys in the range. The limit does not affect it.
    #[prost(int64, tag = "4")]
    pub count: i64,
}

impl RangeResponse {
    /// Decodes the pairs.
    ///
    /// Fails if a pair is not a valid `KeyValue`.
    pub fn decode_kvs(&self) -> Result<Vec<KeyValue>, prost::DecodeError> {
        self.kvs.iter().map(|kv| KeyValue::decode(kv.clone())).collect()
    }
}

impl prost::Name for RangeResponse {
    const NAME: &'static str = "RangeResponse";
    const PACKAGE: &'static str = "etcdserverpb";
}

/// etcd's `WatchResponse` with events that stay protobuf-encoded, so that all watchers can share one
/// encoding.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct WatchResponse {
    /// The answering member, and the store's revision.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The watcher's ID. It is -1 if no watcher was created, or if the response concerns all
    /// watchers of the stream.
    #[prost(int64, tag = "2")]
    pub watch_id: i64,
    /// True in the response to a create request.
    #[prost(bool, tag = "3")]
    pub created: bool,
    /// True if the watcher has ended.
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    /// The compacted revision, if the watcher was cancelled because its events were compacted.
    #[prost(int64, tag = "5")]
    pub compact_revision: i64,
    /// The reason why the watcher ended, unless the client cancelled it.
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
    /// True if the events were split, and the next response contains more of them.
    #[prost(bool, tag = "7")]
    pub fragment: bool,
    /// Encoded [`Event`]s.
    #[prost(bytes = "bytes", repeated, tag = "11")]
    pub events: Vec<Bytes>,
}

impl WatchResponse {
    /// Decodes the events.
    ///
    /// Fails if one is not a valid `Event`.
    pub fn decode_events(&self) -> Result<Vec<Event>, prost::DecodeError> {
        self.events.iter().map(|event| Event::decode(event.clone())).collect()
    }
}

impl prost::Name for WatchResponse {
    const NAME: &'static str = "WatchResponse";
    const PACKAGE: &'static str = "etcdserverpb";
}
