//! Detects that a founding member has lost its data directory: its log is empty, but a peer reports that it
//! has run before.
//!
//! Since 0.6.0, peers include that fact in every Raft request, and `kvd_raft` stops the member. This module
//! polls the peers to cover two other cases. Older peers do not send the fact, and their vote requests may
//! arrive before the poll succeeds. Restored peers do send it, but the emptied member rejects their requests.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_base::ids::MemberId;
use kvd_raft::Dialer;

use super::remote;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until a peer at `urls` reports that this member has run before, although the local log is empty.
/// Returns a description of the data loss. Never returns if no data was lost.
pub async fn wait_for_data_loss_report(
    dialer: &dyn Dialer,
    urls: &BTreeSet<String>,
    cluster_id: u64,
    member_id: MemberId,
    has_empty_log: impl Fn() -> bool,
) -> String {
    let lists_member_as_started = |cluster: remote::Cluster| {
        cluster.id == cluster_id && cluster.started().contains(&member_id)
    };
    let poll_peer = async |url: &String| {
        while has_empty_log() {
            // A member that does not respond may not have started yet.
            let cluster = remote::cluster(dialer, url, RESPONSE_TIMEOUT).await;
            // Check the log again, because this member may have caught up and published its URLs while the
            // request was in flight.
            if cluster.is_ok_and(lists_member_as_started) && has_empty_log() {
                return Some(format!(
                    "the member at {url} knows this member as started, but its data directory was empty"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    };
    match urls.iter().map(poll_peer).collect::<FuturesUnordered<_>>().next().await {
        Some(Some(loss)) => loss,
        _ => std::future::pending().await,
    }
}
