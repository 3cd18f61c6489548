//! Logs the calls that are refused for their credentials or permissions.
//!
//! A line has etcd's error text, the user, the address, the RPC and the permission that is missing, but never
//! a value, a password or a token. [`kvd_base::refusal_log`] limits the number of lines.

use bytes::Bytes;
use kvd_api::access::KeyRange;
use kvd_api::error::WireError;
use kvd_api::pb::authpb::permission::Type;
use kvd_base::refusal_log::{TARGET, admit_line};
use kvd_state::auth::{Access, Caller, LeaseKeys, Rule, View};
use kvd_telemetry::audit::RequiredAccess;
use tonic::Status;

use super::Call;

/// Longer keys are truncated.
pub(crate) const KEY_BYTES_MAX: usize = 256;
/// `endpoint health` reads this key, and takes a refusal as proof that the cluster works.
const HEALTH_PROBE_KEY: &[u8] = b"health";

/// Lists the permissions that a request needs. It runs only after a refusal.
pub(crate) type Needs<'a> = &'a (dyn Fn() -> Vec<RequiredAccess> + Sync);

/// The permission that a refused caller lacks.
struct Missing {
    access: Type,
    range: KeyRange,
    /// Set if the request needs the key only because it is attached to this lease.
    lease: Option<i64>,
}

impl Call {
    /// Logs `refusal` if it is about the credentials or permissions of `caller`. Ignores any other error.
    pub(crate) fn log_refusal(&self, caller: Option<&Caller>, refusal: &Status, needs: Needs<'_>) {
        // Before it logs in, `kvctl` sends this RPC to each endpoint to compare their cluster IDs.
        if self.rpc == "/etcdserverpb.Maintenance/Status" {
            return;
        }
        let view = self.member.auth.view();
        let is_stranger = caller.is_some_and(|caller| view.user(&caller.user).is_none());
        let Some(error) = auth_error(refusal, is_stranger) else {
            return;
        };
        let missing = find_missing(&view, &*self.member.leases, caller, needs());
        let range = missing.as_ref().map(|missing| &missing.range);
        let is_denied = error == WireError::PermissionDenied;
        if is_denied
            && self.rpc == "/etcdserverpb.KV/Range"
            && range == Some(&KeyRange::single(HEALTH_PROBE_KEY))
        {
            return;
        }
        let needed = match &missing {
            Some(missing) => Some(missing.describe()),
            None if is_denied && !is_stranger => self.fixed_need().map(str::to_owned),
            None => None,
        };
        let user = caller.and_then(Caller::name).map(|name| &**name);
        let details = (self.rpc, &needed);
        let Some(left_out) = admit_line(user, self.peer.address, error.message(), details) else {
            return;
        };
        let hint = match user {
            Some(_) if is_stranger => Some("no user has this name".to_owned()),
            None if is_stranger => Some("the client certificate has no common name".to_owned()),
            Some(user) => missing.filter(|missing| missing.lease.is_none()).and_then(|missing| {
                view.grants(user)?.slash_mismatch_hint(missing.access, &missing.range)
            }),
            None => None,
        };
        tracing::warn!(
            target: TARGET,
            error = error.message(),
            user,
            address = self.peer.address.map(tracing::field::display),
            rpc = self.rpc.trim_start_matches('/'),
            needs = needed.as_deref(),
            hint = hint.as_deref(),
            repeats_left_out = (left_out > 0).then_some(left_out),
            "refused a request"
        );
    }

    /// Returns the permission that the RPC needs, if it does not depend on the request's keys.
    fn fixed_need(&self) -> Option<&'static str> {
        let is_for_root = matches!(self.rule, Rule::Admin | Rule::AdminIfKnown | Rule::LastAdmin);
        match self.rpc.rsplit('/').next()? {
            "LeaseLeases" => Some("read on the keys of all leases"),
            // These services check for root themselves.
            "Alarm" | "UserGet" | "RoleGet" => Some("the role root"),
            _ => is_for_root.then_some("the role root"),
        }
    }
}

/// Returns true if a call failed for its credentials or permissions.
pub(crate) fn is_refusal(status: &Status) -> bool {
    auth_error(status, false).is_some()
}

/// Returns the error if it is about credentials or permissions. Only the text is compared, because locks and
/// elections change the code. `is_stranger` is true if no user has the caller's name.
fn auth_error(refusal: &Status, is_stranger: bool) -> Option<WireError> {
    let errors = [
        WireError::PermissionDenied,
        WireError::InvalidAuthToken,
        WireError::RevisionOfAuthStoreIsOld,
        WireError::UserNameIsEmpty,
    ];
    // For any other caller, this error is about a user that the request names.
    let unknown_caller = is_stranger.then_some(WireError::UserNameNotFound);
    errors.into_iter().chain(unknown_caller).find(|error| error.message() == refusal.message())
}

/// Returns the first of `needs` that `caller` lacks. If there is none, because permissions have changed since
/// or the refusal had another cause, returns the request's first range.
fn find_missing(
    view: &View,
    leases: &impl LeaseKeys,
    caller: Option<&Caller>,
    needs: Vec<RequiredAccess>,
) -> Option<Missing> {
    let caller = caller.map(|caller| Caller::lasting(caller.user.clone()));
    let check = |access, key: &[u8], end: &[u8]| {
        if access != Type::Write {
            view.keys(caller.as_ref(), Access::Read, key, end)?;
        }
        if access != Type::Read {
            view.keys(caller.as_ref(), Access::Write, key, end)?;
        }
        Ok::<(), WireError>(())
    };
    let mut first = None;
    for need in needs {
        match need {
            RequiredAccess::Keys(access, range) => {
                let is_refused = check(access, &range.key, &range.end).is_err();
                let missing = Missing { access, range, lease: None };
                if is_refused {
                    return Some(missing);
                }
                first.get_or_insert(missing);
            }
            RequiredAccess::Lease(access, id) => {
                let mut range = KeyRange::ALL;
                let verdict = leases.check_keys(id, |key| {
                    check(access, key, &[])
                        .inspect_err(|_| range = KeyRange::single(Bytes::copy_from_slice(key)))
                });
                if verdict.is_err() {
                    return Some(Missing { access, range, lease: Some(id) });
                }
            }
        }
    }
    first
}

impl Missing {
    /// Returns `read on prefix "shop/"`, in the words of `kvctl auth apply`.
    fn describe(&self) -> String {
        let range = self.range.describe(KEY_BYTES_MAX);
        let mut text = format!("{} on {range}", self.access.as_str_name().to_lowercase());
        if let Some(id) = self.lease {
            text.push_str(&format!(", which is attached to lease {id:x}"));
        }
        text
    }
}
