//! Tells clusters with equal IDs apart.
//!
//! Clusters of etcd with equal peer URLs and token have the same ID. But a cluster has one revision, and it
//! never goes back. So an endpoint is asked for its revision before and after the other endpoints. An answer
//! outside of those two comes from another cluster.
//!
//! ```text
//!   this endpoint   17 ─────────────── 19
//!   the others            18     950           one of the same cluster, and a twin
//! ```
//! The cluster of most endpoints is the source cluster. Of equally many, it is that of the first.

use std::cmp::Ordering;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::future::join_all;
use kvd_client::Client;
use tokio::time::timeout;

use super::source::revision_of;

/// Time for an endpoint to tell its revision. A connection waits for three answers in a row.
const ANSWER_WAIT: Duration = Duration::from_millis(500);

/// Returns true if `endpoint` belongs to another cluster than the source cluster. `clients` has a client of
/// each endpoint. Returns false if too few of them answer to tell.
pub(super) async fn is_twin(clients: &[Client], endpoint: &str) -> bool {
    let is_own = |client: &Client| client.endpoints().any(|it| it == endpoint);
    let Some(own) = clients
        .iter()
        .position(is_own)
        .filter(|_| clients.len() > 1)
    else {
        return false;
    };
    let Some(before) = ask(&clients[own]).await else {
        return false;
    };
    let answers = join_all(clients.iter().map(ask)).await;
    let after = ask(&clients[own]).await;
    after.is_some_and(|after| is_outvoted(&answers, own, &(before..=after)))
}

async fn ask(client: &Client) -> Option<i64> {
    timeout(ANSWER_WAIT, revision_of(client)).await.ok()?.ok()
}

/// Returns true if the endpoint at `own`, which had the revisions `range`, loses against the other `answers`.
fn is_outvoted(answers: &[Option<i64>], own: usize, range: &RangeInclusive<i64>) -> bool {
    let votes: Vec<bool> = (answers.iter().enumerate())
        .filter_map(|(place, answer)| match place == own {
            true => Some(true),
            false => answer.map(|revision| range.contains(&revision)),
        })
        .collect();
    let agreeing = votes.iter().filter(|agrees| **agrees).count();
    match agreeing.cmp(&(votes.len() - agreeing)) {
        Ordering::Greater => false,
        Ordering::Equal => !votes[0],
        Ordering::Less => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_endpoints_decide_or_else_the_first() {
        let (same, other) = (Some(18), Some(950));
        let loses = |answers: &[Option<i64>], own| is_outvoted(answers, own, &(17..=19));
        assert!(!loses(&[other, same, same], 1));
        assert!(loses(&[same, other, other], 0));
        assert!(!loses(&[same, other], 0));
        assert!(loses(&[other, same], 1));
        assert!(!loses(&[None, None, other], 1));
    }
}
