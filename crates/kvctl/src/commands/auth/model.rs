//! The permissions that `auth apply` compares, and the changes that it makes and prints.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kvd_api::access::KeyRange;
use kvd_base::amounts::counted;
use kvd_base::go::quote::quote;
use kvd_base::go::size;
use kvd_base::secret::Secret;
use kvd_client::{PermissionType, Quota, RateLimit};

use crate::commands::limits::limit::describe_limit;

/// The name of both the built-in role and the user who must have it.
pub(super) const ROOT_NAME: &str = "root";

pub(super) type Permissions = BTreeMap<KeyRange, PermissionType>;

/// Returns the map key that identifies a rate limit: `(user, address)`, one of which is empty.
pub(super) fn rate_limit_key(limit: &RateLimit) -> (String, String) {
    (limit.user.clone(), limit.address.clone())
}

/// One change to the cluster. The first field names the role or the user.
pub(super) enum AuthChange {
    AddRole(String),
    Grant(String, KeyRange, PermissionType),
    /// Reduces a `readwrite` permission to reading or writing.
    Narrow(String, KeyRange, PermissionType),
    Revoke(String, KeyRange),
    DeleteRole(String),
    AddUser(String, Option<Secret>),
    SetPassword(String, Secret),
    GrantRole(String, String),
    RevokeRole(String, String),
    DeleteUser(String),
    SetQuota(Quota),
    DeleteQuota(Bytes),
    SetLimit {
        limit: RateLimit,
        previous: Option<RateLimit>,
    },
    DeleteLimit(RateLimit),
    Enable,
}

impl fmt::Display for AuthChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthChange::AddRole(role) => write!(f, "add role {role:?}"),
            AuthChange::Grant(role, range, access) => {
                write!(
                    f,
                    "grant {} on {range} to role {role:?}",
                    access.as_str_name().to_lowercase()
                )
            }
            AuthChange::Narrow(role, range, access) => {
                write!(
                    f,
                    "restrict role {role:?} to {} on {range}",
                    access.as_str_name().to_lowercase()
                )
            }
            AuthChange::Revoke(role, range) => write!(f, "revoke {range} from role {role:?}"),
            AuthChange::DeleteRole(role) => write!(f, "delete role {role:?}"),
            AuthChange::AddUser(user, _) => write!(f, "add user {user:?}"),
            AuthChange::SetPassword(user, _) => write!(f, "set the password of user {user:?}"),
            AuthChange::GrantRole(user, role) => write!(f, "grant role {role:?} to user {user:?}"),
            AuthChange::RevokeRole(user, role) => {
                write!(f, "revoke role {role:?} from user {user:?}")
            }
            AuthChange::DeleteUser(user) => write!(f, "delete user {user:?}"),
            AuthChange::SetQuota(quota) => {
                let parts = [
                    quota.bytes.map(size),
                    quota.keys.map(|keys| counted(keys, "key")),
                    quota.history_bytes.map(|bytes| format!("{} of history", size(bytes))),
                    quota.warn_only.then(|| "warn only".to_owned()),
                ];
                let parts = Vec::from_iter(parts.into_iter().flatten()).join(", ");
                write!(f, "set the quota of {}: {parts}", quote(&quota.prefix))
            }
            AuthChange::DeleteQuota(prefix) => write!(f, "delete the quota of {}", quote(prefix)),
            AuthChange::SetLimit { limit, .. } => {
                write!(f, "set the rate limit of {}", describe_limit(limit))
            }
            AuthChange::DeleteLimit(limit) => {
                write!(f, "delete the rate limit of {}", describe_limit(limit))
            }
            AuthChange::Enable => f.write_str("turn authentication on"),
        }
    }
}
