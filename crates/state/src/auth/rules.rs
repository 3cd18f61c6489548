//! The permissions that RPCs need. `serve/rpcs` has the one of each RPC.
//!
//! Admission checks it before a service gets the call. If the permission depends on the
//! request, the service also asks [`super::View`], and applying the request checks it again.

use super::Caller;
use super::view::{Verdict, View};

/// The permission that an RPC needs while auth is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// None, also while the users are unknown. The credentials are ignored.
    Public,
    /// None. The credentials are ignored.
    Open,
    /// None, but a token must be valid if there is one.
    Anyone,
    /// Any user. The service checks permissions for the keys.
    User,
    /// Any user, checked again for each message of the stream.
    Messages,
    /// A user with the role `root`.
    Admin,
    /// The same, but none while the users are unknown.
    AdminIfKnown,
    /// The same, by the last known users of a locked copy.
    LastAdmin,
}

impl Rule {
    /// Checks that `caller` has the permission.
    ///
    /// Differs from etcd: refuses an administrator's JSON web token that was made before the last
    /// change of users or roles. etcd refuses it only for requests about keys.
    ///
    /// Errors: those of [`View::somebody`] and [`View::admin`], and
    /// [`kvd_api::error::WireError::RevisionOfAuthStoreIsOld`].
    pub fn check(self, view: &View, caller: Option<&Caller>) -> Verdict {
        match self {
            Rule::Public | Rule::Open | Rule::Anyone | Rule::Messages => Ok(()),
            Rule::User => view.somebody(caller),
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
