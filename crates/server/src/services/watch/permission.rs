//! Decides if a caller may watch a range, and words the refusal as etcd does.

use kvd_api::error::{WireError, passed_on};
use kvd_api::pb::etcdserverpb::WatchCreateRequest;
use kvd_base::log_limit::LogLimit;
use kvd_state::auth::Held;
use tonic::{Code, Status};

use crate::error::{Error, Result};
use crate::services::call::Call;

/// Returns the caller if it may watch the range.
///
/// Errors: the credentials are not valid, or the caller may not read the range.
pub(super) async fn permitted(
    call: Result<Call>,
    request: &WatchCreateRequest,
) -> Result<Held, Status> {
    let key = &request.key;
    let range_end = &request.range_end;
    call?
        .retrying(|Call { member, caller, .. }| async move {
            member.authorize(|view| view.read(caller.as_ref(), key, range_end)).await?;
            Ok::<_, Error>(Held::new(&member.auth, caller)?)
        })
        .await
}

/// Returns the code and the reason with which a watcher is refused. Like etcd, it names three errors and
/// reports others as a lack of permission, in Go's format. A check that found no quorum stays Unavailable.
pub(super) fn auth_refusal(refusal: &Status) -> (Code, String) {
    if refusal.code() == Code::Unavailable {
        // Clients give up after the exact text "no leader", which they expect only with `hasleader`.
        let reason = format!("kvd: cannot check the permission: {}", refusal.message());
        return (Code::Unavailable, reason);
    }
    let error = match WireError::of(refusal) {
        Some(
            known @ (WireError::InvalidAuthToken
            | WireError::RevisionOfAuthStoreIsOld
            | WireError::UserNameIsEmpty),
        ) => known,
        _ => WireError::PermissionDenied,
    };
    let code = error.code();
    (code, format!("rpc error: code = {code:?} desc = {error}"))
}

/// Logs that a running watcher has lost its authorization, and returns the status that ends its stream. After
/// Unavailable, clients log in and recreate their watchers, and they report a refusal at that point.
///
/// Differs from etcd: etcd checks a watcher only at its creation.
pub(super) fn interrupt(call: &Call, held: &Held, refusal: WireError) -> Status {
    static LOG_LIMIT: LogLimit = LogLimit::ten_a_second();
    let cause = match refusal {
        WireError::InvalidAuthToken => "its user was deleted or got a new password",
        WireError::UserNameIsEmpty => "authentication was enabled",
        _ => "its user lost a permission",
    };
    let user = held.user();
    if LOG_LIMIT.allows(user.as_deref().unwrap_or_default()) {
        tracing::warn!(
            user = user.as_deref(),
            address = call.peer.address.map(tracing::field::display),
            error = refusal.message(),
            "closed a watch stream because {cause}"
        );
    }
    // A copy without the users of its source cluster refuses new streams as Unavailable until an operator
    // acts. Clients would retry in silence.
    if let Err(error) = call.member.upstream.check_users_known() {
        return passed_on(Code::FailedPrecondition, error.to_string());
    }
    let text = format!("kvd: the watch ended because {cause} ({refusal}): log in and watch again");
    passed_on(Code::Unavailable, text)
}
