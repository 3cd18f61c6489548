//! Clients that see only the keys below a prefix.
//!
//! The prefix is added to every key that is sent and removed from every key that is received.
//! Sessions, locks, elections and watches consist of such requests, so they are below the prefix,
//! too.
//!
//! Source: etcd `client/v3/namespace`.

use bytes::Bytes;
use kvd_api::folders;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{TxnRequest, TxnResponse};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use prost::Message as _;

use crate::error::Result;

/// The end of a range without an end.
const NO_END: &[u8] = &[0];

/// The prefix of every key. It is empty for a client that sees the whole store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace(Bytes);

impl Namespace {
    /// Returns the namespace below `prefix` within this one.
    pub(crate) fn within(&self, prefix: &[u8]) -> Self {
        Namespace([&self.0[..], prefix].concat().into())
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the prefix to the key and the end of a range.
    pub(crate) fn enter(&self, key: &mut Bytes, range_end: &mut Bytes) {
        // The server refuses an empty key. It must not become the prefix.
        if self.is_whole() || key.is_empty() {
            return;
        }
        if *range_end == NO_END {
            *range_end = prefix_end(&self.0);
        } else if !range_end.is_empty() {
            *range_end = [&self.0[..], range_end].concat().into();
        }
        // The range over all keys begins at the lowest of them.
        *key = match &key[..] {
            NO_END if !range_end.is_empty() => self.0.clone(),
            key => [&self.0[..], key].concat().into(),
        };
    }

    pub(crate) fn enter_key(&self, key: &mut Bytes) {
        self.enter(key, &mut Bytes::new());
    }

    /// Removes the prefix from a key.
    pub(crate) fn leave(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    /// Returns true if the key is in this namespace.
    pub(crate) fn holds(&self, key: &[u8]) -> bool {
        key.starts_with(&self.0)
    }

    pub(crate) fn leave_pairs<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for pair in pairs {
            self.leave(&mut pair.key);
        }
    }

    /// Removes the prefix from the encoded pairs of a response.
    pub(crate) fn leave_range(&self, response: &mut RangeResponse) -> Result<()> {
        if self.is_whole() {
            return Ok(());
        }
        for encoded in &mut response.kvs {
            let mut pair = KeyValue::decode(encoded.clone())?;
            self.leave(&mut pair.key);
            *encoded = pair.encode_to_vec().into();
        }
        Ok(())
    }

    pub(crate) fn enter_txn(&self, txn: &mut TxnRequest) {
        for compare in &mut txn.compare {
            self.enter(&mut compare.key, &mut compare.range_end);
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestRange(get)) => self.enter(&mut get.key, &mut get.range_end),
                Some(Request::RequestPut(put)) => self.enter_key(&mut put.key),
                Some(Request::RequestDeleteRange(delete)) => {
                    self.enter(&mut delete.key, &mut delete.range_end);
                }
                Some(Request::RequestTxn(txn)) => self.enter_txn(txn),
                None => {}
            }
        }
    }

    pub(crate) fn leave_txn(&self, response: &mut TxnResponse) -> Result<()> {
        for op in &mut response.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => self.leave_range(range)?,
                Some(Response::ResponsePut(put)) => self.leave_pairs(&mut put.prev_kv),
                Some(Response::ResponseDeleteRange(delete)) => {
                    self.leave_pairs(&mut delete.prev_kvs);
                }
                Some(Response::ResponseTxn(txn)) => self.leave_txn(txn)?,
                None => {}
            }
        }
        Ok(())
    }
}

/// Returns the smallest key above all keys with this prefix. Returns `\0`, which means "no end", if
/// there is none.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    folders::prefix_end(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_after_its_last_key() {
        assert_eq!(&prefix_end(b"foo")[..], b"fop");
        assert_eq!(&prefix_end(b"a\xff\xff")[..], b"b");
        assert_eq!(&prefix_end(b"\xff")[..], b"\0");
    }

    #[test]
    fn ranges_stay_inside() {
        let part = Namespace::default().within(b"a/").within(b"b/");
        let entered = |key: &'static str, end: &'static str| {
            let mut key = Bytes::from(key);
            let mut end = Bytes::from(end);
            part.enter(&mut key, &mut end);
            (key, end)
        };
        assert_eq!(entered("k", ""), ("a/b/k".into(), "".into()));
        assert_eq!(entered("k", "l"), ("a/b/k".into(), "a/b/l".into()));
        assert_eq!(entered("k", "\0"), ("a/b/k".into(), "a/b0".into()));
        assert_eq!(entered("\0", "\0"), ("a/b/".into(), "a/b0".into()));
        assert_eq!(entered("", ""), ("".into(), "".into()));
        let mut key = Bytes::from("a/b/k");
        part.leave(&mut key);
        assert_eq!(key, "k");
    }
}
