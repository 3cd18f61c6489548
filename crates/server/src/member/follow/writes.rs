//! Requests of clients while this cluster follows another one.
//!
//! A write goes to the old cluster and is never sent twice. The fence of a take-over refuses it without
//! effect, so it then waits for the outcome, and is applied here or sent again.

use std::sync::atomic::Ordering;

use kvd_api::error::{WireError, passed_on};
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, LeaseGrantResponse, ResponseHeader, TxnResponse,
};
use kvd_api::pb::kvdcommandpb::FollowCopy;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;

use kvd_client::{Client, GetOptions, Txn};
use tokio::time::{Instant, timeout, timeout_at};

use super::fence;
use super::old_cluster::OldCluster;
use super::steps::propose_step;
use super::users;
use crate::error::{Error, Result};
use crate::member::context::MemberContext;
use crate::state::apply::{Applied, Reply};
use crate::state::auth::Caller;
use crate::state::leases::TimeToLive;

/// The outcome of a request that may concern the old cluster.
pub(crate) enum Passed<T> {
    /// This cluster must answer.
    Here,
    /// The old cluster has answered.
    Answered(T),
}

/// Returns true if the old cluster takes requests of this kind.
pub(crate) fn is_passed(request: &Request) -> bool {
    matches!(
        request,
        Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Compaction(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
    )
}

fn old_cluster(core: &MemberContext) -> Result<&OldCluster> {
    let old = core.config.follow.as_ref();
    old.ok_or_else(|| WireError::FollowIsMissing.into())
}

/// Has the cluster that takes the writes carry out a request.
///
/// Errors: those of [`MemberContext::propose`] and of the old cluster.
pub(crate) async fn propose(
    core: &MemberContext,
    caller: Option<Caller>,
    request: Request,
) -> Result<Reply> {
    let deadline = Instant::now() + core.request_timeout();
    let mut state = core.following.subscribe();
    while Instant::now() < deadline {
        let phase = state.borrow_and_update().phase();
        match phase {
            Phase::None if core.config.follow.is_some() => {
                return Err(WireError::StillCopying.into());
            }
            Phase::None | Phase::Open => {
                let here = core.propose_here(caller.clone(), request.clone()).await;
                // This cluster was given back, and this member has learned it by the refusal.
                if !matches!(here, Err(Error::Wire(WireError::NotWhileFollowing))) {
                    return here;
                }
            }
            Phase::Fencing | Phase::Lifting => {
                // A time-out ends the loop.
                let _late = timeout_at(deadline, state.changed()).await;
            }
            Phase::Copying | Phase::Following => {
                let old = old_cluster(core)?;
                if old.is_read_only {
                    // The cluster may have opened, and this member not know it yet.
                    core.read_barrier().await?;
                    if state.borrow().phase() == phase {
                        return Err(WireError::FollowsReadOnly.into());
                    }
                    continue;
                }
                users::check(core, &old.client, caller.as_ref(), &request).await?;
                match pass(core, &old.client, request.clone()).await {
                    Err(Error::Wire(WireError::CorruptCluster)) => {
                        core.read_barrier().await?;
                        if !state.has_changed().unwrap_or(true) {
                            fence::lift_stale(core, &old.client).await?;
                        }
                    }
                    answer => return answer,
                }
            }
        }
    }
    Err(WireError::Timeout.into())
}

/// Sends a write to the old cluster.
async fn pass(core: &MemberContext, client: &Client, request: Request) -> Result<Reply> {
    let compacted = match &request {
        Request::Compaction(compaction) => compaction.revision,
        _ => 0,
    };
    let Reply { revision, applied } = send(client, request).await.map_err(refusal)?;
    let notes = &core.passed_on;
    notes.revision.fetch_max(revision, Ordering::AcqRel);
    if has_changed(&applied) {
        notes.writes.fetch_add(1, Ordering::Relaxed);
    }
    if compacted > 0 {
        // The caller may wait until the history is gone here, too. The leader compacts later if this fails.
        let here = async {
            settle(core).await?;
            compact(core, compacted).await
        };
        if let Err(error) = here.await {
            tracing::debug!(%error, "the copy is not compacted yet");
        }
    }
    Ok(Reply { revision, applied })
}

async fn send(client: &Client, request: Request) -> kvd_client::Result<Reply> {
    let (header, applied) = match request {
        Request::Put(put) => {
            let response = client.put_request(put).await?;
            (response.header, Applied::Put(response))
        }
        Request::DeleteRange(delete) => {
            let response = client.delete_request(delete).await?;
            (response.header, Applied::DeleteRange(response))
        }
        Request::Txn(txn) => {
            let response = client.txn(Txn::from(txn)).await?;
            (response.header, Applied::Txn(response))
        }
        Request::Compaction(compaction) => {
            let CompactionRequest { revision, physical } = compaction;
            let header = client.compact(revision, physical).await?.header;
            let revision = revision_in(header);
            (header, Applied::Compacted { revision })
        }
        Request::LeaseGrant(grant) => {
            let LeaseGrantResponse {
                header, id, ttl, ..
            } = client.lease_grant(grant.ttl, grant.id).await?;
            (header, Applied::LeaseGranted { id, ttl })
        }
        Request::LeaseRevoke(revoke) => {
            let header = client.lease_revoke(revoke.id).await?.header;
            (header, Applied::LeaseRevoked)
        }
        // `is_passed` lets no other request come here.
        _ => return Err(kvd_client::Error::Canceled),
    };
    Ok(Reply {
        revision: revision_in(header),
        applied,
    })
}

fn revision_in(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Compacts the copy as the old cluster was.
pub(super) async fn compact(core: &MemberContext, compacted: i64) -> Result<()> {
    let copy = FollowCopy {
        compacted,
        ..FollowCopy::default()
    };
    propose_step(core, Step::Copy(copy)).await.map(drop)
}

/// Returns true if a write has made a new revision.
fn has_changed(applied: &Applied) -> bool {
    fn txn_has_changed(txn: &TxnResponse) -> bool {
        txn.responses.iter().any(|op| match &op.response {
            Some(Response::ResponsePut(_)) => true,
            Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
            Some(Response::ResponseTxn(txn)) => txn_has_changed(txn),
            Some(Response::ResponseRange(_)) | None => false,
        })
    }
    match applied {
        Applied::Put(_) => true,
        Applied::DeleteRange(delete) => delete.deleted > 0,
        Applied::Txn(txn) => txn_has_changed(txn),
        _ => false,
    }
}

/// Returns the error for a client whose request failed at the old cluster.
fn refusal(error: kvd_client::Error) -> Error {
    if let Some(known) = error.wire() {
        return known.into();
    }
    match error {
        kvd_client::Error::Etcd { code, message } => {
            Error::Peer(Box::new(passed_on(code, message)))
        }
        kvd_client::Error::NoConnection { .. } => WireError::NoLeader.into(),
        // The request may have taken effect.
        kvd_client::Error::DeadlineExceeded | kvd_client::Error::ConnectionLost { .. } => {
            WireError::Timeout.into()
        }
        other => Error::Internal(format!("a request that was passed on: {other}")),
    }
}

/// Waits until a read is linearizable, whichever cluster takes the writes.
///
/// Errors: [`WireError::StillCopying`]; [`WireError::Timeout`]; those of the old cluster.
pub(crate) async fn catch_up(core: &MemberContext) -> Result<()> {
    let reaching = async {
        loop {
            if !core.following.is_active() {
                core.following.check_whole()?;
                core.read_barrier().await?;
                if !core.following.is_active() {
                    return Ok(());
                }
            }
            let client = &old_cluster(core)?.client;
            let asked = current_revision(core, client).await;
            core.read_barrier().await?;
            // If this cluster has taken over meanwhile, the answer is from the past.
            if core.following.is_active() {
                return reach(core, asked?).await;
            }
        }
    };
    let reached = timeout(core.request_timeout(), reaching).await;
    reached.unwrap_or_else(|_| Err(WireError::Timeout.into()))
}

/// Waits until the copy has everything that this member has answered. Returns at once unless this cluster
/// follows another.
///
/// Errors: [`WireError::StillCopying`]; [`WireError::Timeout`].
pub(crate) async fn settle(core: &MemberContext) -> Result<()> {
    if !core.following.is_active() {
        return Ok(core.following.check_whole()?);
    }
    let revision = core.passed_on.revision.load(Ordering::Acquire);
    let reached = timeout(core.request_timeout(), reach(core, revision)).await;
    reached.unwrap_or_else(|_| Err(WireError::Timeout.into()))
}

/// Waits until the copy has `revision`, or this cluster has taken over.
pub(super) async fn reach(core: &MemberContext, revision: i64) -> Result<()> {
    let following = &core.following;
    core.wait_until(|| {
        core.store.current_revision() >= revision
            || following.check_whole().is_err()
            || !following.is_active()
    })
    .await?;
    Ok(following.check_whole()?)
}

/// Returns the old cluster's revision at some time after the call. One question serves all callers that wait.
async fn current_revision(core: &MemberContext, client: &Client) -> Result<i64> {
    let notes = &core.passed_on;
    let number = notes.reads.fetch_add(1, Ordering::AcqRel) + 1;
    let mut asked = notes.asked.lock().await;
    let (until, revision) = *asked;
    if until >= number {
        return Ok(revision);
    }
    let until = notes.reads.load(Ordering::Acquire);
    let revision = revision_of(client).await.map_err(refusal)?;
    *asked = (until, revision);
    Ok(revision)
}

/// Returns the ID and the current revision of the cluster behind `client`, confirmed by its majority.
pub(super) async fn header_of(client: &Client) -> kvd_client::Result<ResponseHeader> {
    let answer = client.get(b"\0", GetOptions::new().keys_only()).await?;
    Ok(answer.header.unwrap_or_default())
}

/// Returns the current revision of the cluster behind `client`, confirmed by its majority.
pub(super) async fn revision_of(client: &Client) -> kvd_client::Result<i64> {
    Ok(header_of(client).await?.revision)
}

/// Renews a lease at the old cluster, if that manages the leases. Returns its TTL, or `None` if there is no
/// such lease.
///
/// Errors: those of the old cluster.
pub(crate) async fn renew(core: &MemberContext, id: i64) -> Result<Passed<Option<i64>>> {
    if !core.following.is_active() {
        check_begun(core)?;
        if let Some(old) = core
            .config
            .follow
            .clone()
            .filter(|_| core.following.can_give_back())
        {
            // The old cluster must not have lost the lease if it continues.
            tokio::spawn(async move { drop(old.client.lease_renew(id).await) });
        }
        return Ok(Passed::Here);
    }
    let client = &old_cluster(core)?.client;
    let answer = client.lease_renew(id).await;
    after(
        core,
        answer.map(|answer| Some(answer.ttl).filter(|ttl| *ttl > 0)),
    )
    .await
}

/// Refuses a renewal that the caller may not make, if the old cluster manages the leases.
///
/// Errors: those of the old cluster; [`WireError::PermissionDenied`].
pub(crate) async fn check_renewal(
    core: &MemberContext,
    caller: Option<&Caller>,
    id: i64,
) -> Result<()> {
    match core.following.is_active() {
        true => users::check_renewal(core, &old_cluster(core)?.client, caller, id).await,
        false => Ok(()),
    }
}

/// Refuses a request about leases before this cluster follows, because it does not know them.
fn check_begun(core: &MemberContext) -> Result<()> {
    match core.following.state().phase() {
        Phase::None => Ok(core.following.check_whole()?),
        _ => Ok(()),
    }
}

/// Returns the remaining time of a lease at the old cluster, if that manages the leases.
///
/// Errors: those of the old cluster.
pub(crate) async fn time_to_live(
    core: &MemberContext,
    id: i64,
    keys: bool,
) -> Result<Passed<TimeToLive>> {
    if !core.following.is_active() {
        check_begun(core)?;
        return Ok(Passed::Here);
    }
    let client = &old_cluster(core)?.client;
    let answer = client.lease_time_to_live(id, keys).await;
    let known = answer.map(|answer| match answer.ttl {
        -1 => TimeToLive::Unknown,
        ttl => TimeToLive::Known {
            ttl,
            granted_ttl: answer.granted_ttl,
            keys: answer.keys,
        },
    });
    after(core, known).await
}

/// Returns the IDs of the leases at the old cluster, if that manages the leases.
///
/// Errors: those of the old cluster.
pub(crate) async fn leases(core: &MemberContext) -> Result<Passed<Vec<i64>>> {
    if !core.following.is_active() {
        check_begun(core)?;
        return Ok(Passed::Here);
    }
    let answer = old_cluster(core)?.client.leases().await;
    let ids = answer.map(|answer| answer.leases.iter().map(|lease| lease.id).collect());
    after(core, ids).await
}

/// Drops an answer of the old cluster if this one has taken over since.
async fn after<T>(core: &MemberContext, answer: kvd_client::Result<T>) -> Result<Passed<T>> {
    core.read_barrier().await?;
    match core.following.is_active() {
        true => Ok(Passed::Answered(answer.map_err(refusal)?)),
        false => Ok(Passed::Here),
    }
}
