//! Sets, deletes and lists quotas.

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdpb::{Deletion, ListLimitsRequest, Prefix, Quota, QuotaUsage, Quotas};
use kvd_api::quota::LIMIT_TARGET_BYTES_MAX;
use kvd_member::admission::ClientId;
use kvd_mvcc::Usage;
use kvd_state::apply::{self, Applied, v2};
use kvd_state::config::AutoCompaction;

use super::call::Call;
use crate::error::{Error, Result};

pub(crate) async fn set(call: Call, mut quota: Quota) -> Result<QuotaUsage> {
    let Call { member, caller, .. } = call;
    let prefix = quota.prefix.clone();
    check_prefix(&prefix)?;
    if quota.bytes.or(quota.keys).or(quota.history_bytes).is_none() {
        return Err(Error::Invalid(
            "a quota needs at least one limit: on bytes, keys or revision history size".into(),
        ));
    }
    quota.fill_default_history();
    member.wait_installed().await?;
    while member.store.usage(&prefix).is_none() {
        let count = Request::CountPrefix(Prefix { prefix: prefix.clone() });
        member.submit(ClientId::default(), caller.clone(), count).await?;
    }
    member.submit(ClientId::default(), caller, Request::SetQuota(quota.clone())).await?;
    let Usage { keys, bytes, history_bytes } = member.store.usage(&prefix).ok_or_else(|| {
        Error::Refused("kvd: the quota was set, but another client has deleted it".into())
    })?;
    Ok(QuotaUsage {
        warning: warning(&quota, &member.config.auto_compaction).to_owned(),
        quota: Some(quota),
        bytes,
        keys,
        history_bytes,
    })
}

/// Returns a warning if a quota limits uncompacted revisions but compaction is not periodic, and
/// otherwise an empty string. Such a quota might stay full, because compaction by revision count needs new
/// writes.
fn warning(quota: &Quota, compaction: &AutoCompaction) -> &'static str {
    let limits_history = quota.history_bytes.is_some() && !quota.warn_only;
    if !limits_history || matches!(compaction, AutoCompaction::Periodic(_)) {
        return "";
    }
    "once the quota's limit on old revisions is reached, puts are refused until a compaction. \
     This member does not compact by time, so puts may stay refused. Unless a client compacts regularly, \
     start all members with --auto-compaction-mode=periodic --auto-compaction-retention=5m"
}

pub(crate) async fn delete(call: Call, prefix: Prefix) -> Result<Deletion> {
    check_prefix(&prefix.prefix)?;
    // Without a quota there is nothing to propose, so this works below the protocol level of quotas too.
    call.member.read_barrier().await?;
    if call.member.store.usage(&prefix.prefix).is_none() {
        return Ok(Deletion { existed: false });
    }
    let reply =
        call.member.submit(ClientId::default(), call.caller, Request::DeleteQuota(prefix)).await?;
    let existed = reply.applied == Applied::LimitChanged { existed: true };
    Ok(Deletion { existed })
}

pub(crate) async fn list(call: Call, request: ListLimitsRequest) -> Result<Quotas> {
    if !request.serializable {
        call.member.read_barrier().await?;
    }
    let member = &call.member;
    member.wait_installed().await?;
    let caller = call.current_caller()?;
    let reading = member.auth.reading(caller.clone(), |view, caller| view.somebody(caller))?;
    let mut quotas = apply::quotas(&member.store)?;
    quotas.retain(|quota| member.may_read_prefix(caller.as_ref(), quota.prefix()));
    reading.finish(&member.auth)?;
    Ok(Quotas { quotas })
}

fn check_prefix(prefix: &[u8]) -> Result<()> {
    let fault = if prefix.is_empty() {
        "a quota needs a prefix; --quota-backend-bytes limits the whole store".to_owned()
    } else if prefix.len() > LIMIT_TARGET_BYTES_MAX {
        format!("the prefix of a quota may be at most {LIMIT_TARGET_BYTES_MAX} bytes long")
    } else if v2::PREFIX.starts_with(prefix) || v2::is_reserved(prefix) {
        "the prefix covers the keys of the v2 API, which cannot have a quota".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::Invalid(fault))
}
