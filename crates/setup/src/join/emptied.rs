//! Asks the other founders whether they know this member as started, although its log is empty.
//!
//! Since 0.6.0, a peer says so in every request, and `kvd_raft` stops the member. This poll gets the same
//! fact from older peers, although it can lose the race against their vote requests. It also gets it from
//! restored peers, whose requests an emptied founder refuses.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_base::ids::MemberId;
use kvd_raft::Dialer;

use super::remote;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a description of the loss if one of the members at `urls` knows this member as started, although
/// its log is empty. Otherwise it never returns.
pub async fn learned(
    dialer: &dyn Dialer,
    urls: &BTreeSet<String>,
    cluster_id: u64,
    member_id: MemberId,
    has_empty_log: impl Fn() -> bool,
) -> String {
    let knows_as_started = |cluster: remote::Cluster| {
        cluster.id == cluster_id && cluster.started().contains(&member_id)
    };
    let ask = async |url: &String| {
        while has_empty_log() {
            // A member that does not respond may not have started yet.
            let cluster = remote::cluster(dialer, url, RESPONSE_TIMEOUT).await;
            // This member may have caught up and published its URLs while the question was under way.
            if cluster.is_ok_and(knows_as_started) && has_empty_log() {
                return Some(format!(
                    "the member at {url} knows this member as started, but its data directory was empty"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    };
    match urls.iter().map(ask).collect::<FuturesUnordered<_>>().next().await {
        Some(Some(loss)) => loss,
        _ => std::future::pending().await,
    }
}
