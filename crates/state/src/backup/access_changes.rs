//! Names the changes to users, roles and authentication that a restore to an earlier point undoes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvd_api::access::KeyRange;
use kvd_api::pb::authpb::{Permission, Role, User};
use kvd_backup::{History, Tables, Target, read_tables};
use kvd_mvcc::Table;
use prost::Message;
use tokio::runtime::Handle;

use crate::auth::{ENABLED, unlock_tables};
use crate::error::{Error, Result};

const AUTH_TABLES: [Table; 3] = [Table::Auth, Table::AuthUsers, Table::AuthRoles];

/// Who may do what, at one point of a history.
#[derive(Default)]
struct Access {
    is_enabled: bool,
    users: BTreeMap<Bytes, Account>,
    roles: BTreeMap<Bytes, Account>,
}

/// A user or a role.
struct Account {
    /// The hash of a user's password.
    password: Bytes,
    /// Describes each of a user's roles, or of a role's permissions.
    grants: BTreeSet<String>,
}

/// Returns a note for each difference between the `restored` tables and the end of `history`, or a note that
/// they cannot be compared. Blocks.
pub(super) fn notes(history: &History, restored: &Tables, runtime: &Handle) -> Vec<String> {
    compare(history, restored, runtime).unwrap_or_else(|error| {
        vec![format!(
            "the restored users and roles cannot be compared with the end of the history, so check for \
             deleted users and old passwords, and whether authentication is on: {error}"
        )]
    })
}

fn compare(history: &History, restored: &Tables, runtime: &Handle) -> Result<Vec<String>> {
    let end = history.restore(
        Target::Newest,
        runtime,
        |error: &kvd_backup::Error| Some(error),
        |plan| {
            let is_wanted = |table, _: &[u8]| auth_table(table).is_some();
            runtime.block_on(read_tables(&history.repository, &history.name, plan, is_wanted))
        },
    )?;
    let restored = Access::decode(restored)?;
    let latest = Access::decode(&end.output)?;
    let mut notes = Vec::new();
    if restored.is_enabled != latest.is_enabled {
        let [state, later] = if restored.is_enabled { ["on", "off"] } else { ["off", "on"] };
        notes.push(format!("authentication is {state} again: it was turned {later} later"));
    }
    notes.extend(differences("user", &restored.users, &latest.users));
    notes.extend(differences("role", &restored.roles, &latest.roles));
    notes.extend(end.warnings.iter().map(|warning| {
        format!("the comparison of users and roles with the end of the history may be incomplete: {warning}")
    }));
    Ok(notes)
}

fn auth_table(number: u8) -> Option<Table> {
    Table::from_number(number).filter(|table| AUTH_TABLES.contains(table))
}

impl Access {
    fn decode(tables: &Tables) -> Result<Access> {
        let mut entries: Vec<_> = tables
            .iter()
            .filter_map(|((table, key), value)| {
                Some((auth_table(*table)?, key.clone(), value.clone()))
            })
            .collect();
        // A standby whose users cannot be put back is restored with authentication off.
        let can_log_in = unlock_tables(&mut entries);
        let damaged = |error| Error::Backup(format!("a user or role is damaged: {error}"));
        let mut access = Access::default();
        for (table, name, value) in entries {
            if table == Table::AuthUsers {
                let User { password, roles, .. } = User::decode(value).map_err(damaged)?;
                let grants = roles.iter().map(|role| format!("the role {role:?}")).collect();
                access.users.insert(name, Account { password, grants });
            } else if table == Table::AuthRoles {
                let role = Role::decode(value).map_err(damaged)?;
                let grants = role.key_permission.iter().map(describe_permission).collect();
                access.roles.insert(name, Account { password: Bytes::new(), grants });
            } else if name == ENABLED {
                access.is_enabled = can_log_in && value[..] == [1];
            }
        }
        Ok(access)
    }
}

fn describe_permission(permission: &Permission) -> String {
    let keys = KeyRange { key: permission.key.clone(), end: permission.range_end.clone() };
    format!("{} access to {}", permission.perm_type().as_str_name(), keys.describe(usize::MAX))
}

fn differences(
    kind: &str,
    restored: &BTreeMap<Bytes, Account>,
    latest: &BTreeMap<Bytes, Account>,
) -> Vec<String> {
    let mut notes = Vec::new();
    for name in restored.keys().chain(latest.keys()).collect::<BTreeSet<_>>() {
        let subject = format!("{kind} {:?}", String::from_utf8_lossy(name));
        match (restored.get(name), latest.get(name)) {
            (Some(old), Some(new)) => {
                if old.password != new.password {
                    notes
                        .push(format!("{subject} has an old password again: it was changed later"));
                }
                for grant in old.grants.difference(&new.grants) {
                    notes.push(format!("{subject} has {grant} again: it was revoked later"));
                }
                for grant in new.grants.difference(&old.grants) {
                    notes.push(format!("{subject} lacks {grant}: it was granted later"));
                }
            }
            (Some(_), None) => notes.push(format!("{subject} is back: it was deleted later")),
            (None, _) => notes.push(format!("{subject} is missing: it was added later")),
        }
    }
    notes
}
