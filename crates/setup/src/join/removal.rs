//! Finds out that this member was removed before any leader contacted it.
//!
//! No leader contacts a removed member, and it has received no list of the others. So it asks the
//! members that were there when it joined, and those in `--initial-cluster`.
//!
//! Differs from etcd: there, such a member knows no peer after a restart, and waits forever.

use std::collections::BTreeSet;
use std::time::Duration;

use kvd_base::ids::MemberId;
use kvd_raft::Dialer;
use tokio::time::Instant;
use tracing::{info, warn};

use super::remote;

/// Time between two rounds of questions.
const PAUSE: Duration = Duration::from_secs(1);
/// Most time for one answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Time between two log lines about the wait.
const EXPLAIN: Duration = Duration::from_secs(10);

/// Returns when one of the members at `urls` reports that this member was removed. `is_blank`: true until
/// this member knows the members. `is_receiving`: true while a leader sends it the store, which is a reason
/// to wait and not to warn.
pub async fn learned(
    dialer: &dyn Dialer,
    urls: &BTreeSet<String>,
    cluster_id: u64,
    member_id: MemberId,
    is_blank: impl Fn() -> bool,
    is_receiving: impl Fn() -> bool,
) {
    let mut explained = Instant::now();
    while is_blank() && !urls.is_empty() {
        tokio::time::sleep(PAUSE).await;
        let mut failures = Vec::new();
        for url in urls {
            match remote::has_removed(dialer, url, cluster_id, member_id, ANSWER_LIMIT).await {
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
        if is_receiving() {
            explained = Instant::now();
        }
        if is_blank() && explained.elapsed() >= EXPLAIN {
            explained = Instant::now();
            warn!(
                failures = failures.join("; "),
                "this member has joined, but no leader has contacted it yet: check that the cluster \
                 has a leader, and that it can reach this member's peer URLs"
            );
        }
    }
    std::future::pending().await
}
