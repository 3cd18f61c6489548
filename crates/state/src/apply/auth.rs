//! Applies changes to users and roles, and checks the caller's permission for every command.
//!
//! A command carries its caller, so the permission is checked again at the command's position in the log.
//!
//! Source: etcd `server/auth/store.go`, `server/etcdserver/apply/auth.go`.

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::authpb;
use kvd_api::pb::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::{Caller as CommandCaller, FollowUsers};
use kvd_mvcc::{Store, Table, Writer};
use prost::Message;

use super::commands;
use super::outcome::{Applied, Failure, Outcome};
use super::tokens::delete_rows;
use crate::auth::{
    Auth, Caller, ENABLED, REVISION, ROOT_ROLE, ROOT_USER, View, is_valid_range, password,
};
use crate::error::Error;
use crate::leases::Leases;

/// etcd's error text for a password hash that cannot be decoded.
const BAD_HASH: &str = kvd_api::error::NO_PASSWORD_MESSAGE;

/// Checks the caller's permission while a request is applied, using the users and roles of that moment.
///
/// Commands that a member proposes on its own behalf have no caller and pass. Requests that touch keys or
/// users require a caller. Fails with the errors of [`View`].
pub(super) fn admit(
    auth: &Auth,
    leases: &Leases,
    request: &Request,
    caller: Option<CommandCaller>,
) -> Result<(), WireError> {
    if !auth.is_enabled() {
        return Ok(());
    }
    let caller = caller.map(|caller| Caller::new(caller.user.into(), caller.auth_revision));
    commands::permit(&auth.view(), leases, request, caller.as_ref())
}

/// Replaces all users and roles with those copied from the source cluster of a migration.
pub(super) fn replace(
    writer: &mut Writer,
    store: &Store,
    auth: &Auth,
    users: FollowUsers,
) -> Outcome<()> {
    for table in [Table::AuthUsers, Table::AuthRoles] {
        for (name, _) in store.table_scan(table) {
            writer.table_delete(table, &name);
        }
    }
    for user in users.users {
        let record = user.encode_to_vec().into();
        writer.table_put(Table::AuthUsers, user.name, record);
    }
    for role in users.roles {
        let record = role.encode_to_vec().into();
        writer.table_put(Table::AuthRoles, role.name, record);
    }
    let is_enabled = Bytes::copy_from_slice(&[u8::from(users.enabled)]);
    writer.table_put(Table::Auth, Bytes::from_static(ENABLED), is_enabled);
    let revision = Bytes::copy_from_slice(&users.revision.to_be_bytes());
    writer.table_put(Table::Auth, Bytes::from_static(REVISION), revision);
    delete_rows(writer, auth.reload_users(store).map_err(Failure::fault)?);
    Ok(())
}

/// A change to users or roles in progress. It edits the stored records and a private copy of the in-memory
/// users and roles. Requests see that copy only once the change is complete.
struct Change<'a> {
    writer: &'a mut Writer,
    auth: &'a Auth,
    next: View,
}

impl<'a> Change<'a> {
    fn new(writer: &'a mut Writer, auth: &'a Auth) -> Change<'a> {
        let next = View::clone(&auth.view());
        Change { writer, auth, next }
    }

    fn user(&self, name: &str) -> Result<authpb::User, WireError> {
        let user = self.next.user(name).ok_or(WireError::UserNameNotFound)?;
        Ok(user.record().clone())
    }

    fn role(&self, name: &str) -> Result<authpb::Role, WireError> {
        self.next.role(name).cloned().ok_or(WireError::RoleNameNotFound)
    }

    fn set_user(&mut self, user: authpb::User) {
        let value = user.encode_to_vec().into();
        self.writer.table_put(Table::AuthUsers, user.name.clone(), value);
        self.next.set_user(user);
    }

    fn set_role(&mut self, role: authpb::Role) {
        let value = role.encode_to_vec().into();
        self.writer.table_put(Table::AuthRoles, role.name.clone(), value);
        self.next.set_role(role);
    }

    fn set_enabled(&mut self, enabled: bool) {
        let value = Bytes::copy_from_slice(&[u8::from(enabled)]);
        self.writer.table_put(Table::Auth, Bytes::from_static(b"authEnabled"), value);
        self.next.set_enabled(enabled);
    }

    /// Increments the auth revision, and makes the changed users and roles visible to requests.
    fn publish_next(mut self) -> Outcome<Applied> {
        let revision = self.next.revision() + 1;
        let value = Bytes::copy_from_slice(&revision.to_be_bytes());
        self.writer.table_put(Table::Auth, Bytes::from_static(b"authRevision"), value);
        self.next.set_revision(revision);
        self.publish()
    }

    fn publish(self) -> Outcome<Applied> {
        self.auth.publish(self.next);
        Ok(Applied::AuthChanged)
    }
}

/// Enables authentication, unless it is already on. Requires a user `root` that has the role `root`.
pub(super) fn enable(writer: &mut Writer, auth: &Auth) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    if change.next.is_enabled() {
        return Ok(Applied::AuthChanged);
    }
    let root = change.next.user(ROOT_USER).ok_or(WireError::RootUserDoesNotExist)?;
    if !root.record().roles.iter().any(|role| role == ROOT_ROLE) {
        return Err(WireError::RootUserDoesNotHaveRootRole.into());
    }
    change.set_enabled(true);
    change.publish()
}

/// Disables authentication and invalidates all tokens. Does nothing if it is already off.
pub(super) fn disable(writer: &mut Writer, auth: &Auth) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    if !change.next.is_enabled() {
        return Ok(Applied::AuthChanged);
    }
    change.set_enabled(false);
    delete_rows(change.writer, auth.tokens.end_all());
    change.publish_next()
}

/// Adds a user without roles. Fails if the name is empty or already taken.
pub(super) fn user_add(
    writer: &mut Writer,
    auth: &Auth,
    request: AuthUserAddRequest,
) -> Outcome<Applied> {
    if request.name.is_empty() {
        return Err(WireError::UserNameIsEmpty.into());
    }
    let mut change = Change::new(writer, auth);
    if change.next.user(&request.name).is_some() {
        return Err(WireError::UserNameAlreadyExists.into());
    }
    let options = request.options.unwrap_or_default();
    let password =
        if options.no_password { Bytes::new() } else { hashed(&request.hashed_password)? };
    change.set_user(authpb::User {
        name: request.name.into(),
        password,
        roles: Vec::new(),
        options: Some(options),
    });
    change.publish_next()
}

/// Deletes a user and invalidates their tokens. `root` cannot be deleted while authentication is on.
pub(super) fn user_delete(writer: &mut Writer, auth: &Auth, name: &str) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    if change.next.is_enabled() && name == ROOT_USER {
        return Err(WireError::InvalidAuthManagement.into());
    }
    change.user(name)?;
    change.writer.table_delete(Table::AuthUsers, name.as_bytes());
    change.next.remove_user(name);
    delete_rows(change.writer, auth.tokens.end_users(|user| user == name));
    change.publish_next()
}

/// Changes a user's password and invalidates their tokens. Fails if the user does not exist.
pub(super) fn change_password(
    writer: &mut Writer,
    auth: &Auth,
    request: &AuthUserChangePasswordRequest,
) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    let mut user = change.user(&request.name)?;
    user.password = if user.options.is_some_and(|options| options.no_password) {
        Bytes::new()
    } else {
        hashed(&request.hashed_password)?
    };
    change.set_user(user);
    delete_rows(change.writer, auth.tokens.end_users(|user| user == request.name));
    change.publish_next()
}

fn hashed(text: &str) -> Result<Bytes, Failure> {
    let hash = password::decode(text)
        .ok_or_else(|| Failure::Rejected(Error::Unknown(BAD_HASH.to_owned())))?;
    Ok(hash.into())
}

/// Grants a role to a user, unless the user already has it. The user and the role must exist, except that the
/// role `root` can be granted without being created.
pub(super) fn user_grant_role(
    writer: &mut Writer,
    auth: &Auth,
    request: AuthUserGrantRoleRequest,
) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    let mut user = change.user(&request.user)?;
    if request.role != ROOT_ROLE {
        change.role(&request.role)?;
    }
    match user.roles.binary_search(&request.role) {
        Ok(_) => Ok(Applied::AuthChanged),
        Err(at) => {
            user.roles.insert(at, request.role);
            change.set_user(user);
            change.publish_next()
        }
    }
}

/// Revokes a role from a user. Fails if the user does not have the role. While authentication is on, the user
/// `root` cannot lose the role `root`.
pub(super) fn user_revoke_role(
    writer: &mut Writer,
    auth: &Auth,
    request: &AuthUserRevokeRoleRequest,
) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    if change.next.is_enabled() && request.name == ROOT_USER && request.role == ROOT_ROLE {
        return Err(WireError::InvalidAuthManagement.into());
    }
    let mut user = change.user(&request.name)?;
    if !without_role(&mut user, &request.role) {
        return Err(WireError::RoleIsNotGrantedToTheUser.into());
    }
    change.set_user(user);
    change.publish_next()
}

/// Removes a role from a user's record. Returns true if the user had it.
fn without_role(user: &mut authpb::User, role: &str) -> bool {
    let before = user.roles.len();
    user.roles.retain(|have| have != role);
    user.roles.len() != before
}

/// Adds a role without permissions. Fails if the name is empty or already taken.
pub(super) fn role_add(writer: &mut Writer, auth: &Auth, name: String) -> Outcome<Applied> {
    if name.is_empty() {
        return Err(WireError::RoleNameIsEmpty.into());
    }
    let mut change = Change::new(writer, auth);
    if change.next.role(&name).is_some() {
        return Err(WireError::RoleNameAlreadyExists.into());
    }
    change.set_role(authpb::Role { name: name.into(), key_permission: Vec::new() });
    change.publish_next()
}

/// Deletes a role and revokes it from all users. `root` cannot be deleted while authentication is on.
pub(super) fn role_delete(writer: &mut Writer, auth: &Auth, name: &str) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    if change.next.is_enabled() && name == ROOT_ROLE {
        return Err(WireError::InvalidAuthManagement.into());
    }
    change.role(name)?;
    change.writer.table_delete(Table::AuthRoles, name.as_bytes());
    change.next.remove_role(name);
    let users: Vec<_> = change.next.users().map(|user| user.record().clone()).collect();
    for mut user in users {
        if without_role(&mut user, name) {
            change.set_user(user);
        }
    }
    change.publish_next()
}

/// Grants a permission to a role. If the role already has a permission for the same range, only its type
/// (read or write) changes. Fails if the range is empty or the role does not exist.
pub(super) fn role_grant_permission(
    writer: &mut Writer,
    auth: &Auth,
    request: AuthRoleGrantPermissionRequest,
) -> Outcome<Applied> {
    let granted = request.perm.ok_or(WireError::PermissionNotGiven)?;
    if !is_valid_range(&granted.key, &granted.range_end) {
        return Err(WireError::InvalidAuthManagement.into());
    }
    let mut change = Change::new(writer, auth);
    let mut role = change.role(&request.name)?;
    let same_range = role
        .key_permission
        .iter_mut()
        .find(|have| have.key == granted.key && have.range_end == granted.range_end);
    match same_range {
        Some(permission) => permission.perm_type = granted.perm_type,
        None => {
            role.key_permission.push(granted);
            role.key_permission.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
    change.set_role(role);
    change.publish_next()
}

/// Revokes a permission from a role. The range must match the granted one exactly.
pub(super) fn role_revoke_permission(
    writer: &mut Writer,
    auth: &Auth,
    request: &AuthRoleRevokePermissionRequest,
) -> Outcome<Applied> {
    let mut change = Change::new(writer, auth);
    let mut role = change.role(&request.role)?;
    let before = role.key_permission.len();
    role.key_permission
        .retain(|have| have.key != request.key || have.range_end != request.range_end);
    if role.key_permission.len() == before {
        return Err(WireError::PermissionIsNotGrantedToTheRole.into());
    }
    change.set_role(role);
    change.publish_next()
}
