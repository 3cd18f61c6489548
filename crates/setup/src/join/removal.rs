//! Finds out that this member was removed before any leader contacted it.
//!
//! A leader never contacts a removed member, so the member would wait forever without receiving the
//! membership. It therefore polls the peers that it saved when it joined, and those in `--initial-cluster`.
//!
//! Differs from etcd: there, such a member knows no peer after a restart, and waits forever.

use std::collections::BTreeSet;
use std::time::Duration;

use kvd_base::ids::MemberId;
use kvd_raft::Dialer;
use tokio::time::Instant;
use tracing::{info, warn};

use super::remote;

/// The interval between polls of the peers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for one peer's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between warnings that no leader has contacted this member.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns once a member at `urls` reports that this member was removed. It polls only while
/// `lacks_membership` returns true, and does not warn while `is_receiving_snapshot` reports a snapshot
/// transfer.
pub async fn wait_for_removal_report(
    dialer: &dyn Dialer,
    urls: &BTreeSet<String>,
    cluster_id: u64,
    member_id: MemberId,
    lacks_membership: impl Fn() -> bool,
    is_receiving_snapshot: impl Fn() -> bool,
) {
    let mut warned_at = Instant::now();
    while lacks_membership() && !urls.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut failures = Vec::new();
        for url in urls {
            match remote::has_removed(dialer, url, cluster_id, member_id, RESPONSE_TIMEOUT).await {
                Ok(true) => {
                    info!(
                        url,
                        "another member reports that this member was removed from the cluster"
                    );
                    return;
                }
                Ok(false) => {}
                Err(why) => failures.push(format!("{url}: {why}")),
            }
        }
        if is_receiving_snapshot() {
            warned_at = Instant::now();
        }
        if lacks_membership() && warned_at.elapsed() >= WARNING_INTERVAL {
            warned_at = Instant::now();
            warn!(
                failures = failures.join("; "),
                "this member has joined, but no leader has contacted it yet: check that the cluster \
                 has a leader, and that it can reach this member's peer URLs"
            );
        }
    }
    std::future::pending().await
}
