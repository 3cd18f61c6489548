//! Users and roles of the old cluster.
//!
//! They come with a snapshot, because nothing else has the hashes of passwords. This cluster checks every
//! request by them, before it passes it on.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_api::pb::authpb::{Role, User};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{LeaseRevokeRequest, RequestOp, TxnRequest};
use kvd_api::pb::kvdcommandpb::FollowUsers;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_bbolt::Reader;
use kvd_client::{Client, Code};
use prost::Message;
use tokio::time::{Instant, timeout, timeout_at};

use super::download;
use super::old_cluster::{ANSWER_WAIT, refusal};
use super::steps::{failed, propose_step};
use crate::error::Result;
use crate::replica::context::MemberContext;
use crate::state::apply;
use crate::state::auth::{Caller, ENABLED, LeaseKeys, REVISION};

/// Reads the users and roles in a snapshot.
pub(super) fn read(source: &Reader) -> Result<FollowUsers> {
    let is_enabled = source.get(b"auth", ENABLED)?;
    let revision = source.get(b"auth", REVISION)?;
    let revision = revision.and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)));
    Ok(FollowUsers {
        enabled: is_enabled.is_some_and(|value| value[..] == [1]),
        revision: revision.unwrap_or(0),
        users: all::<User>(source, "authUsers")?,
        roles: all::<Role>(source, "authRoles")?,
    })
}

fn all<T: Message + Default>(source: &Reader, bucket: &str) -> Result<Vec<T>> {
    let mut records = Vec::new();
    let Some(mut cursor) = source.bucket(bucket.as_bytes())? else {
        return Ok(records);
    };
    while let Some((name, record)) = cursor.next_pair()? {
        let record = T::decode(record);
        records.push(record.map_err(|error| failed(format!("{bucket}, {name:?}: {error}")))?);
    }
    Ok(records)
}

/// Returns true if users and roles have not changed since they were copied. Returns `None` for etcd 3.4,
/// which cannot tell.
pub(super) async fn are_current(member: &MemberContext, client: &Client) -> Result<Option<bool>> {
    match client.auth_status().await {
        Ok(status) => {
            let view = member.auth.view();
            let revision = status.auth_revision.max(1);
            Ok(Some(
                (status.enabled, revision) == (view.is_enabled(), view.revision()),
            ))
        }
        Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// As [`are_current`], but gives the member that copies a change some time.
pub(super) async fn become_current(
    member: &MemberContext,
    client: &Client,
    patience: Duration,
) -> Result<Option<bool>> {
    let (mut changes, deadline) = (member.auth.changes(), Instant::now() + patience);
    loop {
        let verdict = are_current(member, client).await?;
        if verdict != Some(false)
            || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
        {
            return Ok(verdict);
        }
    }
}

/// Copies users and roles again. Returns false if this cluster has taken over before.
pub(super) async fn copy(member: &MemberContext, client: &Client) -> Result<bool> {
    let users = download::read(member, client, read).await?;
    tracing::info!(revision = users.revision, "copying users and roles again");
    propose_step(member, Step::Users(users)).await
}

/// Gives the leader a moment to copy users and roles that have just changed in the old cluster.
pub(crate) fn wait_for_users(member: &MemberContext) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let Some(old) = member
            .config
            .follow
            .as_ref()
            .filter(|_| member.following.is_active())
        else {
            return;
        };
        // Otherwise the older ones decide.
        let current = become_current(member, &old.client, ANSWER_WAIT);
        let _late = timeout(ANSWER_WAIT, current).await;
    })
}

/// Refuses a request that the caller may not make.
pub(super) async fn check(
    member: &MemberContext,
    client: &Client,
    caller: Option<&Caller>,
    request: &Request,
) -> Result<()> {
    if !member.auth.is_enabled() {
        return Ok(());
    }
    let mut attached = Attached::default();
    if member.auth.view().admin(caller).is_err() {
        for lease in leases(request) {
            let answer = client.lease_time_to_live(lease, true).await;
            let keys = answer.map_err(refusal)?.keys;
            attached.0.insert(lease, keys);
        }
    }
    Ok(apply::permit(
        &member.auth.view(),
        &attached,
        request,
        caller,
    )?)
}

/// Refuses a renewal that the caller may not make.
pub(super) async fn check_renewal(
    member: &MemberContext,
    client: &Client,
    caller: Option<&Caller>,
    id: i64,
) -> Result<()> {
    let same_right = Request::LeaseRevoke(LeaseRevokeRequest { id });
    check(member, client, caller, &same_right).await
}

/// The keys of the leases in a request, at the old cluster.
#[derive(Default)]
struct Attached(HashMap<i64, Vec<Bytes>>);

impl LeaseKeys for Attached {
    fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.0.get(&id).cloned().unwrap_or_default()
    }
}

/// Returns the leases whose keys decide about a permission.
fn leases(request: &Request) -> Vec<i64> {
    fn of_txn(txn: &TxnRequest, ids: &mut Vec<i64>) {
        let ops = txn.success.iter().chain(&txn.failure);
        for RequestOp { request } in ops {
            match request {
                Some(Op::RequestPut(put)) => ids.push(put.lease),
                Some(Op::RequestTxn(txn)) => of_txn(txn, ids),
                _ => {}
            }
        }
    }
    let mut ids = Vec::new();
    match request {
        Request::Put(put) => ids.push(put.lease),
        Request::LeaseRevoke(revoke) => ids.push(revoke.id),
        Request::Txn(txn) => of_txn(txn, &mut ids),
        _ => {}
    }
    ids.retain(|id| *id != 0);
    ids
}
