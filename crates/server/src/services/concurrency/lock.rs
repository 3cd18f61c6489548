//! etcd's lock service. The owner of the oldest key in a queue holds the lock.
//!
//! The key is attached to the caller's lease, so a lock outlives its holder by at most the TTL. A holder may
//! not notice that it has lost the lock; `docs/locks.md` describes the fencing token that guards against
//! this.
//!
//! Source: etcd `server/etcdserver/api/v3lock/lock.go`, `client/v3/concurrency/mutex.go`.

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::DeleteRangeRequest;
use kvd_api::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::Status;

use super::on_behalf::OnBehalf;
use super::waiter::Waiter;
use crate::services::call::Call;

/// Joins the lock's queue, and waits until the caller's key is the oldest.
pub(crate) async fn lock(call: Call, request: LockRequest) -> Result<LockResponse, Status> {
    let waiter = Waiter::join(OnBehalf::new(call), request.name, request.lease, None).await?;
    let (entry, header) = waiter.wait().await?.ok_or(WireError::MutexSessionExpired)?;
    Ok(LockResponse { header: Some(header), key: entry.key, fencing_token: entry.revision })
}

pub(crate) async fn unlock(call: Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let response = OnBehalf::new(call).delete(delete).await?;
    Ok(UnlockResponse { header: response.header })
}
