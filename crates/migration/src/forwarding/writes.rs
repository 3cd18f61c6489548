//! Writes of clients while this cluster follows another one.
//!
//! A write goes to the source cluster and is never sent twice. The fence of a cutover refuses it without
//! effect, so it then waits for the outcome, and is applied here or sent again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{LeaseGrantResponse, ResponseHeader, TxnResponse};
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_base::tasks;
use kvd_client::{Client, Txn};
use kvd_state::apply::commands::{self, Scope};
use kvd_state::apply::{Applied, Reply, key_prefix};
use kvd_state::auth::Caller;
use kvd_state::error::{Error, Result};
use tokio::time::{Instant, sleep, timeout_at};

use super::notes::Notes;
use super::reads::{catch_up, wait_for_own_writes};
use super::tokens;
use crate::Migration;
use crate::copy::users;
use crate::source::refusal;
use crate::steps::compact;
use crate::{divergence, fence};

/// Pause before a write is sent again that no member of the source cluster has accepted.
const REFUSED_PAUSE: Duration = Duration::from_millis(20);

/// Has the cluster that takes the writes carry out a request.
///
/// Fails with the errors of proposing and of the source cluster.
pub(crate) async fn write(
    migration: &Migration,
    caller: Option<Caller>,
    request: Request,
) -> Result<Reply> {
    if commands::row(&request).scope != Scope::Data {
        // Applying it refuses it while the source cluster owns the data.
        migration.check_has_copy()?;
        return migration.member.propose_as(caller, request).await;
    }
    let deadline = Instant::now() + migration.member.config.request_timeout();
    let mut state = migration.following.subscribe();
    while Instant::now() < deadline {
        let phase = state.borrow_and_update().phase();
        match phase {
            Phase::None if migration.source.is_some() => {
                return Err(WireError::StillCopying.into());
            }
            Phase::None | Phase::Open => {
                let here = migration.member.propose_as(caller.clone(), request.clone()).await;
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
                let source = migration.source()?;
                if source.is_read_only {
                    // The cluster may have opened, and this member not know it yet.
                    migration.member.read_barrier().await?;
                    if state.borrow().phase() == phase {
                        return Err(WireError::FollowsReadOnly.into());
                    }
                    continue;
                }
                let _in_flight = migration.notes.begin_write();
                users::check(migration, &source.client, caller.as_ref(), &request).await?;
                match forward(migration, &source.client, caller.as_ref(), &request).await {
                    Err(Error::Wire(WireError::NoLeader)) => {
                        source.check_endpoints()?;
                        sleep(REFUSED_PAUSE).await;
                    }
                    Err(Error::Wire(WireError::CorruptCluster)) => {
                        migration.member.read_barrier().await?;
                        if !state.has_changed().unwrap_or(true) {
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
    let compacted = match request {
        Request::Compaction(compaction) => compaction.revision,
        _ => 0,
    };
    if compacted > migration.member.store.current_revision() {
        // Otherwise the copy would need a snapshot.
        catch_up(migration).await?;
    }
    divergence::check(migration)?;
    let floor = divergence::floor(migration);
    let (header, applied) = tokens::as_caller(migration, client, caller, |client| {
        send_and_note(Arc::clone(&migration.notes), client, request.clone())
    })
    .await
    .map_err(refusal)?;
    let revision = header.revision;
    // A write to keys has the revision of its position in the log, also if it has changed nothing.
    let floor = match applied {
        Applied::Put(_) | Applied::DeleteRange(_) | Applied::Txn(_) => floor,
        _ => 0,
    };
    divergence::check_answer(migration, &header, floor).await?;
    migration.notes.revision.fetch_max(revision, Ordering::AcqRel);
    if compacted > 0 {
        // The caller may wait until the history is gone here, too. The leader compacts later if this fails.
        let here = async {
            wait_for_own_writes(migration).await?;
            compact(migration, compacted).await
        };
        if let Err(error) = here.await {
            tracing::debug!(%error, "the source cluster was compacted, but this cluster's copy is not \
                compacted yet");
        }
    }
    Ok(Reply { revision, applied })
}

/// Sends a write, and notes its revision and size. Goes on if the caller goes away, because the revision
/// would otherwise count as a direct write.
async fn send_and_note(
    notes: Arc<Notes>,
    client: Client,
    request: Request,
) -> kvd_client::Result<(ResponseHeader, Applied)> {
    let in_flight = notes.begin_write();
    let sending = tasks::spawn(async move {
        let bytes = request.encoded_len();
        let key = first_put_key(&request);
        let (header, applied) = send(client, request).await?;
        if has_changed(&applied) {
            notes.add_forwarded(header.revision);
        }
        notes.add_write_size(bytes, || key_prefix(&key));
        drop(in_flight);
        Ok((header, applied))
    });
    // It has panicked or the member stops. The write may have taken effect.
    sending.await.unwrap_or(Err(kvd_client::Error::DeadlineExceeded))
}

/// Returns the first key that a request puts. It is empty if there is none at the top level.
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
            // A physical one waits for this member's store. The source cluster could take longer than a
            // request may.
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
        // No other command has the scope `Data`.
        _ => return Err(kvd_client::Error::Canceled),
    };
    Ok((header.unwrap_or_default(), applied))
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
