//! Renews leases and reports their remaining time, locally on the leader or by forwarding to it.
//!
//! Source: etcd `server/etcdserver/v3_server.go`, `LeaseRenew`, `leaseTimeToLive`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_api::error::WireError;
use kvd_base::ids::Term;
use kvd_raft::Role;
use kvd_state::error::{Error, Result};
use kvd_state::leases::{Renewal, TimeToLive};

use super::leader::{self, LeaderReply};
use super::renewals;
use crate::limits;
use crate::replica::context::MemberContext;
use crate::replica::raft_view::RaftView;
use crate::replica::upstream::{Routed, Upstream};

/// Pause before a request is retried after it did not reach the leader.
const RETRY: Duration = Duration::from_millis(50);

/// Renews a lease. Returns its TTL in seconds, or `None` if the lease does not exist.
///
/// Fails with [`WireError::NoLeader`] if no leader is elected in time, [`WireError::Timeout`] if the leader
/// does not respond in time, or [`WireError::TimeoutWaitAppliedIndex`] if this leader lags in applying.
pub async fn renew(member: &Arc<MemberContext>, id: i64) -> Result<Option<i64>> {
    if let Some(upstream) = member.upstream.get()
        && let Routed::Answered(ttl) = upstream.renew(id).await?
    {
        return Ok(ttl);
    }
    let renewing = async {
        loop {
            if member.raft.is_leader() {
                match renew_here(member, id).await? {
                    LeaderReply::NotLeader => {}
                    LeaderReply::Unknown => return Ok(None),
                    LeaderReply::Known(ttl) => return Ok(Some(ttl)),
                }
            } else {
                match leader::renew(member, id).await {
                    Some(LeaderReply::Unknown) => return Ok(None),
                    Some(LeaderReply::Known(ttl)) => return Ok(Some(ttl)),
                    Some(LeaderReply::NotLeader) | None => {}
                }
            }
            pause(&member.raft).await;
        }
    };
    let ttl = tokio::time::timeout(member.config.request_timeout(), renewing)
        .await
        .unwrap_or_else(|_| Err(out_of_time(&member.raft)))?;
    if ttl.is_none()
        && let Some(upstream) = Box::pin(upstream_after_barrier(member)).await?
        && let Routed::Answered(ttl) = upstream.renew(id).await?
    {
        return Ok(ttl);
    }
    Ok(ttl)
}

/// Returns the remaining time of a lease, and never [`TimeToLive::NotPrimary`]. Fails like [`renew`].
pub async fn time_to_live(member: &MemberContext, id: i64, keys: bool) -> Result<TimeToLive> {
    if let Some(upstream) = member.upstream.get()
        && let Routed::Answered(left) = upstream.time_to_live(id, keys).await?
    {
        return Ok(left);
    }
    let asking = async {
        loop {
            let remaining = if member.raft.is_leader() {
                time_to_live_here(member, id, keys).await?
            } else {
                leader::time_to_live(member, id, keys).await
            };
            if remaining != TimeToLive::NotPrimary {
                return Ok(remaining);
            }
            pause(&member.raft).await;
        }
    };
    let remaining = tokio::time::timeout(member.config.request_timeout(), asking)
        .await
        .unwrap_or_else(|_| Err(out_of_time(&member.raft)))?;
    if remaining == TimeToLive::Unknown
        && let Some(upstream) = Box::pin(upstream_after_barrier(member)).await?
        && let Routed::Answered(left) = upstream.time_to_live(id, keys).await?
    {
        return Ok(left);
    }
    Ok(remaining)
}

/// Sleeps before a retry, but returns early if the leader changes.
async fn pause(raft: &RaftView) {
    let leader = raft.leader();
    let mut status = raft.subscribe();
    let changed = status.wait_for(|status| status.leader != leader);
    // A timeout and a new leader both mean that it is time to retry.
    drop(tokio::time::timeout(RETRY, changed).await);
}

/// During a migration, catches up with the Raft log and returns the source cluster if writes still go to it.
/// The caller must then ask the source, because this cluster's leader reports every lease as unknown.
async fn upstream_after_barrier(member: &MemberContext) -> Result<Option<Arc<dyn Upstream>>> {
    if member.upstream.get().is_some() {
        member.read_barrier().await?;
    }
    Ok(member.upstream.get().filter(|upstream| upstream.source_owns_data()))
}

/// Returns the error for a request that timed out. As in etcd, a missing leader has its own error.
fn out_of_time(raft: &RaftView) -> Error {
    match raft.leader() {
        None => WireError::NoLeader.into(),
        Some(_) => WireError::Timeout.into(),
    }
}

/// Renews a lease if this member is the leader. Fails if applying lags, or a required proposal fails.
pub async fn renew_here(member: &Arc<MemberContext>, id: i64) -> Result<LeaderReply<i64>> {
    let is_known = member.leases.contains(id);
    let has_others = member.raft.subscribe().borrow().voters.len() > 1;
    // If the renewal's time will be sent to a quorum, their replies also confirm that this member leads, so
    // no separate leadership check is needed.
    let noting = if is_known && has_others { member.leases.noting_term() } else { None };
    let term = match noting {
        Some(term) => Some(term),
        None if is_known => verify_leadership(member, Wait::ForQuorum).await?,
        None => verify_leadership(member, Wait::UntilApplied).await?,
    };
    let Some(term) = term else {
        return Ok(LeaderReply::NotLeader);
    };
    loop {
        match member.leases.renew(id, term, Instant::now()) {
            Renewal::NotPrimary => return Ok(LeaderReply::NotLeader),
            Renewal::Unknown => return Ok(LeaderReply::Unknown),
            Renewal::Renewed { ttl, to_note } => {
                let is_sure = if to_note && has_others {
                    renewals::note(member, term, id).await
                } else {
                    noting.is_none()
                };
                if !is_sure {
                    return Ok(LeaderReply::NotLeader);
                }
                member.metrics.lease_renewed.inc();
                return Ok(LeaderReply::Known(ttl));
            }
            Renewal::Expired(mut settled) | Renewal::Checkpointed(mut settled) => {
                // Wait until the lease is revoked, its checkpoint is cleared, or this member is deposed. Each
                // of those closes the channel.
                while settled.changed().await.is_ok() {}
            }
        }
    }
}

/// Returns the remaining time of a lease if this member is the leader. Fails like `verify_leadership`.
pub async fn time_to_live_here(member: &MemberContext, id: i64, keys: bool) -> Result<TimeToLive> {
    match verify_leadership(member, Wait::UntilApplied).await? {
        Some(term) => Ok(member.leases.time_to_live(id, term, Instant::now(), keys)),
        None => Ok(TimeToLive::NotPrimary),
    }
}

/// The point at which [`verify_leadership`] returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// A quorum has confirmed the leadership.
    ForQuorum,
    /// This member has also applied every write that was acknowledged before the call.
    UntilApplied,
}

/// Confirms with a quorum that this member leads. Returns its term, or `None` if it does not lead.
///
/// Fails with [`WireError::TimeoutWaitAppliedIndex`] if applying does not catch up in time.
pub(super) async fn verify_leadership(member: &MemberContext, wait: Wait) -> Result<Option<Term>> {
    let Ok(index) = Box::pin(member.node.read_index()).await else {
        return Ok(None);
    };
    // Read the status after the read index: a leader that was deposed meanwhile knows it by now.
    let status = member.status();
    if status.role != Role::Leader {
        return Ok(None);
    }
    if wait == Wait::UntilApplied {
        let applied = member.raft.wait_applied(index);
        match tokio::time::timeout(limits::LEASE_APPLIED_WAIT, applied).await {
            Ok(applied) => applied?,
            Err(_) => return Err(WireError::TimeoutWaitAppliedIndex.into()),
        }
    }
    Ok(Some(status.term))
}
