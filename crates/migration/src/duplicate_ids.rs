//! Tells clusters with equal IDs apart.
//!
//! etcd clusters with the same peer URLs and token have the same ID. But a cluster's revision never
//! decreases, so this module reads an endpoint's revision before and after reading each other endpoint's. A
//! revision outside that range must come from a different cluster.
//!
//! ```text
//!   this endpoint   17 ─────────────── 19
//!   the others            18     950           one of the same cluster, and one of another cluster
//! ```
//! The cluster with the most endpoints is the source. In a tie, the first endpoint's cluster wins, but only
//! if all endpoints have answered.

use std::cmp::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_client::Client;
use tokio::time::timeout;

use crate::identity::needs_login;
use crate::source::revision_of;

/// An endpoint that takes longer than this counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The cluster that an endpoint belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndpointCluster {
    /// The source cluster, as far as the endpoints that answer can tell.
    Source,
    /// A different cluster with the same ID.
    Other,
    /// The reachable endpoints are split evenly between two clusters.
    Undecided,
}

/// Determines which cluster `endpoint` belongs to. `clients` contains one client per endpoint.
pub(crate) async fn identify(clients: &[Client], endpoint: &str) -> EndpointCluster {
    let endpoint_index =
        clients.iter().position(|client| client.endpoints().any(|it| it == endpoint));
    let Some(endpoint_index) = endpoint_index else {
        return EndpointCluster::Source;
    };
    let mut votes = vec![None; clients.len()];
    votes[endpoint_index] = Some(true);
    let mut answers: FuturesUnordered<_> = (0..clients.len())
        .filter(|position| *position != endpoint_index)
        .map(|position| async move {
            (position, is_same_cluster(&clients[endpoint_index], &clients[position]).await)
        })
        .collect();
    // Stop once a majority agrees, so that an unreachable member does not delay the connection.
    while 2 * count_votes(&votes, true) <= votes.len()
        && let Some((position, vote)) = answers.next().await
    {
        votes[position] = vote;
    }
    decide(&votes)
}

/// Returns true if `other` reports a revision between two consecutive readings from `own`, as a member of the
/// same cluster must. Returns `None` if an endpoint does not answer.
async fn is_same_cluster(own: &Client, other: &Client) -> Option<bool> {
    let revision_before = fetch_revision(own).await?;
    let other_revision = fetch_revision(other).await?;
    let revision_after = fetch_revision(own).await?;
    Some((revision_before..=revision_after).contains(&other_revision))
}

async fn fetch_revision(client: &Client) -> Option<i64> {
    let anonymous_client = client.with_token(None);
    match timeout(RESPONSE_TIMEOUT, revision_of(&anonymous_client)).await.ok()? {
        Err(kvd_client::Error::Etcd { code, .. }) if needs_login(code) => {
            // A login is slow, so it is not limited to `RESPONSE_TIMEOUT`.
            revision_of(client).await.ok()
        }
        answer => answer.ok(),
    }
}

fn count_votes(votes: &[Option<bool>], agrees: bool) -> usize {
    votes.iter().filter(|vote| **vote == Some(agrees)).count()
}

/// Decides which cluster the tested endpoint belongs to. `votes[i]` is true if endpoint `i` is in the same
/// cluster as the tested endpoint, and `None` if endpoint `i` did not answer.
fn decide(votes: &[Option<bool>]) -> EndpointCluster {
    match count_votes(votes, true).cmp(&count_votes(votes, false)) {
        Ordering::Equal if votes.contains(&None) => EndpointCluster::Undecided,
        Ordering::Equal if votes[0] == Some(true) => EndpointCluster::Source,
        Ordering::Greater => EndpointCluster::Source,
        Ordering::Equal | Ordering::Less => EndpointCluster::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_endpoints_decide_or_else_the_first_of_all() {
        let same = Some(true);
        let other = Some(false);
        assert_eq!(decide(&[other, same, same]), EndpointCluster::Source);
        assert_eq!(decide(&[same, other, other]), EndpointCluster::Other);
        assert_eq!(decide(&[same, other]), EndpointCluster::Source);
        assert_eq!(decide(&[other, same]), EndpointCluster::Other);
        assert_eq!(decide(&[same, other, None]), EndpointCluster::Undecided);
        assert_eq!(decide(&[None, same, None]), EndpointCluster::Source);
    }
}
