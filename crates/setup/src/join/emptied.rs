//! Finds out that an initial member has started again with an empty data directory.
//!
//! [`has_been_bootstrapped`](super::has_been_bootstrapped) refuses such a member only if another member is
//! running. Otherwise it starts as if the cluster were new, and could help to elect a leader that lacks the
//! writes which it once acknowledged. So it keeps asking until it has taken part in an election. A member
//! that starts later responds about an election timeout before it campaigns.
//!
//! Differs from etcd, which asks only once.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_base::ids::{LogIndex, MemberId, Term};
use kvd_raft::{Dialer, Status};

use super::remote;

/// The interval between questions to one member.
const PAUSE: Duration = Duration::from_millis(100);
/// Most time for one answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a description of the loss if one of the members at `urls` knows this member as started, although
/// its log is new. Otherwise it never returns.
pub async fn learned(
    dialer: &dyn Dialer,
    urls: &BTreeSet<String>,
    cluster_id: u64,
    member_id: MemberId,
    status: impl Fn() -> Status,
) -> String {
    let knows_as_started = |cluster: remote::Cluster| {
        cluster.id == cluster_id && cluster.started().contains(&member_id)
    };
    let ask = async |url: &String| {
        while has_new_log(&status()) {
            // A member that does not respond may not have started yet.
            let cluster = remote::cluster(dialer, url, RESPONSE_TIMEOUT).await;
            // This member may have caught up and published its URLs while the question was under way.
            if cluster.is_ok_and(knows_as_started) && has_new_log(&status()) {
                return Some(format!(
                    "the member at {url} knows this member as started, but its data directory was empty"
                ));
            }
            tokio::time::sleep(PAUSE).await;
        }
        None
    };
    match urls.iter().map(ask).collect::<FuturesUnordered<_>>().next().await {
        Some(Some(loss)) => loss,
        _ => std::future::pending().await,
    }
}

/// Returns true if the log holds only the initial members and the vote that comes with them. A member that
/// knows of a loss is in doubt instead, and recovers by itself.
fn has_new_log(status: &Status) -> bool {
    !status.voters.is_empty()
        && status.last_index == LogIndex(0)
        && status.term <= Term(1)
        && status.doubt.is_none()
}
