//! etcd's lock service. The owner of the oldest key in a queue holds the lock.
//!
//! The key is attached to the caller's lease, so a lock outlives its holder by the TTL at most. The
//! holder may not notice that it has lost the lock. `docs/locks.md` describes the fencing token for
//! that.
//!
//! Source: etcd `server/etcdserver/api/v3lock/lock.go`, `client/v3/concurrency/mutex.go`.

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, ResponseHeader};
use kvd_api::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::Status;

use super::on_behalf::{OnBehalf, pairs_of};
use super::queue::{self, QueuedKey};
use crate::services::call::Call;

/// Answers Lock.
pub(crate) async fn lock(call: Call, request: LockRequest) -> Result<LockResponse, Status> {
    let caller = &OnBehalf::new(call);
    let LockRequest { name, lease } = request;
    let lease = caller.session(lease).await?;
    let oldest = queue::oldest(&name);
    let (mut waiting, entered) =
        queue::enter(caller, &name, lease, Bytes::new(), Some(oldest)).await?;
    let owner = pairs_of(&entered, 1)?.pop();
    if owner.is_none_or(|owner| owner.create_revision == waiting.place().revision) {
        return Ok(locked(waiting.keep(), entered.header));
    }
    waiting.begin();
    match queue::wait_for_turn(caller, &name, waiting.place()).await {
        Ok(Some(header)) => Ok(locked(waiting.keep(), Some(header))),
        Ok(None) => {
            waiting.keep();
            Err(WireError::MutexSessionExpired.into())
        }
        Err(error) => {
            waiting.leave().await;
            Err(error)
        }
    }
}

fn locked(place: QueuedKey, header: Option<ResponseHeader>) -> LockResponse {
    LockResponse { header, key: place.key, fencing_token: place.revision }
}

/// Answers Unlock.
pub(crate) async fn unlock(call: Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let answer = OnBehalf::new(call).delete(delete).await?;
    Ok(UnlockResponse { header: answer.header })
}
