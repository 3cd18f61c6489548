//! Requests that many suites send.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::PutRequest;

/// Returns a put without options.
pub fn put(key: &str, value: impl AsRef<[u8]>) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_ref()),
        ..PutRequest::default()
    }
}
