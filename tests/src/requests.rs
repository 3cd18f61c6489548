//! Requests that many suites send.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::{Compare, PutRequest, RangeRequest, TxnRequest};

/// Returns a put without options.
pub fn put(key: &str, value: impl AsRef<[u8]>) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_ref()),
        ..PutRequest::default()
    }
}

/// Returns a linearizable read of one key.
pub fn get(key: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

/// Returns a linearizable read of the keys from `start` up to, but not including, `end`.
pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { range_end: end.into(), ..get(start) }
}

/// Returns a linearizable read of every key.
pub fn all_keys() -> RangeRequest {
    range("\0", "\0")
}

/// Returns a transaction without operations, which succeeds if `key` was created at `revision`.
pub fn if_created_at(key: impl Into<Bytes>, revision: i64) -> TxnRequest {
    let compare = Compare {
        key: key.into(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    };
    TxnRequest { compare: vec![compare], ..TxnRequest::default() }
}
