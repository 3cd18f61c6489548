//! Copies the source cluster's users and roles.
//!
//! They are read from a snapshot, because no RPC returns password hashes. This cluster authorizes every
//! request against them before forwarding it. Until the first copy is complete, it refuses all calls except
//! health checks and `follow status`.
//!
//! This cluster also refuses calls if the source turns authentication on or rejects this cluster's account.
//! The leader then *locks* the copy until it has copied the users again. The lock goes through the log
//! (`state/auth/locked.rs`), so it applies to all members, survives a restart, and closes open watches.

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
use crate::source::{RESPONSE_TIMEOUT, SourceCluster, fetch_header, to_client_error};
use crate::steps::{failed, propose_step, source_error};
use crate::{account, divergence};

/// The `FollowState::number` during a new cluster's initial copy.
const INITIAL_COPY_STATE_NUMBER: u64 = 1;
/// The pause between requests for users and roles, because each request adds an entry to etcd's log.
const LISTING_PAUSE: Duration = Duration::from_millis(100);

/// Fails if this cluster cannot authorize calls, because the source's users have not been copied or may be
/// outdated.
///
/// The error is [`WireError::StillCopying`] or [`Error::Unavailable`].
pub(crate) fn check_known(migration: &Migration) -> Result<()> {
    if !migration.following.owner().is_source() {
        return Ok(());
    }
    let state = migration.following.state();
    if state.phase() == Phase::None || state.number == INITIAL_COPY_STATE_NUMBER {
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

/// Returns true while clients are refused because the copied users may be outdated.
pub(crate) fn is_locked(migration: &Migration) -> bool {
    migration.member.auth.view().is_locked()
}

/// Explains to the operator how to regain access if the source cluster is lost while this cluster is refusing
/// clients.
pub(crate) fn recovery_advice(migration: &Migration) -> &'static str {
    if migration.member.auth.view().unlocked().is_some() {
        "stop its members, and run `kvctl follow take-over --old-cluster-lost --force` as root, with the \
         last password that was copied from the source cluster"
    } else {
        "this copy has no root user: stop a member, and open its data with `kvutl snapshot save` and `kvutl \
         snapshot restore`"
    }
}

impl Migration {
    /// Checks whether root may log in with the last copied password while this cluster refuses clients
    /// because its users may be outdated. That is allowed only if the source cluster is unreachable, because
    /// the password may have been changed at the source deliberately.
    ///
    /// Fails with the errors of [`check_known`].
    pub fn check_emergency_login(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.check_has_copy()?;
            // Probe anonymously, because a slow login would make the source look unreachable.
            let requests = self
                .source()?
                .unverified_clients
                .iter()
                .map(|client| async move { fetch_header(&client.with_token(None)).await });
            let is_source_lost = self.member.auth.view().unlocked().is_some()
                && tasks::join_all(requests).await.iter().all(|answer| {
                    answer.as_ref().is_err_and(|error| {
                        error.is_temporary() || !matches!(error, kvd_client::Error::Etcd { .. })
                    })
                });
            if is_source_lost { Ok(()) } else { check_known(self) }
        })
    }
}

/// Makes this cluster accept clients again, with the users that it last copied. Returns false if a cutover
/// has already happened.
pub(crate) async fn unlock(migration: &Migration) -> Result<bool> {
    let users = migration.member.auth.view().unlocked();
    match users {
        Some(users) => propose_step(migration, Step::Users(users)).await,
        None => check_known(migration).map(|()| true),
    }
}

/// Copies users and roles if they have changed. If the source has turned authentication on or rejects this
/// cluster's account, this first makes the cluster refuse clients, because copying may be slow or fail.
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
            let locked_users = auth.view().locked();
            propose_step(migration, Step::Users(locked_users)).await?;
        } else if auth.is_enabled() && matches!(is_current, Ok(None)) {
            is_current = have_same_permissions(migration, &source.client).await.map(Some);
        }
    }
    if is_locked(migration) || is_current? == Some(false) {
        let (client, _) = source.first_responding_member().await.map_err(source_error)?;
        copy(migration, client).await?;
    }
    Ok(())
}

/// Compares users, roles and permissions by listing them, because etcd 3.4 does not report an auth revision.
/// Password changes go unnoticed until the next [comparison](crate::compare).
async fn have_same_permissions(migration: &Migration, client: &Client) -> Result<bool> {
    let auth_view = Arc::clone(&migration.member.auth.view());
    let users = client.user_list().await.map_err(source_error)?.users;
    let roles = client.role_list().await.map_err(source_error)?.roles;
    if users != auth_view.user_names() || roles != auth_view.role_names() {
        return Ok(false);
    }
    for name in &users {
        sleep(LISTING_PAUSE).await;
        let granted_roles = client.user_get(name).await.map_err(source_error)?.roles;
        if auth_view.user(name).is_none_or(|user| user.record().roles != granted_roles) {
            return Ok(false);
        }
    }
    // Skip the root role, for which the response includes implicit permissions that are not stored.
    for name in roles.iter().filter(|name| *name != ROOT_ROLE) {
        sleep(LISTING_PAUSE).await;
        let permissions = client.role_get(name).await.map_err(source_error)?.perm;
        if auth_view.role(name).is_none_or(|role| role.key_permission != permissions) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns true if the source cluster has authentication on. Works without an account on the source.
async fn has_authentication(source: &SourceCluster) -> Result<bool> {
    let anonymous_client = source.client.with_timeout(RESPONSE_TIMEOUT).with_token(None);
    let refusal = match anonymous_client.auth_status().await {
        Ok(status) => return Ok(status.enabled),
        // etcd 3.4 lacks `AuthStatus`, so infer the answer from the error of an empty login.
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            match anonymous_client.authenticate("", "").await {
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
        users: read_bucket::<User>(file, "authUsers")?,
        roles: read_bucket::<Role>(file, "authRoles")?,
    })
}

fn read_bucket<T: Message + Default>(file: &Reader, bucket: &str) -> Result<Vec<T>> {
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
/// which does not report an auth revision.
pub(crate) async fn are_current(migration: &Migration, client: &Client) -> Result<Option<bool>> {
    match client.auth_status().await {
        Ok(status) => {
            let auth_view = migration.member.auth.view();
            let revision = status.auth_revision.max(1);
            Ok(Some((status.enabled, revision) == (auth_view.is_enabled(), auth_view.revision())))
        }
        Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
        Err(error) => Err(source_error(error)),
    }
}

/// Like [`are_current`], but waits up to `wait_limit` for the leader to copy a change.
pub(crate) async fn wait_until_current(
    migration: &Migration,
    client: &Client,
    wait_limit: Duration,
) -> Result<Option<bool>> {
    let mut auth_changes = migration.member.auth.changes();
    let deadline = Instant::now() + wait_limit;
    loop {
        let verdict = are_current(migration, client).await?;
        if verdict != Some(false)
            || !matches!(timeout_at(deadline, auth_changes.changed()).await, Ok(Ok(())))
        {
            return Ok(verdict);
        }
    }
}

/// Copies users and roles from a new snapshot of the source. Returns false if the cutover has already
/// happened.
pub(crate) async fn copy(migration: &Migration, client: &Client) -> Result<bool> {
    let source_check = divergence::check_source_member(migration, client).await;
    if !migration.following.owner().is_source() {
        return Ok(false);
    }
    source_check?;
    let users = download::read(migration, client, read).await?;
    tracing::info!(
        revision = users.revision,
        "copying users and roles again from the source cluster"
    );
    propose_step(migration, Step::Users(users)).await
}

/// Copies the `users` of a snapshot that was downloaded for another purpose, if they have changed. A locked
/// copy is left to [`sync`], because the snapshot may be older than the cause of the lock.
pub(crate) async fn adopt_if_newer(migration: &Migration, users: FollowUsers) -> Result<()> {
    if !is_locked(migration) && users.revision > migration.member.auth.view().revision() {
        tracing::info!(
            revision = users.revision,
            "copying changed users from the source's snapshot"
        );
        propose_step(migration, Step::Users(users)).await?;
    }
    Ok(())
}

/// Gives the leader a moment to copy users and roles that have just changed in the source cluster.
pub(crate) fn wait_for_users(migration: &Migration) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let Some(source) = &migration.source else { return };
        if !migration.following.owner().is_source() || divergence::detected(migration).is_some() {
            return;
        }
        // After a timeout or an error, the previously copied users remain in effect.
        let users_catch_up = wait_until_current(migration, &source.client, RESPONSE_TIMEOUT);
        let _timed_out = timeout(RESPONSE_TIMEOUT, users_catch_up).await;
    })
}

/// Checks that the copied users and roles permit `caller` to make `request`.
pub(crate) async fn check(
    migration: &Migration,
    client: &Client,
    caller: Option<&Caller>,
    request: &Request,
) -> Result<()> {
    if !migration.member.auth.is_enabled() {
        return Ok(());
    }
    let mut attached_keys = AttachedKeys::default();
    if migration.member.auth.view().admin(caller).is_err() {
        for lease in referenced_leases(request) {
            let keys = client.lease_time_to_live(lease, true).await.map_err(to_client_error)?.keys;
            attached_keys.0.insert(lease, keys);
        }
    }
    Ok(commands::permit(&migration.member.auth.view(), &attached_keys, request, caller)?)
}

/// Checks that `caller` has permission to renew the lease `id`.
pub(crate) async fn check_renewal(
    migration: &Migration,
    client: &Client,
    caller: Option<&Caller>,
    id: i64,
) -> Result<()> {
    let equivalent_request = Request::LeaseRevoke(LeaseRevokeRequest { id });
    check(migration, client, caller, &equivalent_request).await
}

/// The keys that are attached, at the source cluster, to each lease in a request.
#[derive(Default)]
struct AttachedKeys(HashMap<i64, Vec<Bytes>>);

impl LeaseKeys for AttachedKeys {
    fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.0.get(&id).cloned().unwrap_or_default()
    }
}

/// Returns the leases that a request refers to. The caller needs permission for their attached keys.
fn referenced_leases(request: &Request) -> Vec<i64> {
    fn collect_txn_leases(txn: &TxnRequest, ids: &mut Vec<i64>) {
        let ops = txn.success.iter().chain(&txn.failure);
        for RequestOp { request } in ops {
            match request {
                Some(Op::RequestPut(put)) => ids.push(put.lease),
                Some(Op::RequestTxn(txn)) => collect_txn_leases(txn, ids),
                _ => {}
            }
        }
    }
    let mut ids = Vec::new();
    match request {
        Request::Put(put) => ids.push(put.lease),
        Request::LeaseRevoke(revoke) => ids.push(revoke.id),
        Request::Txn(txn) => collect_txn_leases(txn, &mut ids),
        _ => {}
    }
    ids.retain(|id| *id != 0);
    ids
}
