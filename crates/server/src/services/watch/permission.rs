//! Decides if a caller may watch a range, and words the refusal as etcd does.

use kvd_api::access::KeyRange;
use kvd_api::error::{WireError, watch_ended, with_code};
use kvd_api::pb::etcdserverpb::WatchCreateRequest;
use kvd_base::log_limit::LogLimit;
use kvd_state::auth::Held;
use tonic::{Code, Status};

use crate::error::{Error, Result};
use crate::services::call::Call;
use crate::services::call::refusals::KEY_BYTES_MAX;

/// Returns the caller's identity, for the watcher to keep. Fails if the credentials are invalid or the caller
/// may not read the range.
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

/// Returns the code and cancel reason for a watcher that failed authorization, formatted like a Go gRPC
/// error. As in etcd, an invalid, outdated or missing token keeps its error, and other refusals become
/// PermissionDenied. A check that failed for lack of a quorum stays Unavailable.
pub(super) fn auth_refusal(refusal: &Status) -> (Code, String) {
    if refusal.code() == Code::Unavailable {
        // Prefix the message, because clients give up on the exact text "no leader". They expect that text
        // only if they sent the `hasleader` header.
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

/// Logs that a running watcher has lost its authorization, and returns the status that closes its stream. The
/// code is normally Unavailable, so that clients log in again and recreate their watchers. A watcher that is
/// still not permitted is then refused.
///
/// Differs from etcd: etcd checks a watcher only at its creation.
pub(super) fn interrupt(call: &Call, held: &Held, range: &KeyRange, refusal: WireError) -> Status {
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
            needs = format!("read on {}", range.describe(KEY_BYTES_MAX)),
            "closed a watch stream because {cause}"
        );
    }
    // Until a migration has copied the source cluster's users, new streams are refused as Unavailable. That
    // may need an operator, so use a code that clients report instead of retrying forever.
    if let Err(error) = call.member.upstream.check_users_known() {
        return with_code(Code::FailedPrecondition, error.to_string());
    }
    watch_ended(cause, refusal)
}
