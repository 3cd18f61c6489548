//! The permissions that an RPC can require. `serve/rpcs` assigns one to each RPC.
//!
//! The rule is checked before the call reaches its service. If the permission depends on the request's
//! contents, the service also consults [`super::View`], and the check is repeated when the request is
//! applied.

use super::Caller;
use super::view::{Verdict, View};

/// The permission that an RPC needs while auth is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Needs no permission and ignores credentials. Unlike `Open`, it works even on a standby cluster that
    /// has not yet copied the users of its source cluster.
    Public,
    /// Needs no permission, and ignores credentials.
    Open,
    /// Needs no permission, but a token must be valid if one is sent.
    Anyone,
    /// Requires a valid token or an admitted certificate, whose name need not be a user's.
    Identified,
    /// Requires any authenticated user. The service checks their permissions for the keys.
    User,
    /// Requires any authenticated user, and is checked for each message of the stream.
    Messages,
    /// Requires a user with the role `root`.
    Admin,
    /// Requires the role `root`, except on a standby cluster that has not yet copied the users of its source
    /// cluster. There, anyone may call.
    AdminIfKnown,
    /// Requires the role `root`. Unlike `Admin`, it also works on a standby cluster that rejects clients
    /// because it cannot fetch current users: the last known administrators are accepted.
    LastAdmin,
}

impl Rule {
    /// Checks that `caller` has the permission.
    ///
    /// Differs from etcd: refuses an administrator's JSON web token that was made before the last
    /// change of users or roles. etcd refuses it only for requests about keys.
    ///
    /// Fails with the errors of [`View::somebody`], [`View::admin`] and [`View::fresh`].
    pub fn check(self, view: &View, caller: Option<&Caller>) -> Verdict {
        match self {
            Rule::Public | Rule::Open | Rule::Anyone | Rule::Messages => Ok(()),
            Rule::Identified if caller.is_some() => view.fresh(caller),
            Rule::Identified | Rule::User => view.somebody(caller),
            Rule::LastAdmin => {
                Rule::Admin.check(view.last_admins().as_ref().unwrap_or(view), caller)
            }
            Rule::Admin | Rule::AdminIfKnown => {
                view.admin(caller)?;
                view.fresh(caller)
            }
        }
    }
}
