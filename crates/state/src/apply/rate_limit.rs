//! Sets and deletes [rate limits](crate::rate_limits).

use kvd_api::pb::kvdpb::RateLimit;
use kvd_mvcc::{Store, Table, Writer};
use prost::Message;

use super::outcome::{Applied, Failure, Outcome};
use crate::rate_limits::{self, RateLimits};

/// Sets a rate limit, or deletes it if `limit` specifies neither a request rate nor a byte rate.
pub(super) fn change(
    writer: &mut Writer,
    store: &Store,
    limits: &RateLimits,
    limit: &RateLimit,
) -> Outcome<Applied> {
    let key = rate_limits::key(limit);
    let existed = store.table_get(Table::RateLimits, &key).is_some();
    if limit.requests.is_some() || limit.bytes.is_some() {
        writer.table_put(Table::RateLimits, key, limit.encode_to_vec().into());
    } else if existed {
        writer.table_delete(Table::RateLimits, &key);
    }
    limits.replace(&rate_limits::stored(store).map_err(Failure::fault)?);
    Ok(Applied::LimitChanged { existed })
}
