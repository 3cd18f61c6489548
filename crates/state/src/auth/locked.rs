//! The users of a *locked* standby: one that cannot learn the current users of its source cluster.
//!
//! Authentication is on and the user table is empty, so members of every release reject all clients. The last
//! known users are kept in the record of a special role that nobody has. A cutover, a snapshot or a restore
//! puts them back.

use bytes::Bytes;
use kvd_api::pb::authpb::{Permission, Role, User};
use kvd_api::pb::kvdcommandpb::FollowUsers;
use kvd_mvcc::Table;
use prost::Message;

use super::store::ENABLED;
use super::view::{ROOT_ROLE, View};

/// A standby cluster that cannot fetch its source cluster's users locks all clients out by emptying its user
/// table. It saves the users in a role with this name, each encoded as the key of one permission.
const HOLDER: &str = "\0locked users";

/// Decodes the users that a standby saved in the role `holder` when it locked its clients out. Returns `None`
/// if one cannot be decoded, or if none has the role `root`.
fn held_users(holder: &Role) -> Option<Vec<User>> {
    let users: Vec<User> = holder
        .key_permission
        .iter()
        .map(|it| User::decode(it.key.clone()).ok())
        .collect::<Option<_>>()?;
    let has_root = users.iter().flat_map(|user| &user.roles).any(|role| role == ROOT_ROLE);
    has_root.then_some(users)
}

impl View {
    /// Returns true if this is a standby that rejects all clients because it cannot learn its source
    /// cluster's current users. Only such a cluster has authentication on and no users.
    pub fn is_locked(&self) -> bool {
        self.is_enabled() && self.users().next().is_none()
    }

    /// Returns users and roles that make a standby reject all clients: the user list is empty, and the
    /// current users are saved inside an extra role so that they can be restored.
    pub fn locked(&self) -> FollowUsers {
        let users = self.users().map(|user| Permission {
            key: user.record().encode_to_vec().into(),
            ..Permission::default()
        });
        let mut records = self.records_with(Vec::new());
        records.roles.push(Role { name: HOLDER.into(), key_permission: users.collect() });
        records
    }

    /// Reverses `locked`: returns the users and roles that a standby had before it locked its clients out.
    /// Returns `None` if it is not locked, or if none of those users has the role `root`.
    pub fn unlocked(&self) -> Option<FollowUsers> {
        let holder = self.role(HOLDER)?;
        if !self.is_locked() {
            return None;
        }
        Some(self.records_with(held_users(holder)?))
    }

    /// Returns only the administrators that a standby had before it locked its clients out. They may still
    /// log in. Returns `None` in the same cases as [`View::unlocked`].
    pub(super) fn last_admins(&self) -> Option<View> {
        let mut users = self.unlocked()?.users;
        users.retain(|user| user.roles.iter().any(|role| role == ROOT_ROLE));
        Some(View::new(true, self.revision(), users, Vec::new()))
    }

    fn records_with(&self, users: Vec<User>) -> FollowUsers {
        let names = self.role_names().into_iter().filter(|name| name != HOLDER);
        FollowUsers {
            enabled: true,
            revision: self.revision(),
            users,
            roles: names.filter_map(|name| self.role(&name).cloned()).collect(),
        }
    }
}

/// If `entries` come from a standby that had locked its clients out by emptying its user table, puts the
/// saved users back. Returns false if that is impossible, because none of them has the role `root`.
pub fn unlock_tables(entries: &mut Vec<(Table, Bytes, Bytes)>) -> bool {
    let is_enabled = entries.contains(&(Table::Auth, ENABLED.into(), Bytes::from_static(&[1])));
    if !is_enabled || entries.iter().any(|(table, ..)| *table == Table::AuthUsers) {
        return true;
    }
    let position =
        entries.iter().position(|(table, name, _)| *table == Table::AuthRoles && name == HOLDER);
    let holder = position.and_then(|position| Role::decode(entries.remove(position).2).ok());
    let Some(users) = holder.as_ref().and_then(held_users) else {
        return false;
    };
    for user in users {
        let record = user.encode_to_vec().into();
        entries.push((Table::AuthUsers, user.name, record));
    }
    true
}
