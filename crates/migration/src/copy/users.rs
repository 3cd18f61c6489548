//! Users and roles of the source cluster.
//!
//! They come with a snapshot, because nothing else has the hashes of passwords. This cluster checks every
//! request by them, before it forwards it. While they are unknown, it refuses all calls but health checks
//! and `follow status`. They are unknown
//! - until the first copy is complete;
//! - from the moment the leader sees that the source cluster has turned authentication on, or refuses this
//!   cluster's account, until it has copied them. The leader *locks* the copy through the log
//!   (`state/auth/locked.rs`). So all members refuse, also after a restart, and open watches end.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_api::pb::authpb::{Role, User};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{LeaseRevokeRequest, RequestOp, TxnRequest};
use kvd_api::pb::kvdcommandpb::FollowUsers;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_base::tasks;
use kvd_bbolt::Reader;
use kvd_client::{Client, Code, WireError};
use kvd_state::apply::commands;
use kvd_state::auth::{Caller, ENABLED, LeaseKeys, REVISION, ROOT_ROLE};
use kvd_state::error::{Error, Result};
use prost::Message;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::download;
use crate::Migration;
use crate::source::{ANSWER_WAIT, SourceCluster, header_of, refusal};
use crate::steps::{failed, propose_step, source_error};
use crate::{account, divergence};

/// Number of the state in which a new cluster makes its first copy.
const FIRST_COPY: u64 = 1;
/// Pause between two questions about users and roles. Each is an entry in the log of etcd.
const LISTING_PAUSE: Duration = Duration::from_millis(100);

/// Refuses a call while the users of the source cluster are unknown.
///
/// Fails with [`WireError::StillCopying`] or [`Error::Unavailable`].
pub(crate) fn check_known(migration: &Migration) -> Result<()> {
    if !migration.following.owner().is_source() {
        return Ok(());
    }
    let state = migration.following.state();
    if state.phase() == Phase::None || state.number == FIRST_COPY {
        return Err(WireError::StillCopying.into());
    }
    if is_locked(migration) {
        Err(Error::Unavailable(
            "kvd: the source cluster has authentication on, and its users are not copied: see kvctl \
             follow status",
        ))
    } else {
        Ok(())
    }
}

/// Returns true while the copy is locked.
pub(crate) fn is_locked(migration: &Migration) -> bool {
    migration.member.auth.view().is_locked()
}

/// Returns the way to open a locked copy whose source cluster is lost.
pub(crate) fn rescue_steps(migration: &Migration) -> &'static str {
    if migration.member.auth.view().unlocked().is_some() {
        "stop its members, and run `kvctl follow take-over --old-cluster-lost --force` as root, with the \
         last password that was copied from the source cluster"
    } else {
        "this copy has no root user: stop a member, and open its data with `kvutl snapshot save` and `kvutl \
         snapshot restore`"
    }
}

impl Migration {
    /// Checks that the last known root of a locked copy counts. It does not while the source cluster answers,
    /// because its password may have been changed there for a reason.
    ///
    /// Fails with the errors of [`check_known`].
    pub fn check_rescue(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.check_has_copy()?;
            // Without a login, because a slow one would look like silence.
            let questions = self
                .source()?
                .unverified
                .iter()
                .map(|client| async move { header_of(&client.with_token(None)).await });
            let is_silent = self.member.auth.view().unlocked().is_some()
                && tasks::join_all(questions).await.iter().all(|answer| {
                    answer.as_ref().is_err_and(|error| {
                        error.is_temporary() || !matches!(error, kvd_client::Error::Etcd { .. })
                    })
                });
            if is_silent { Ok(()) } else { check_known(self) }
        })
    }
}

/// Makes the last known users of a locked copy valid again. Returns false if the cutover came first.
pub(crate) async fn unlock(migration: &Migration) -> Result<bool> {
    let users = migration.member.auth.view().unlocked();
    match users {
        Some(users) => propose_step(migration, Step::Users(users)).await,
        None => check_known(migration).map(|()| true),
    }
}

/// Copies users and roles if they have changed. Locks this cluster first if it has lost track of them,
/// because the copy may take long or fail.
pub(crate) async fn sync(migration: &Migration, source: &SourceCluster) -> Result<()> {
    let auth = &migration.member.auth;
    let mut is_current = are_current(migration, &source.client).await;
    if !is_locked(migration) && !matches!(is_current, Ok(Some(true))) {
        let must_lock = if auth.is_enabled() {
            account::is_locked_out(source).await
        } else {
            has_authentication(source).await?
        };
        if must_lock {
            tracing::warn!(
                "the source cluster's users are unknown: refusing clients until they are copied"
            );
            let locked = auth.view().locked();
            propose_step(migration, Step::Users(locked)).await?;
        } else if auth.is_enabled() && matches!(is_current, Ok(None)) {
            is_current = have_same_rights(migration, &source.client).await.map(Some);
        }
    }
    if is_locked(migration) || is_current? == Some(false) {
        let (client, _) = source.nearest_member().await.map_err(source_error)?;
        copy(migration, client).await?;
    }
    Ok(())
}

/// Compares users, roles and permissions by listing them, because etcd 3.4 has no revision of them. It cannot
/// see a changed password.
async fn have_same_rights(migration: &Migration, client: &Client) -> Result<bool> {
    let view = Arc::clone(&migration.member.auth.view());
    let users = client.user_list().await.map_err(source_error)?.users;
    let roles = client.role_list().await.map_err(source_error)?.roles;
    if users != view.user_names() || roles != view.role_names() {
        return Ok(false);
    }
    for name in &users {
        sleep(LISTING_PAUSE).await;
        let granted = client.user_get(name).await.map_err(source_error)?.roles;
        if view.user(name).is_none_or(|user| user.record().roles != granted) {
            return Ok(false);
        }
    }
    // The answer about root has permissions that are not stored.
    for name in roles.iter().filter(|name| *name != ROOT_ROLE) {
        sleep(LISTING_PAUSE).await;
        let permissions = client.role_get(name).await.map_err(source_error)?.perm;
        if view.role(name).is_none_or(|role| role.key_permission != permissions) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns true if the source cluster has authentication on. Needs no account there.
async fn has_authentication(source: &SourceCluster) -> Result<bool> {
    let anonymous = source.client.with_timeout(ANSWER_WAIT).with_token(None);
    let refusal = match anonymous.auth_status().await {
        Ok(status) => return Ok(status.enabled),
        // etcd 3.4 tells it only by the way in which a login fails.
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            match anonymous.authenticate("", "").await {
                Ok(_) => return Ok(true),
                Err(error) => error,
            }
        }
        Err(error) => error,
    };
    match refusal.wire() {
        Some(WireError::AuthenticationIsNotEnabled) => Ok(false),
        Some(WireError::AuthFailed | WireError::UserNameIsEmpty) => Ok(true),
        _ if refusal.is_permission_denied() => Ok(true),
        _ => Err(source_error(refusal)),
    }
}

/// Reads the users and roles in a snapshot.
pub(crate) fn read(file: &Reader) -> Result<FollowUsers> {
    let is_enabled = file.get(b"auth", ENABLED)?;
    let revision = file
        .get(b"auth", REVISION)?
        .and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)));
    Ok(FollowUsers {
        enabled: is_enabled.is_some_and(|value| value[..] == [1]),
        revision: revision.unwrap_or(0),
        users: all::<User>(file, "authUsers")?,
        roles: all::<Role>(file, "authRoles")?,
    })
}

fn all<T: Message + Default>(file: &Reader, bucket: &str) -> Result<Vec<T>> {
    let mut records = Vec::new();
    let Some(mut cursor) = file.bucket(bucket.as_bytes())? else {
        return Ok(records);
    };
    while let Some((name, record)) = cursor.next_pair()? {
        records.push(T::decode(record).map_err(|error| {
            failed(format!("cannot decode {name:?} in the snapshot's bucket {bucket}: {error}"))
        })?);
    }
    Ok(records)
}

/// Returns true if users and roles have not changed since they were copied. Returns `None` for etcd 3.4,
/// which cannot tell.
pub(crate) async fn are_current(migration: &Migration, client: &Client) -> Result<Option<bool>> {
    match client.auth_status().await {
        Ok(status) => {
            let view = migration.member.auth.view();
            let revision = status.auth_revision.max(1);
            Ok(Some((status.enabled, revision) == (view.is_enabled(), view.revision())))
        }
        Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
        Err(error) => Err(source_error(error)),
    }
}

/// As [`are_current`], but gives the member that copies a change some time.
pub(crate) async fn wait_until_current(
    migration: &Migration,
    client: &Client,
    patience: Duration,
) -> Result<Option<bool>> {
    let mut changes = migration.member.auth.changes();
    let deadline = Instant::now() + patience;
    loop {
        let verdict = are_current(migration, client).await?;
        if verdict != Some(false)
            || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
        {
            return Ok(verdict);
        }
    }
}

/// Copies users and roles again. Returns false if this cluster has taken over before.
pub(crate) async fn copy(migration: &Migration, client: &Client) -> Result<bool> {
    let confirmed = divergence::confirm(migration, client).await;
    if !migration.following.owner().is_source() {
        return Ok(false);
    }
    confirmed?;
    let users = download::read(migration, client, read).await?;
    tracing::info!(
        revision = users.revision,
        "copying users and roles again from the source cluster"
    );
    propose_step(migration, Step::Users(users)).await
}

/// Gives the leader a moment to copy users and roles that have just changed in the source cluster.
pub(crate) fn wait_for_users(migration: &Migration) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let Some(source) = &migration.source else { return };
        if !migration.following.owner().is_source() || divergence::known(migration).is_some() {
            return;
        }
        // Otherwise the older ones decide.
        let current = wait_until_current(migration, &source.client, ANSWER_WAIT);
        let _late = timeout(ANSWER_WAIT, current).await;
    })
}

/// Refuses a request that the caller may not make.
pub(crate) async fn check(
    migration: &Migration,
    client: &Client,
    caller: Option<&Caller>,
    request: &Request,
) -> Result<()> {
    if !migration.member.auth.is_enabled() {
        return Ok(());
    }
    let mut attached = Attached::default();
    if migration.member.auth.view().admin(caller).is_err() {
        for lease in leases(request) {
            let keys = client.lease_time_to_live(lease, true).await.map_err(refusal)?.keys;
            attached.0.insert(lease, keys);
        }
    }
    Ok(commands::permit(&migration.member.auth.view(), &attached, request, caller)?)
}

/// Refuses a renewal that the caller may not make.
pub(crate) async fn check_renewal(
    migration: &Migration,
    client: &Client,
    caller: Option<&Caller>,
    id: i64,
) -> Result<()> {
    let same_right = Request::LeaseRevoke(LeaseRevokeRequest { id });
    check(migration, client, caller, &same_right).await
}

/// The keys of the leases in a request, at the source cluster.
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
