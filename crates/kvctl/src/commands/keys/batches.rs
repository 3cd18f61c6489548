//! Reads a list of single keys, many in each request.
//!
//! A range would not do, because the keys in between may be large, or belong to another tenant. No RPC
//! reports the server's limits or a value's size, so batches grow while they are light, and shrink after an
//! error. If the server allows only short transactions, a batch is sent as several at the same time.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use kvd_client::pb::response_op::Response;
use kvd_client::{Client, Error, GetOptions, KeyValue, Op, Result, Txn, WireError};

use super::pages::SMALL_PAGE_BYTES;
use crate::commands::transfer::txn_limits::exceeds_limits;
use crate::failure::is_unanswered;

const FIRST_BATCH_KEYS: usize = 16;
/// The default of the server's `--max-txn-ops`.
const BATCH_KEYS_MAX: usize = 128;
/// A batch with more bytes makes the next one smaller.
const BATCH_BYTES_MAX: usize = 4 << 20;
const CONCURRENT_REQUESTS_MAX: usize = 32;

/// A key, and the revision at which to read it. 0 stands for the current revision.
type KeyAtRevision = (Bytes, i64);

pub(crate) struct KeyReader<'c> {
    client: &'c Client,
    unread: VecDeque<KeyAtRevision>,
    ready: VecDeque<Option<KeyValue>>,
    batch_keys: usize,
    txn_keys: usize,
}

impl<'c> KeyReader<'c> {
    pub(crate) fn new(client: &'c Client, keys: impl Iterator<Item = KeyAtRevision>) -> Self {
        KeyReader {
            client,
            unread: keys.collect(),
            ready: VecDeque::new(),
            batch_keys: FIRST_BATCH_KEYS,
            txn_keys: BATCH_KEYS_MAX,
        }
    }

    /// Returns the pair of the next key in the list, or `None` if that key does not exist.
    pub(crate) async fn next(&mut self) -> Result<Option<KeyValue>> {
        while self.ready.is_empty() && !self.unread.is_empty() {
            let count = self.batch_keys.min(self.unread.len());
            match self.read_batch(count).await {
                Ok(()) => {}
                // Limits on time, memory, rates and sizes each have their own error.
                Err(error) if count > 1 => {
                    // A full etcd 3.4 refuses even a transaction that only reads.
                    if exceeds_limits(&error) || error.wire() == Some(WireError::NoSpace) {
                        self.txn_keys = self.txn_keys.min(count).div_ceil(2);
                    }
                    let is_slow = is_unanswered(&error) || matches!(error, Error::DeadlineExceeded);
                    self.batch_keys = if is_slow { 1 } else { count / 2 };
                }
                Err(error) => return Err(error),
            }
        }
        Ok(self.ready.pop_front().flatten())
    }

    async fn read_batch(&mut self, count: usize) -> Result<()> {
        let start = Instant::now();
        let parts = self.unread.make_contiguous()[..count].chunks(self.txn_keys);
        let reads = stream::iter(parts).map(|keys| read_keys(self.client, keys));
        self.ready = reads.buffered(CONCURRENT_REQUESTS_MAX).try_concat().await?.into();
        self.unread.drain(..count);
        let bytes: usize = self.ready.iter().flatten().map(|kv| kv.value.len()).sum();
        let is_quick = start.elapsed() < self.client.request_timeout() / 4;
        let is_light = bytes < SMALL_PAGE_BYTES || is_quick && bytes <= BATCH_BYTES_MAX;
        self.batch_keys = if is_light { BATCH_KEYS_MAX.min(2 * count) } else { count.div_ceil(2) };
        Ok(())
    }
}

/// Reads `keys` in one request, and returns a result for each.
async fn read_keys(client: &Client, keys: &[KeyAtRevision]) -> Result<Vec<Option<KeyValue>>> {
    let options = |revision: &i64| GetOptions::new().revision(*revision);
    if let [(key, revision)] = keys {
        return Ok(vec![client.get(key, options(revision)).await?.kvs.pop().map(detach)]);
    }
    let reads = keys.iter().map(|(key, revision)| Op::get(key, options(revision)));
    let mut responses = client.txn(Txn::new().and_then(reads)).await?.responses.into_iter();
    let pairs = keys.iter().map(|_| match responses.next().and_then(|op| op.response) {
        Some(Response::ResponseRange(range)) => Ok(range.decode_kvs()?.pop().map(detach)),
        _ => Err(Error::Etcd {
            code: kvd_client::Code::Internal,
            message: "the server's transaction response lacks a result".to_owned(),
        }),
    });
    pairs.collect()
}

/// Copies the key and the value, which are slices that would keep their whole message in memory.
pub(crate) fn detach(kv: KeyValue) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(&kv.key),
        value: Bytes::copy_from_slice(&kv.value),
        ..kv
    }
}
