//! Users and roles.
//!
//! Source: etcd `Auth` service; `client/v3/auth.go`.

use bytes::Bytes;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::authpb::{Permission, UserAddOptions};
use kvd_api::pb::etcdserverpb::*;

use crate::client::Client;
use crate::error::Result;
use crate::retry::Rule;

/// Writes a method of [`Client`] for each RPC: its document, name, rule, request and answer.
macro_rules! rpcs {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $kind:ty),*) -> $answer:ty
        = $rpc:literal, $rule:ident, $request:expr;)*) => {
        impl Client {
            $($(#[$doc])*
            pub async fn $name(&self, $($arg: $kind),*) -> Result<$answer> {
                self.call(Rule::$rule, concat!("/etcdserverpb.Auth/", $rpc), $request).await
            })*
        }
    };
}

rpcs! {
    /// Enables authentication. Needs a user `root` with the role `root`.
    auth_enable() -> AuthEnableResponse
        = "AuthEnable", AtMostOnce, AuthEnableRequest {};
    /// Disables authentication.
    auth_disable() -> AuthDisableResponse
        = "AuthDisable", AtMostOnce, AuthDisableRequest {};
    /// Reports if authentication is enabled, and the revision of users and roles.
    auth_status() -> AuthStatusResponse
        = "AuthStatus", Repeatable, AuthStatusRequest {};
    /// Returns a token of a user, for [`Client::with_token`]. A client gets that of its own user by itself.
    authenticate(name: &str, password: &str) -> AuthenticateResponse
        = "Authenticate", Repeatable, AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
    /// Adds a user with a password.
    user_add(name: &str, password: &str) -> AuthUserAddResponse
        = "UserAdd", AtMostOnce, AuthUserAddRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            options: Some(UserAddOptions { no_password: false }),
            ..Default::default()
        };
    /// Adds a user who can only authenticate by a certificate.
    user_add_without_password(name: &str) -> AuthUserAddResponse
        = "UserAdd", AtMostOnce, AuthUserAddRequest {
            name: name.to_owned(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
    /// Deletes a user.
    user_delete(name: &str) -> AuthUserDeleteResponse
        = "UserDelete", AtMostOnce, AuthUserDeleteRequest { name: name.to_owned() };
    /// Returns the roles of a user.
    user_get(name: &str) -> AuthUserGetResponse
        = "UserGet", Repeatable, AuthUserGetRequest { name: name.to_owned() };
    /// Returns the names of all users.
    user_list() -> AuthUserListResponse
        = "UserList", Repeatable, AuthUserListRequest {};
    /// Changes the password of a user.
    user_change_password(name: &str, password: &str) -> AuthUserChangePasswordResponse
        = "UserChangePassword", AtMostOnce, AuthUserChangePasswordRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            ..Default::default()
        };
    /// Grants a role to a user.
    user_grant_role(user: &str, role: &str) -> AuthUserGrantRoleResponse
        = "UserGrantRole", AtMostOnce, AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
    /// Revokes a role from a user.
    user_revoke_role(user: &str, role: &str) -> AuthUserRevokeRoleResponse
        = "UserRevokeRole", AtMostOnce, AuthUserRevokeRoleRequest {
            name: user.to_owned(),
            role: role.to_owned(),
        };
    /// Adds a role.
    role_add(name: &str) -> AuthRoleAddResponse
        = "RoleAdd", AtMostOnce, AuthRoleAddRequest { name: name.to_owned() };
    /// Deletes a role and revokes it from every user.
    role_delete(name: &str) -> AuthRoleDeleteResponse
        = "RoleDelete", AtMostOnce, AuthRoleDeleteRequest { role: name.to_owned() };
    /// Returns the permissions of a role.
    role_get(name: &str) -> AuthRoleGetResponse
        = "RoleGet", Repeatable, AuthRoleGetRequest { role: name.to_owned() };
    /// Returns the names of all roles.
    role_list() -> AuthRoleListResponse
        = "RoleList", Repeatable, AuthRoleListRequest {};
    /// Grants a role a permission on `key`, or on the range up to `range_end` if that is not empty.
    role_grant_permission(name: &str, kind: Type, key: Bytes, range_end: Bytes)
        -> AuthRoleGrantPermissionResponse
        = "RoleGrantPermission", AtMostOnce, AuthRoleGrantPermissionRequest {
            name: name.to_owned(),
            perm: Some(Permission { perm_type: kind.into(), key: key.clone(), range_end: range_end.clone() }),
        };
    /// Revokes the permission of a role on exactly this key or range.
    role_revoke_permission(name: &str, key: Bytes, range_end: Bytes)
        -> AuthRoleRevokePermissionResponse
        = "RoleRevokePermission", AtMostOnce, AuthRoleRevokePermissionRequest {
            role: name.to_owned(),
            key: key.clone(),
            range_end: range_end.clone(),
        };
}
