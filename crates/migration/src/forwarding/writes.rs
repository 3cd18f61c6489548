//! Forwards client writes while this cluster follows another one.
//!
//! A write that may have taken effect is never sent twice. A write that a cutover's fence rejects has had no
//! effect, so it waits for the cutover's outcome, and is then either applied here or forwarded again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::interest::{Interest, run_to_completion};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{LeaseGrantResponse, ResponseHeader, TxnResponse};
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::{Client, Txn};
use kvd_state::apply::commands::{self, Scope};
use kvd_state::apply::{Applied, Reply, key_prefix};
use kvd_state::auth::Caller;
use kvd_state::error::{Error, Result};
use tokio::time::{Instant, sleep, timeout_at};

use super::local_state::LocalState;
use super::reads::{catch_up, wait_for_own_writes};
use super::tokens;
use crate::Migration;
use crate::copy::users;
use crate::source::to_client_error;
use crate::steps::compact;
use crate::{divergence, fence};

/// The pause before retrying a write that no member of the source cluster accepted.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Executes a write on whichever cluster currently owns the data.
///
/// Fails if the local proposal or the forwarded request fails or times out.
pub(crate) async fn write(
    migration: &Migration,
    caller: Option<Caller>,
    request: Request,
) -> Result<Reply> {
    if commands::row(&request).scope != Scope::Data {
        // Only data commands are forwarded. The state machine rejects any other command that is not allowed
        // while following.
        migration.check_has_copy()?;
        return migration.member.propose_as(caller, request).await;
    }
    let deadline = Instant::now() + migration.member.config.request_timeout();
    let mut state_updates = migration.following.subscribe();
    while Instant::now() < deadline {
        let phase = state_updates.borrow_and_update().phase();
        match phase {
            Phase::None if migration.source.is_some() => {
                return Err(WireError::StillCopying.into());
            }
            Phase::None | Phase::Open => {
                let local_result =
                    migration.member.propose_as(caller.clone(), request.clone()).await;
                // `NotWhileFollowing` means that the cutover has just been undone, so try again.
                if !matches!(local_result, Err(Error::Wire(WireError::NotWhileFollowing))) {
                    return local_result;
                }
            }
            Phase::Fencing | Phase::Lifting => {
                // Wait for the cutover's outcome. A timeout can be ignored here, because the loop checks the
                // deadline.
                let _timed_out = timeout_at(deadline, state_updates.changed()).await;
            }
            Phase::Copying | Phase::Following => {
                let source = migration.source()?;
                if source.is_read_only {
                    // Catch up before refusing, in case this member has not yet seen a cutover.
                    migration.member.read_barrier().await?;
                    if state_updates.borrow().phase() == phase {
                        return Err(WireError::FollowsReadOnly.into());
                    }
                    continue;
                }
                let _in_flight = migration.local_state.begin_write();
                users::check(migration, &source.client, caller.as_ref(), &request).await?;
                match forward(migration, &source.client, caller.as_ref(), &request).await {
                    Err(Error::Wire(WireError::NoLeader)) => {
                        source.check_endpoints()?;
                        sleep(RETRY_PAUSE).await;
                    }
                    Err(Error::Wire(WireError::CorruptCluster)) => {
                        // The source is fenced. If no cutover is under way, the fence may be left over from
                        // an aborted one.
                        migration.member.read_barrier().await?;
                        if !state_updates.has_changed().unwrap_or(true) {
                            fence::lift_stale(migration, &source.client).await?;
                        }
                    }
                    answer => return answer,
                }
            }
        }
    }
    Err(WireError::Timeout.into())
}

/// Sends a write to the source cluster.
async fn forward(
    migration: &Migration,
    client: &Client,
    caller: Option<&Caller>,
    request: &Request,
) -> Result<Reply> {
    let compaction_revision = match request {
        Request::Compaction(compaction) => compaction.revision,
        _ => 0,
    };
    if compaction_revision > migration.member.store.current_revision() {
        // Copy the revisions before the source compacts them. Otherwise catching up would require a snapshot.
        catch_up(migration).await?;
    }
    divergence::check(migration)?;
    let revision_floor = divergence::revision_floor(migration);
    let (header, applied) = tokens::as_caller(migration, client, caller, |client| {
        send_and_record(Arc::clone(&migration.local_state), client, request.clone())
    })
    .await
    .map_err(to_client_error)?;
    let revision = header.revision;
    // Only responses to key operations are certain to carry the current revision, so check only those.
    let revision_floor = match applied {
        Applied::Put(_) | Applied::DeleteRange(_) | Applied::Txn(_) => revision_floor,
        _ => 0,
    };
    divergence::check_response_header(migration, &header, revision_floor).await?;
    migration.local_state.acknowledged_revision.fetch_max(revision, Ordering::AcqRel);
    if compaction_revision > 0 {
        // Compact the copy too, because the caller may wait for that. If this fails, the leader compacts it
        // later.
        let local_compaction = async {
            wait_for_own_writes(migration).await?;
            compact(migration, compaction_revision).await
        };
        if let Err(error) = local_compaction.await {
            tracing::debug!(%error, "the source cluster was compacted, but this cluster's copy is not \
                compacted yet");
        }
    }
    Ok(Reply { revision, applied })
}

/// Sends a write to the source, and records its revision and size. This runs to completion even if the caller
/// disconnects, because an unrecorded revision would be mistaken for a write that bypassed this cluster.
async fn send_and_record(
    local_state: Arc<LocalState>,
    client: Client,
    request: Request,
) -> kvd_client::Result<(ResponseHeader, Applied)> {
    let in_flight = local_state.begin_write();
    let send_task = run_to_completion(async move {
        let interest = Interest::current();
        let client = client.with_send_condition(move || !interest.has_ended(Instant::now()));
        let request_bytes = request.encoded_len();
        let key = first_put_key(&request);
        let (header, applied) = send(client, request).await?;
        if created_revision(&applied) {
            local_state.record_forwarded_write(header.revision);
        }
        local_state.record_write_size(request_bytes, || key_prefix(&key));
        drop(in_flight);
        Ok((header, applied))
    });
    // The task panicked or the member is stopping. Report a timeout, because the write may have taken effect.
    send_task.await.unwrap_or(Err(kvd_client::Error::DeadlineExceeded))
}

/// Returns the first key that a request puts. Returns an empty key if there is no put outside nested
/// transactions.
fn first_put_key(request: &Request) -> Bytes {
    match request {
        Request::Put(put) => put.key.clone(),
        Request::Txn(txn) => txn
            .success
            .iter()
            .chain(&txn.failure)
            .find_map(|op| match &op.request {
                Some(Op::RequestPut(put)) => Some(put.key.clone()),
                _ => None,
            })
            .unwrap_or_default(),
        _ => Bytes::new(),
    }
}

async fn send(client: Client, request: Request) -> kvd_client::Result<(ResponseHeader, Applied)> {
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
            // Never ask the source for a physical compaction, which could outlast the request timeout. A
            // client that requests one waits only for this member's store.
            let header = client.compact(compaction.revision, false).await?.header;
            let revision = header.unwrap_or_default().revision;
            (header, Applied::Compacted { revision })
        }
        Request::LeaseGrant(grant) => {
            let LeaseGrantResponse { header, id, ttl, .. } =
                client.lease_grant(grant.ttl, grant.id).await?;
            (header, Applied::LeaseGranted { id, ttl })
        }
        Request::LeaseRevoke(revoke) => {
            let header = client.lease_revoke(revoke.id).await?.header;
            (header, Applied::LeaseRevoked)
        }
        // Unreachable in practice: only data commands are forwarded, and all of them are handled above.
        _ => return Err(kvd_client::Error::Canceled),
    };
    Ok((header.unwrap_or_default(), applied))
}

/// Returns true if the write put or deleted at least one key. Lease revocations do not count.
fn created_revision(applied: &Applied) -> bool {
    fn txn_created_revision(txn: &TxnResponse) -> bool {
        txn.responses.iter().any(|op| match &op.response {
            Some(Response::ResponsePut(_)) => true,
            Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
            Some(Response::ResponseTxn(txn)) => txn_created_revision(txn),
            Some(Response::ResponseRange(_)) | None => false,
        })
    }
    match applied {
        Applied::Put(_) => true,
        Applied::DeleteRange(delete) => delete.deleted > 0,
        Applied::Txn(txn) => txn_created_revision(txn),
        _ => false,
    }
}
