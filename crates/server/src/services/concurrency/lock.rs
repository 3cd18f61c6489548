//! etcd's lock service. The owner of the oldest key in a queue holds the lock.
//!
//! The key is attached to the caller's lease, so a lock outlives its holder by at most the TTL. A holder may
//! not notice that it has lost the lock; `docs/locks.md` describes the fencing token that guards against
//! this.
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

/// Joins the lock's queue, and waits until the caller's key is the oldest.
pub(crate) async fn lock(call: Call, request: LockRequest) -> Result<LockResponse, Status> {
    let caller = &OnBehalf::new(call);
    let LockRequest { name, lease } = request;
    let lease = caller.session(lease).await?;
    let oldest = queue::oldest(&name);
    let (mut waiting, joined) =
        queue::enter(caller, &name, lease, Bytes::new(), Some(oldest)).await?;
    let owner = pairs_of(&joined, 1)?.pop();
    if owner.is_none_or(|owner| owner.create_revision == waiting.entry().revision) {
        return Ok(locked(waiting.keep(), joined.header));
    }
    waiting.begin();
    match queue::wait_until_first(caller, &name, waiting.entry()).await {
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

fn locked(entry: QueuedKey, header: Option<ResponseHeader>) -> LockResponse {
    LockResponse { header, key: entry.key, fencing_token: entry.revision }
}

pub(crate) async fn unlock(call: Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let response = OnBehalf::new(call).delete(delete).await?;
    Ok(UnlockResponse { header: response.header })
}
