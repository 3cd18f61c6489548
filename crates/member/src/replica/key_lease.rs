//! Looks up the lease that a key had, for `/v1/kv`. Its caller may have no permission to read the key.

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{RangeOptions, cached_only};
use kvd_state::error::{Error, Result};
use prost::Message;

use super::context::MemberContext;
use super::off_thread::read_from_disk;
use super::upstream::Freshness;
use crate::admission::ClientId;
use crate::limits;

impl MemberContext {
    /// Returns the ID of the lease that `key` had at `revision`, or 0 if it had none. This member must
    /// already have acknowledged that revision. Fails if the revision is compacted or the store cannot be
    /// read.
    pub async fn lease_at(&self, key: Bytes, revision: i64) -> Result<i64> {
        self.wait_readable(Freshness::Serializable).await?;
        let options = RangeOptions { revision, ..RangeOptions::default() };
        let short = RangeOptions { bytes_max: limits::SHORT_RESPONSE_BYTES, ..options };
        let range = match cached_only(|| self.store.range(&key, &[], &short)) {
            Err(kvd_mvcc::Error::NotCached | kvd_mvcc::Error::TooLong) => {
                let store = self.store.clone();
                read_from_disk(ClientId::default(), move || Ok(store.range(&key, &[], &options)?))
                    .await?
            }
            range => range?,
        };
        let pair = KeyValue::decode(range.kvs.into_iter().next().unwrap_or_default());
        Ok(pair
            .map_err(|error| {
                Error::Internal(format!("cannot decode a stored key-value pair: {error}"))
            })?
            .lease)
    }
}
