//! etcd's Lease service.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/lease.go`.

mod repeats;

use std::sync::Arc;

use futures_util::{FutureExt, StreamExt};
use kvd_api::error::{WireError, with_code};
use kvd_api::interest::run_to_completion;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
};
use kvd_api::pb::kvdcommandpb::command;
use kvd_member::cluster::lease;
use kvd_member::limits;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::visit_all;
use kvd_member::replica::upstream::Routed;
use kvd_state::apply::{Applied, Reply};
use kvd_state::auth::{Access, LeaseKeys};
use kvd_state::leases::TimeToLive;
use kvd_telemetry::audit::Auditable;
use tonic::{Code, Status};

use self::repeats::RenewalMerger;
use super::call::{Call, Requests};
use super::leader_check::{self, LeaderCheck, Replies};
use super::responses::long::Payload;
use super::responses::reads;
use crate::error::{Error, Result};

pub(crate) async fn grant(call: Call, request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
    let Call { member, caller, .. } = &call;
    let (most, caller) = match (member.config.leases_per_user_max, caller) {
        (Some(most), Some(caller)) if member.auth.view().admin(Some(caller)).is_err() => {
            (most, caller)
        }
        _ => return propose_grant(call, request).await,
    };
    let Some(permit) = member.leases.permit(&caller.user, most) else {
        let text = format!(
            "kvd: the user is at its limit of leases ({most}): revoke some, or raise --max-leases-per-user"
        );
        tracing::warn!(user = &*caller.user, error = text, "refused a lease");
        return Err(Error::Peer(Box::new(with_code(Code::ResourceExhausted, text))));
    };
    let member = Arc::clone(member);
    // The lease must count against the user's limit even if the client gives up.
    run_to_completion(async move {
        let response = propose_grant(call, request).await?;
        member.leases.keep_permit(response.id, permit);
        Ok(response)
    })
    .await
    .map_err(|status| Error::Peer(Box::new(status)))?
}

async fn propose_grant(call: Call, mut request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
    let client = call.client();
    let Call { member, caller, when_late, .. } = call;
    let chooses = request.id == 0;
    // Apply the minimum TTL before proposing, because it depends on timeouts that may differ between members.
    request.ttl = request.ttl.max(member.config.lease_ttl_min_seconds());
    loop {
        if chooses {
            request.id = member.new_lease_id();
        }
        let grant = command::Request::LeaseGrant(request);
        match member.submit_write(client, caller.clone(), grant, Ok(()), when_late).await {
            Ok(Reply { revision, applied: Applied::LeaseGranted { id, ttl } }) => {
                return Ok(LeaseGrantResponse {
                    header: Some(member.header(revision)),
                    id,
                    ttl,
                    error: String::new(),
                });
            }
            Err(Error::Wire(WireError::LeaseAlreadyExists)) if chooses => {}
            Ok(other) => return Err(mismatch("lease grant", &other.applied)),
            Err(error) => return Err(error),
        }
    }
}

pub(crate) async fn revoke(call: Call, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
    let client = call.client();
    let Call { member, caller, .. } = call;
    let request = command::Request::LeaseRevoke(request);
    let Reply { revision, applied } = member.submit(client, caller, request).await?;
    match applied {
        Applied::LeaseRevoked => Ok(LeaseRevokeResponse { header: Some(member.header(revision)) }),
        other => Err(mismatch("lease revoke", &other)),
    }
}

pub(crate) async fn time_to_live(
    call: Call,
    request: LeaseTimeToLiveRequest,
) -> Result<Payload<LeaseTimeToLiveResponse>> {
    let Call { member, caller, .. } = &call;
    let LeaseTimeToLiveRequest { id, keys } = request;
    let (ttl, granted_ttl, keys) = match lease::time_to_live(member, id, keys).await? {
        TimeToLive::Known { ttl, granted_ttl, keys } => (ttl, granted_ttl, keys),
        TimeToLive::Unknown | TimeToLive::NotPrimary => (-1, 0, Vec::new()),
    };
    // Authorize the keys that the leader returned, which may include some that this member has not applied
    // yet.
    member.authorize(|view| view.each_key(caller.as_ref(), Access::Read, &keys)).await?;
    let response = LeaseTimeToLiveResponse { header: header(member), id, ttl, granted_ttl, keys };
    reads::keep(&call, response)
}

pub(crate) async fn leases(
    call: Call,
    _: LeaseLeasesRequest,
) -> Result<Payload<LeaseLeasesResponse>> {
    let Call { member, caller, .. } = &call;
    let routed = match member.upstream.get() {
        Some(upstream) => upstream.leases().await?,
        None => Routed::Here,
    };
    member.wait_installed().await?;
    let (ids, has_keys) = match routed {
        Routed::Answered(ids) => (ids, false),
        Routed::Here => (visit_all(member.leases.len(), || member.leases.ids()), true),
    };
    let reading = member.auth.reading(caller.clone(), |view, caller| {
        if view.admin(caller).is_ok() {
            return Ok(());
        }
        if !has_keys {
            return Err(WireError::PermissionDenied);
        }
        let mut keys = ids.iter().map(|id| member.leases.lease_keys(*id));
        kvd_raft::run_blocking_in_place(|| {
            keys.try_for_each(|keys| view.each_key(caller, Access::Read, &keys))
        })
    })?;
    reading.finish(&member.auth)?;
    let response = LeaseLeasesResponse {
        header: header(member),
        leases: ids.into_iter().map(|id| LeaseStatus { id }).collect(),
    };
    reads::keep(&call, response)
}

pub(crate) async fn keep_alive(
    call: Call,
    requests: Requests<LeaseKeepAliveRequest>,
) -> Result<Replies<LeaseKeepAliveResponse>> {
    let leader = LeaderCheck::wanted(&call);
    let stopping = Arc::clone(&call.member);
    let merger = Arc::new(RenewalMerger::default());
    // Replies may be out of order, because the reply for an expired lease waits until the lease is revoked.
    // An error closes the stream, and the client opens another.
    let replies = requests.map(move |request| {
        let mut call = call.clone();
        let merger = Arc::clone(&merger);
        async move {
            let request = request?;
            let identified = call.identify().await;
            let line = call.audit(|| request.summary());
            let reply = match identified {
                Ok(()) => call.clone().retrying(|call| renew(call, &merger, request.id)).await,
                Err(refusal) => Err(refusal.into()),
            };
            if let Some(mut line) = line {
                line.set_grpc_code(reply.as_ref().map_or_else(Status::code, |_| Code::Ok));
            }
            reply.inspect_err(|refusal| {
                call.log_refusal(call.caller.as_ref(), refusal, &|| request.required_access());
            })
        }
    });
    let replies = replies.buffer_unordered(limits::RENEWALS_AT_ONCE);
    let stopped = async move {
        stopping.stopped().await;
        WireError::ServerStopped.into()
    };
    let replies = leader_check::until([stopped.boxed()], Box::pin(replies));
    Ok(leader_check::guard(leader, replies))
}

/// Renews one lease. The header's revision is read first, so that a client never sees a keep-alive succeed at
/// a revision at which the lease was already revoked.
async fn renew(call: Call, merger: &RenewalMerger, id: i64) -> Result<LeaseKeepAliveResponse> {
    let Call { member, caller, .. } = &call;
    // Renewals are not charged against rate limits, because a delay could cost the client its lease.
    member.rate_limiter.check_not_shut_out(|| call.sender())?;
    let header = header(member);
    member
        .authorize(|view| {
            view.somebody(caller.as_ref())?;
            view.lease(caller.as_ref(), id, &*member.leases)
        })
        .await?;
    if let Some(upstream) = member.upstream.get() {
        upstream.authorize_renewal(caller.as_ref(), id).await?;
    }
    member.check_reachable()?;
    let ttl = merger.renew(id, || lease::renew(member, id)).await?;
    Ok(LeaseKeepAliveResponse { header, id, ttl: ttl.unwrap_or(0) })
}

fn header(member: &MemberContext) -> Option<ResponseHeader> {
    Some(member.header(member.store.current_revision()))
}

fn mismatch(what: &str, applied: &Applied) -> Error {
    Error::Internal(format!("unexpected result for a {what}: {applied:?}"))
}
