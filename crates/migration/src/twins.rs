//! Tells clusters with equal IDs apart.
//!
//! Clusters of etcd with equal peer URLs and token have the same ID. But a cluster has one revision, and it
//! never goes back. So an endpoint is asked for its revision before and after each other endpoint. A response
//! outside of those two comes from another cluster.
//!
//! ```text
//!   this endpoint   17 ─────────────── 19
//!   the others            18     950           one of the same cluster, and a twin
//! ```
//! The cluster of most endpoints is the source cluster. Of equally many, it is that of the first, but only if
//! all have answered.

use std::cmp::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_client::Client;
use tokio::time::timeout;

use crate::identity::needs_login;
use crate::source::revision_of;

/// Time after which an endpoint counts as silent.
const ANSWER_WAIT: Duration = Duration::from_millis(500);

/// The cluster that an endpoint belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kin {
    /// The source cluster, as far as the endpoints that answer can tell.
    Source,
    Twin,
    /// The endpoints that answer belong to two clusters in equal parts.
    Undecided,
}

/// Compares `endpoint` with the others. `clients` has a client of each endpoint.
pub(crate) async fn identify(clients: &[Client], endpoint: &str) -> Kin {
    let own = clients.iter().position(|client| client.endpoints().any(|it| it == endpoint));
    let Some(own) = own else {
        return Kin::Source;
    };
    let mut votes = vec![None; clients.len()];
    votes[own] = Some(true);
    let mut answers: FuturesUnordered<_> = (0..clients.len())
        .filter(|position| *position != own)
        .map(|position| async move { (position, agree(&clients[own], &clients[position]).await) })
        .collect();
    // With a majority, the connection does not wait for a silent member.
    while 2 * count(&votes, true) <= votes.len()
        && let Some((position, vote)) = answers.next().await
    {
        votes[position] = vote;
    }
    decide(&votes)
}

/// Returns true if both endpoints have the same revisions, or `None` if one does not answer.
async fn agree(own: &Client, other: &Client) -> Option<bool> {
    let before = ask(own).await?;
    let between = ask(other).await?;
    let after = ask(own).await?;
    Some((before..=after).contains(&between))
}

async fn ask(client: &Client) -> Option<i64> {
    let anonymous = client.with_token(None);
    match timeout(ANSWER_WAIT, revision_of(&anonymous)).await.ok()? {
        Err(kvd_client::Error::Etcd { code, .. }) if needs_login(code) => {
            // A login is slow, so it is not limited to `ANSWER_WAIT`.
            revision_of(client).await.ok()
        }
        answer => answer.ok(),
    }
}

fn count(votes: &[Option<bool>], agrees: bool) -> usize {
    votes.iter().filter(|vote| **vote == Some(agrees)).count()
}

/// Decides by the agreement of each endpoint, which is `None` for a silent one.
fn decide(votes: &[Option<bool>]) -> Kin {
    match count(votes, true).cmp(&count(votes, false)) {
        Ordering::Equal if votes.contains(&None) => Kin::Undecided,
        Ordering::Equal if votes[0] == Some(true) => Kin::Source,
        Ordering::Greater => Kin::Source,
        Ordering::Equal | Ordering::Less => Kin::Twin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_endpoints_decide_or_else_the_first_of_all() {
        let same = Some(true);
        let other = Some(false);
        assert_eq!(decide(&[other, same, same]), Kin::Source);
        assert_eq!(decide(&[same, other, other]), Kin::Twin);
        assert_eq!(decide(&[same, other]), Kin::Source);
        assert_eq!(decide(&[other, same]), Kin::Twin);
        assert_eq!(decide(&[same, other, None]), Kin::Undecided);
        assert_eq!(decide(&[None, same, None]), Kin::Source);
    }
}
