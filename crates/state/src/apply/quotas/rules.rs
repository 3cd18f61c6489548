//! Decides whether a transaction fits within the quotas that cover its keys.
//!
//! | Limit | Refuses a transaction that |
//! |---|---|
//! | keys | increases the number of keys, and ends above the limit |
//! | bytes | increases the size, and ends above the limit (above 110% of it if no key is new) |
//! | history | has a put and ends above the limit, unless the allowance covers it |
//!
//! The *allowance* keeps leader election working for clients that rewrite a small key every few seconds. It
//! covers small puts to existing keys above the history limit, and each compaction renews it. The part that
//! has been used is the *overdraft*. No key may use more than what remains, so one key gets at most half, and
//! a flood on N keys leaves 1/(N+1) for the others.
//!
//! These numbers are part of the protocol: members that used different ones would diverge.

use std::sync::atomic::Ordering;

use kvd_api::pb::kvdcommandpb::{Overdraft, QuotaRecord};
use kvd_api::pb::kvdpb::Quota;
use kvd_api::quota::{LimitUsage, QuotaResource, oversized_write_message, quote_prefix};
use kvd_base::log_limit::LogLimit;
use kvd_mvcc::{Store, Writer};
use kvd_telemetry::metrics::Metrics;

use super::forecast::{Forecast, Put, Write, forecast};
use super::records;
use crate::apply::outcome::{Failure, Outcome};
use crate::error::Error;

/// A quota can limit the size of a prefix's revision history. So that leader election keeps working, small
/// puts may exceed that limit by `max(limit / 10, ALLOWANCE_MIN)` bytes.
const ALLOWANCE_MIN: u64 = 512 << 10;
/// Largest put, in bytes of key and value, that may be accepted although the prefix's revision history has
/// reached its quota.
const SMALL_PUT: u64 = 4 << 10;
/// Estimated size of an encoded key-value pair in bytes, excluding the key and value themselves.
const PAIR_OVERHEAD: u64 = 24;

static WARNING_LIMIT: LogLimit = LogLimit::one_a_minute();

/// Checks a transaction's writes against the prefix quotas, and fails with [`Error::OverQuota`] if one would
/// be exceeded. On success the caller must perform the writes, because this function may already have stored
/// their size as part of a quota's permitted excess.
pub(in crate::apply) fn admit(
    writer: &mut Writer,
    store: &Store,
    metrics: &Metrics,
    writes: &[Write<'_>],
) -> Outcome<()> {
    let mut overdrawn = Vec::new();
    let mut warnings = Vec::new();
    for (prefix, forecast) in forecast(writer, store, writes).into_iter().rev() {
        let record = records::read(store, &prefix).map_err(Failure::fault)?;
        let Some(QuotaRecord { quota: Some(quota), overdraft }) = record else {
            continue;
        };
        let verdict = check_live(&quota, &forecast)
            .and_then(|()| check_history(writer, store, &quota, overdraft, &forecast));
        let reason = |level| format!("{} has {level}", quote_prefix(&prefix));
        match verdict {
            Ok(None) => {}
            Ok(overdraft) => {
                overdrawn.push((prefix, QuotaRecord { quota: Some(quota), overdraft }))
            }
            Err(level) if quota.warn_only => warnings.push((quote_prefix(&prefix), reason(level))),
            Err(level) => {
                metrics.quota_refusals.inc();
                let is_history = level.resource == QuotaResource::History;
                let needs_compaction = is_history && fits_empty_history(level.limit, &forecast);
                if needs_compaction {
                    metrics.history_full_at.store(store.current_revision(), Ordering::Relaxed);
                }
                let reason = if is_history && !needs_compaction {
                    let bytes = forecast.puts.iter().map(estimate_cost).sum();
                    oversized_write_message(&prefix, level.limit, bytes)
                } else {
                    reason(level)
                };
                return Err(Failure::Rejected(Error::OverQuota {
                    prefix,
                    needs_compaction,
                    reason,
                }));
            }
        }
    }
    for (prefix, record) in overdrawn {
        records::write(writer, prefix, &record);
    }
    for (prefix, reason) in warnings {
        metrics.quota_warnings.inc();
        if WARNING_LIMIT.allows(&prefix) {
            tracing::warn!(reason, "a write exceeds a warn-only quota");
        }
    }
    Ok(())
}

/// Checks a quota's limits on the number and total size of current keys. A write that does not increase them
/// always passes. A write that creates no key may exceed the size limit by 10%.
fn check_live(quota: &Quota, forecast: &Forecast<'_>) -> Result<(), LimitUsage> {
    let before = forecast.before;
    let has_new_key = forecast.puts.iter().any(|put| put.size_before.is_none());
    let headroom = if has_new_key { 0 } else { quota.bytes.unwrap_or(0) / 10 };
    for (resource, used, after, limit, headroom) in [
        (QuotaResource::Bytes, before.bytes, forecast.bytes, quota.bytes, headroom),
        (QuotaResource::Keys, before.keys, forecast.keys, quota.keys, 0),
    ] {
        if let Some(limit) = limit
            && after > used.max(limit.saturating_add(headroom))
        {
            return Err(LimitUsage { resource, used, limit });
        }
    }
    Ok(())
}

/// Checks a quota's limit on the size of a prefix's revision history. Small puts to existing keys may exceed
/// the limit slightly. In that case, returns the updated total of such excess bytes, for the caller to store.
fn check_history(
    writer: &Writer,
    store: &Store,
    quota: &Quota,
    overdraft: Option<Overdraft>,
    forecast: &Forecast<'_>,
) -> Result<Option<Overdraft>, LimitUsage> {
    let written: u64 = forecast.puts.iter().map(estimate_cost).sum();
    let used = forecast.before.history_bytes;
    let Some(limit) = quota.history_bytes.filter(|limit| used + written > *limit) else {
        return Ok(None);
    };
    let compacted = store.compacted_revision();
    let current = overdraft.filter(|it| it.compacted == compacted);
    let mut overdraft =
        current.unwrap_or(Overdraft { compacted, revision: store.current_revision(), bytes: 0 });
    overdraft.bytes += written;
    let left = allowance(limit).saturating_sub(overdraft.bytes);
    let is_covered = |put: &Put<'_>| {
        let puts = writer.puts_after(put.key, overdraft.revision) + 1;
        may_use_allowance(put) && puts * estimate_cost(put) <= left
    };
    if forecast.puts.iter().all(is_covered) {
        Ok(Some(overdraft))
    } else {
        Err(LimitUsage { resource: QuotaResource::History, used, limit })
    }
}

/// Returns true if [`check_history`] would accept the puts once all history has been compacted.
fn fits_empty_history(limit: u64, forecast: &Forecast<'_>) -> bool {
    let written: u64 = forecast.puts.iter().map(estimate_cost).sum();
    let left = allowance(limit).saturating_sub(written);
    written <= limit
        || forecast.puts.iter().all(|put| may_use_allowance(put) && estimate_cost(put) <= left)
}

fn allowance(limit: u64) -> u64 {
    (limit / 10).max(ALLOWANCE_MIN)
}

fn may_use_allowance(put: &Put<'_>) -> bool {
    put.size_before.is_some() && put.size <= SMALL_PUT
}

fn estimate_cost(put: &Put<'_>) -> u64 {
    put.size + PAIR_OVERHEAD
}
