//! Handles the loss and the release of a lock or a leadership, for `lock` and `elect`.

use std::time::Duration;

use kvd_client::Session as Lease;
use tokio::time::timeout;

use crate::commands::outage::notify;
use crate::failure::describe_cause;

/// Time limit for revoking a lease that has probably expired already, because its renewal failed.
const LEASE_REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Describes why the lock or leadership that was held with `lease` was lost.
pub(super) fn loss_reason(lease: &Lease) -> &'static str {
    if lease.is_expired() {
        "its lease was not renewed in time, or was revoked"
    } else {
        "its key was deleted, or its lease expired or was revoked"
    }
}

/// Warns if the release of a lock or leadership has failed. That does not fail the command: its work is done,
/// and a caller that retried would do it twice.
pub(super) fn warn_of_failed_release(release: kvd_client::Result<()>) {
    if let Err(error) = release {
        notify(&format!(
            "Warning: the release was not confirmed ({}). Others may have to wait until the lease expires.",
            describe_cause(&error)
        ));
    }
}

/// Revokes the lease. A failure does not fail the command, because the lease then expires.
pub(super) async fn revoke_lease(lease: Lease) {
    if lease.is_expired() {
        // Limit the wait, because the cluster may be unreachable. Whatever started kvctl, such as systemd,
        // learns that the lock is lost only when kvctl exits.
        drop(timeout(LEASE_REVOKE_TIMEOUT, lease.close()).await);
    } else if let Err(error) = lease.close().await {
        notify(&format!(
            "Warning: the lease's revocation was not confirmed ({}). If its key is still in the queue, \
             others must wait until the lease expires.",
            describe_cause(&error)
        ));
    }
}
