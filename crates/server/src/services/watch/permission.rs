//! Decides if a caller may watch a range, and words the refusal as etcd does.

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::WatchCreateRequest;
use kvd_state::auth::Held;
use tonic::Status;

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
            member
                .authorize(|view| view.read(caller.as_ref(), key, range_end))
                .await?;
            Ok::<_, Error>(Held::new(&member.auth, caller)?)
        })
        .await
}

/// Returns the reason why a watcher is refused. Like etcd, it names three errors and reports all
/// others as a lack of permission.
pub(super) fn auth_refusal(refusal: &Status) -> WireError {
    match WireError::of(refusal) {
        Some(
            known @ (WireError::InvalidAuthToken
            | WireError::RevisionOfAuthStoreIsOld
            | WireError::UserNameIsEmpty),
        ) => known,
        _ => WireError::PermissionDenied,
    }
}

/// A status as Go prints it.
pub(super) fn go_text(error: WireError) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}
