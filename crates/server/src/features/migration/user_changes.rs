//! Changes of users and roles while this cluster follows another one.
//!
//! The old cluster makes the change, and this one copies the result. The fence does not refuse such a change,
//! so a take-over may come between the two. Then this cluster makes the change, too.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use tokio::time::timeout;

use super::old_cluster::{ANSWER_WAIT, OldCluster, refusal};
use super::{tokens, users};
use crate::error::{Error, Result};
use crate::replica::context::MemberContext;
use crate::state::auth::Caller;

/// The cluster that makes a change.
pub(crate) enum ChangedBy {
    /// This cluster must make it.
    New,
    /// The old cluster has made it, at this revision.
    Old(i64),
    /// The old cluster has made it during the take-over, so the copy may lack it.
    Both,
}

impl ChangedBy {
    /// Returns true if this cluster has refused the change because the copy has it already.
    pub(crate) fn explains(&self, error: &Error) -> bool {
        matches!(
            (self, error),
            (
                ChangedBy::Both,
                Error::Wire(
                    WireError::UserNameAlreadyExists
                        | WireError::UserNameNotFound
                        | WireError::RoleNameAlreadyExists
                        | WireError::RoleNameNotFound
                        | WireError::RoleIsNotGrantedToTheUser
                        | WireError::PermissionIsNotGrantedToTheRole
                )
            )
        )
    }
}

/// Has the old cluster change users or roles, if it takes the writes. Passwords must not be hashed yet.
///
/// Errors: those of the old cluster; [`WireError::Timeout`] if the change may get lost in a take-over.
pub(crate) fn change_users<'a>(
    member: &'a MemberContext,
    caller: Option<&'a Caller>,
    request: &'a Request,
) -> BoxFuture<'a, Result<ChangedBy>> {
    Box::pin(async move {
        if !member.following.is_involved() || !is_following(member).await? {
            return Ok(ChangedBy::New);
        }
        let old = OldCluster::of(member)?;
        if old.is_read_only {
            return Err(WireError::FollowsReadOnly.into());
        }
        let _under_way = Arc::clone(&member.passed_on.under_way);
        users::check(member, &old.client, caller, request).await?;
        let sending =
            tokens::as_caller(member, &old.client, caller, |client| send(client, request));
        let Some(header) = sending.await.map_err(refusal)? else {
            return Err(WireError::NotWhileFollowing.into());
        };
        match arrives(member, old).await {
            Ok(true) => Ok(ChangedBy::Old(header.revision)),
            Ok(false) => Ok(ChangedBy::Both),
            Err(error) => {
                tracing::warn!(%error, "a change of users or roles is not copied yet");
                Err(WireError::Timeout.into())
            }
        }
    })
}

/// Waits for the outcome of a take-over that is under way. Returns true if the old cluster takes the writes.
async fn is_following(member: &MemberContext) -> Result<bool> {
    member.read_barrier().await?;
    let mut states = member.following.subscribe();
    let decided = states.wait_for(|state| state.phase() != Phase::Fencing);
    if timeout(member.request_timeout(), decided).await.is_err() {
        return Err(WireError::Timeout.into());
    }
    member.following.check_whole()?;
    Ok(member.following.is_active())
}

/// Copies users and roles after a change. Returns false if this cluster has taken over before.
async fn arrives(member: &MemberContext, old: &OldCluster) -> Result<bool> {
    let (client, _) = old.nearest_member().await?;
    let copying = users::copy(member, client);
    if users::are_current(member, client).await?.is_none() {
        // With etcd 3.4, neither the leader nor a take-over would notice the change.
        return copying.await;
    }
    match timeout(ANSWER_WAIT, copying).await {
        Ok(Ok(true)) => Ok(true),
        // The leader copies a large snapshot later, and a take-over does not begin without it.
        _ => is_following(member).await,
    }
}

/// Sends a change. Returns `None` for one that is not passed on: enabling or disabling could lock out the
/// account of this cluster, and etcd 3.4 would take a hashed password for an empty one.
async fn send(client: Client, request: &Request) -> kvd_client::Result<Option<ResponseHeader>> {
    let header = match request {
        Request::AuthUserAdd(add) if add.options.is_some_and(|options| options.no_password) => {
            client.user_add_without_password(&add.name).await?.header
        }
        Request::AuthUserAdd(add) => client.user_add(&add.name, &add.password).await?.header,
        Request::AuthUserDelete(delete) => client.user_delete(&delete.name).await?.header,
        Request::AuthUserChangePassword(change) if !change.password.is_empty() => {
            let changing = client.user_change_password(&change.name, &change.password);
            changing.await?.header
        }
        Request::AuthUserGrantRole(grant) => {
            let granting = client.user_grant_role(&grant.user, &grant.role);
            granting.await?.header
        }
        Request::AuthUserRevokeRole(revoke) => {
            let revoking = client.user_revoke_role(&revoke.name, &revoke.role);
            revoking.await?.header
        }
        Request::AuthRoleAdd(add) => client.role_add(&add.name).await?.header,
        Request::AuthRoleDelete(delete) => client.role_delete(&delete.role).await?.header,
        Request::AuthRoleGrantPermission(grant) => {
            let permission = grant.perm.clone().unwrap_or_default();
            let Ok(kind) = Type::try_from(permission.perm_type) else {
                return Ok(None);
            };
            let (key, end) = (permission.key, permission.range_end);
            let granting = client.role_grant_permission(&grant.name, kind, key, end);
            granting.await?.header
        }
        Request::AuthRoleRevokePermission(revoke) => {
            let (key, end) = (revoke.key.clone(), revoke.range_end.clone());
            let revoking = client.role_revoke_permission(&revoke.role, key, end);
            revoking.await?.header
        }
        _ => return Ok(None),
    };
    Ok(Some(header.unwrap_or_default()))
}
