//! The users of a *locked* copy: one that cannot learn the current users of its source cluster.
//!
//! Authentication is on and the table of users is empty, so members of every release refuse all clients. The
//! last known users wait in the record of a role that no user has. A cutover, a snapshot and a restore put
//! them back.

use bytes::Bytes;
use kvd_api::pb::authpb::{Permission, Role, User};
use kvd_api::pb::kvdcommandpb::FollowUsers;
use kvd_mvcc::Table;
use prost::Message;

use super::store::ENABLED;
use super::view::{ROOT_ROLE, View};

/// The name of that role. The key of each permission is an encoded user.
const HOLDER: &str = "\0locked users";

/// Returns the users in the holder's record, or `None` if none of them has the role root.
fn held_users(holder: &Role) -> Option<Vec<User>> {
    let records = holder.key_permission.iter();
    let users: Vec<User> =
        records.map(|it| User::decode(it.key.clone()).ok()).collect::<Option<_>>()?;
    let has_root = users.iter().flat_map(|user| &user.roles).any(|role| role == ROOT_ROLE);
    has_root.then_some(users)
}

impl View {
    /// Returns true for a locked copy. No other cluster has authentication on without root.
    pub fn is_locked(&self) -> bool {
        self.is_enabled() && self.users().next().is_none()
    }

    /// Returns the records that lock a copy with this view.
    pub fn locked(&self) -> FollowUsers {
        let users = self.users().map(|user| Permission {
            key: user.record().encode_to_vec().into(),
            ..Permission::default()
        });
        let mut records = self.records_with(Vec::new());
        records.roles.push(Role { name: HOLDER.into(), key_permission: users.collect() });
        records
    }

    /// Returns the records that unlock it, or `None` if it is not locked or knows no root.
    pub fn unlocked(&self) -> Option<FollowUsers> {
        let holder = self.role(HOLDER).filter(|_| self.is_locked())?;
        Some(self.records_with(held_users(holder)?))
    }

    /// Returns the view of a locked copy's last known administrators, or `None` as [`View::unlocked`] does.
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

/// Puts the last known users back into the tables of a locked copy. Returns false if the tables stay locked,
/// because they know no root.
pub fn unlock_tables(entries: &mut Vec<(Table, Bytes, Bytes)>) -> bool {
    let is_enabled = entries.contains(&(Table::Auth, ENABLED.into(), Bytes::from_static(&[1])));
    if !is_enabled || entries.iter().any(|(table, ..)| *table == Table::AuthUsers) {
        return true;
    }
    let place =
        entries.iter().position(|(table, name, _)| *table == Table::AuthRoles && name == HOLDER);
    let holder = place.and_then(|place| Role::decode(entries.remove(place).2).ok());
    let Some(users) = holder.as_ref().and_then(held_users) else {
        return false;
    };
    for user in users {
        let record = user.encode_to_vec().into();
        entries.push((Table::AuthUsers, user.name, record));
    }
    true
}
