//! Forwards user and role changes to the source cluster during a migration.
//!
//! The source cluster applies the change, and this cluster copies the result. The fence does not block user
//! changes, so a cutover can happen before the result is copied. In that case, this cluster applies the
//! change itself as well.

use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use kvd_member::replica::upstream::ChangedBy;
use kvd_state::auth::Caller;
use kvd_state::error::Result;
use tokio::time::timeout;

use super::tokens;
use crate::Migration;
use crate::copy::users;
use crate::source::{RESPONSE_TIMEOUT, SourceCluster, to_client_error};
use crate::steps::source_error;
use crate::{account, divergence};

/// Forwards a user or role change to the source cluster, if the source owns the data. Passwords must be in
/// plain text.
///
/// Fails with the errors of the source cluster, and with [`WireError::Timeout`] if the change may get lost in
/// a cutover.
pub(crate) fn change_users<'a>(
    migration: &'a Migration,
    caller: Option<&'a Caller>,
    request: &'a Request,
) -> BoxFuture<'a, Result<ChangedBy>> {
    Box::pin(async move {
        if !is_following(migration).await? {
            return Ok(ChangedBy::Here);
        }
        let source = migration.source()?;
        if source.is_read_only {
            return Err(WireError::FollowsReadOnly.into());
        }
        divergence::check(migration)?;
        let _in_flight = migration.local_state.begin_write();
        users::check(migration, &source.client, caller, request).await?;
        account::check_no_lockout(source, request)?;
        let Some(header) =
            tokens::as_caller(migration, &source.client, caller, |client| send(client, request))
                .await
                .map_err(to_client_error)?
        else {
            return Err(WireError::NotWhileFollowing.into());
        };
        account::reload_password(source, &source.client).await;
        match copy_change(migration, source).await {
            Ok(true) => Ok(ChangedBy::Upstream(header.revision)),
            Ok(false) => Ok(ChangedBy::Both),
            Err(error) => {
                tracing::warn!(%error, "a user or role change has not been copied from the source \
                    cluster yet; the client gets a timeout");
                Err(WireError::Timeout.into())
            }
        }
    })
}

/// Waits for any cutover in progress to succeed or be aborted. Returns true if the source cluster then owns
/// the data.
async fn is_following(migration: &Migration) -> Result<bool> {
    migration.member.read_barrier().await?;
    let mut state_updates = migration.following.subscribe();
    let cutover_ends = state_updates.wait_for(|state| state.phase() != Phase::Fencing);
    if timeout(migration.member.config.request_timeout(), cutover_ends).await.is_err() {
        return Err(WireError::Timeout.into());
    }
    migration.check_has_copy()?;
    Ok(migration.following.owner().is_source())
}

/// Copies users and roles after a change. Returns false if a cutover happened before they were copied.
async fn copy_change(migration: &Migration, source: &SourceCluster) -> Result<bool> {
    let (client, _) = source.first_responding_member().await.map_err(source_error)?;
    let user_copy = users::copy(migration, client);
    if users::are_current(migration, client).await?.is_none() {
        // etcd 3.4 reports no auth revision, so the leader's periodic check could miss this change. Wait for
        // the copy without a timeout.
        return user_copy.await;
    }
    match timeout(RESPONSE_TIMEOUT, user_copy).await {
        Ok(Ok(true)) => Ok(true),
        // Do not wait for a large snapshot. The leader will copy the change, and no cutover starts before the
        // change is copied.
        _ => is_following(migration).await,
    }
}

/// Sends a user or role change to the source. Returns `None` if the change cannot be forwarded: turning
/// authentication on or off could lock this cluster out, and etcd 3.4 would treat a hashed password as empty.
async fn send(client: Client, request: &Request) -> kvd_client::Result<Option<ResponseHeader>> {
    let header = match request {
        Request::AuthUserAdd(add) if add.options.is_some_and(|options| options.no_password) => {
            client.user_add_without_password(&add.name).await?.header
        }
        Request::AuthUserAdd(add) => client.user_add(&add.name, &add.password).await?.header,
        Request::AuthUserDelete(delete) => client.user_delete(&delete.name).await?.header,
        Request::AuthUserChangePassword(change) if !change.password.is_empty() => {
            client.user_change_password(&change.name, &change.password).await?.header
        }
        Request::AuthUserGrantRole(grant) => {
            client.user_grant_role(&grant.user, &grant.role).await?.header
        }
        Request::AuthUserRevokeRole(revoke) => {
            client.user_revoke_role(&revoke.name, &revoke.role).await?.header
        }
        Request::AuthRoleAdd(add) => client.role_add(&add.name).await?.header,
        Request::AuthRoleDelete(delete) => client.role_delete(&delete.role).await?.header,
        Request::AuthRoleGrantPermission(grant) => {
            let permission = grant.perm.clone().unwrap_or_default();
            let Ok(kind) = Type::try_from(permission.perm_type) else {
                return Ok(None);
            };
            client
                .role_grant_permission(&grant.name, kind, permission.key, permission.range_end)
                .await?
                .header
        }
        Request::AuthRoleRevokePermission(revoke) => {
            client
                .role_revoke_permission(&revoke.role, revoke.key.clone(), revoke.range_end.clone())
                .await?
                .header
        }
        _ => return Ok(None),
    };
    Ok(Some(header.unwrap_or_default()))
}
