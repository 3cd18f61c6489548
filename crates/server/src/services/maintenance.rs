//! etcd's Maintenance service. `services/snapshot` and `services/downgrade` hold two of its RPCs.

mod pending_compaction;

use std::sync::Arc;
use std::time::Instant;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, HashKvRequest,
    HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    StatusRequest, StatusResponse,
};
use kvd_api::pb::kvdcommandpb::command;
use kvd_base::ids::MemberId;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::blocking_in_turn;
use kvd_member::replica::status;
use kvd_state::apply::{Applied, Reply};

use super::call::Call;
use crate::error::{Error, Result};

pub(crate) async fn alarm(call: Call, request: AlarmRequest) -> Result<AlarmResponse> {
    let client = call.client();
    let Call { member, caller, .. } = call;
    if request.action != AlarmAction::Get as i32 {
        member
            .authorize(|view| {
                view.somebody(caller.as_ref())?;
                view.admin(caller.as_ref())
            })
            .await?;
    }
    if AlarmAction::try_from(request.action).is_err() {
        return Ok(AlarmResponse {
            header: Some(member.header(member.store.current_revision())),
            ..AlarmResponse::default()
        });
    }
    // As in etcd, even listing alarms goes through the log, so the response is linearizable.
    let request = command::Request::Alarm(request.into());
    let Reply { revision, applied } = member.submit(client, caller, request).await?;
    match applied {
        Applied::Alarm(response) => {
            Ok(AlarmResponse { header: Some(member.header(revision)), ..response })
        }
        other => Err(Error::Internal(format!("unexpected result for an alarm request: {other:?}"))),
    }
}

pub(crate) async fn status(call: Call, _: StatusRequest) -> Result<StatusResponse> {
    status::status(&call.member)
}

pub(crate) async fn hash(call: Call, _: HashRequest) -> Result<HashResponse> {
    let member = &call.member;
    let started = Instant::now();
    let hash = member.scan(|store| Ok(store.hash()?)).await?;
    member.metrics.mvcc_hash.observe(started.elapsed().as_secs_f64());
    Ok(HashResponse { header: Some(member.header(member.store.current_revision())), hash })
}

pub(crate) async fn hash_kv(call: Call, request: HashKvRequest) -> Result<HashKvResponse> {
    let member = &call.member;
    let started = Instant::now();
    let hashed = member.scan(move |store| Ok(store.hash_kv(request.revision)?)).await?;
    member.metrics.mvcc_hash_rev.observe(started.elapsed().as_secs_f64());
    Ok(HashKvResponse {
        header: Some(member.header(hashed.current_revision)),
        hash: hashed.hash,
        compact_revision: hashed.compact_revision,
        hash_revision: hashed.revision,
    })
}

pub(crate) async fn move_leader(
    call: Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse> {
    hand_over(&call.member, MemberId(request.target_id)).await?;
    // etcd's response has no header either.
    Ok(MoveLeaderResponse::default())
}

/// Transfers leadership to the voter `target`. Fails if this member does not lead, or `target` does not take
/// over.
pub(crate) async fn hand_over(member: &MemberContext, target: MemberId) -> Result<()> {
    let status = member.status();
    if !member.raft.is_leader() {
        return Err(WireError::NotLeader.into());
    }
    if !status.voters.contains(&target) {
        return Err(WireError::BadLeaderTransferee.into());
    }
    if target == member.member_id {
        return Ok(());
    }
    let transfer = member.node.transfer_leadership(Some(target));
    match tokio::time::timeout(member.config.request_timeout(), transfer).await {
        Ok(Ok(leader)) if leader == target => Ok(()),
        // Another member became leader first. The target may be down.
        Ok(Ok(_) | Err(kvd_raft::Error::Timeout)) | Err(_) => {
            Err(WireError::TimeoutLeaderTransfer.into())
        }
        Ok(Err(error)) => Err(error.into()),
    }
}

pub(crate) async fn defragment(call: Call, _: DefragmentRequest) -> Result<DefragmentResponse> {
    defragment_store(&call.member).await?;
    Ok(DefragmentResponse::default())
}

/// Returns the unused space of the store to the file system. After a success, no later snapshot of this
/// member contains compacted data.
///
/// Fails on a store error, or if a reader blocks the last compaction ([`pending_compaction::finish`]). In the
/// latter case, all other unused space has still been freed.
pub(crate) async fn defragment_store(member: &Arc<MemberContext>) -> Result<()> {
    pending_compaction::catch_up(member).await;
    let semaphore = &member.requests.defragmentations;
    let member = Arc::clone(member);
    // Everything runs inside the closure, because it must continue if the caller gives up.
    blocking_in_turn(semaphore, move || {
        let MemberContext { store, metrics, space, budget, .. } = &*member;
        let _copying = space.copying(store.size().min(kvd_mvcc::SEGMENT_BYTES_MAX));
        tracing::info!("starting defragment");
        let started = Instant::now();
        metrics.defrag_inflight.inc();
        let compaction = pending_compaction::finish(store, &budget.reclaimer);
        let result = store.defragment();
        metrics.defrag_inflight.dec();
        let took = started.elapsed();
        metrics.backend_defrag.observe(took.as_secs_f64());
        match result.map_err(Error::from).and_then(|sizes| compaction.map(|()| sizes)) {
            Ok(sizes) => {
                tracing::info!(
                    before = sizes.before,
                    after = sizes.after,
                    ?took,
                    "finished defragment"
                );
                Ok(())
            }
            Err(error) => {
                tracing::warn!(%error, "failed to defragment");
                Err(error)
            }
        }
    })
    .await
}
