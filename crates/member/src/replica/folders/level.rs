//! Lists one level of a key hierarchy.
//!
//! The walk seeks past each folder after its first key, so it costs one index lookup per result. It runs
//! twice: once to learn how much memory to reserve, and once to collect the results.

use bytes::Bytes;
use kvd_api::folders::{LevelQuery, prefix_end};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use kvd_mvcc::{Pin, RangeOptions};
use kvd_state::apply::v2;
use kvd_state::error::{Error, Result};
use prost::Message;

use crate::admission::ClientId;
use crate::limits;
use crate::replica::context::MemberContext;
use crate::replica::off_thread::in_turn;

impl MemberContext {
    /// Returns an encoded `RangeResponse` without values, in which a folder is a pair that has only a key.
    /// The caller checks the permission, and specifies a revision that this member has applied.
    ///
    /// Errors: the revision is compacted, or there is no memory for the answer.
    pub async fn level(&self, client: ClientId, mut query: LevelQuery) -> Result<Bytes> {
        if !self.config.v2_keys_visible {
            v2::hide(&query.range.key, &mut query.range.range_end);
        }
        let pin = self.store.pin(query.range.revision)?;
        let mut response = RangeResponse {
            header: Some(self.header(pin.revision())),
            ..RangeResponse::default()
        };
        let (bytes, pin, query) = in_turn(client, limits::INLINE_RANGE_BYTES as u64, move || {
            let mut bytes = 0;
            walk(&pin, &query, |pair| {
                bytes += pair.encoded_len() as u64 + limits::LONG_ANSWER_KEY_BYTES;
            })?;
            Ok((bytes, pin, query))
        })
        .await?;
        let memory = bytes * limits::JSON_ANSWER_FACTOR;
        let share = self.budget.share_for_list(client, memory).await?;
        in_turn(client, bytes, move || {
            response.more = walk(&pin, &query, |pair| {
                response.kvs.push(pair.encode_to_vec().into())
            })?;
            Ok(share.attach(response.encode_to_vec()))
        })
        .await
    }
}

/// Passes the keys and folders to `visit` in order. Returns true if the limit has cut some off.
fn walk(pin: &Pin, query: &LevelQuery, mut visit: impl FnMut(&KeyValue)) -> Result<bool> {
    let LevelQuery {
        range,
        skip,
        separator,
    } = query;
    let mut from = range.key.clone();
    let mut count = 0;
    while let Some(pair) = first_pair(pin, &from, &range.range_end)? {
        if range.limit > 0 && count == range.limit {
            return Ok(true);
        }
        count += 1;
        let mut candidates = pair.key.windows(separator.len()).skip(*skip);
        let Some(position) = candidates.position(|candidate| candidate == separator) else {
            visit(&pair);
            from = [&pair.key[..], b"\0"].concat().into();
            continue;
        };
        let folder = KeyValue {
            key: pair.key.slice(..skip + position + separator.len()),
            ..KeyValue::default()
        };
        visit(&folder);
        from = prefix_end(&folder.key);
        if from == "\0" {
            // No key can follow this folder.
            break;
        }
    }
    Ok(false)
}

fn first_pair(pin: &Pin, from: &[u8], end: &[u8]) -> Result<Option<KeyValue>> {
    let options = RangeOptions {
        limit: 1,
        count_max: 1,
        keys_only: true,
        ..RangeOptions::default()
    };
    let pair = pin
        .range(from, end, &options)?
        .kvs
        .pop()
        .map(KeyValue::decode);
    pair.transpose()
        .map_err(|error| Error::Internal(format!("a stored pair: {error}")))
}
