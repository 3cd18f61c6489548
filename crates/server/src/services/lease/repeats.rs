//! Merges the repeated renewals of one keep-alive stream.
//!
//! etcd's Go client repeats an unanswered renewal every 500 ms. If each repeat went to the leader, a short
//! delay would multiply the load until leases expire. So a stream has only one renewal per lease in flight,
//! and the requests that arrive meanwhile share the next one. They cannot share the current one, because a
//! client may count the TTL from the moment when it sent its request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::error::Result;

/// The start and the TTL of a lease's latest renewal. It is locked while a renewal is in flight.
type LatestRenewal = tokio::sync::Mutex<Option<(Instant, Option<i64>)>>;

/// The leases for which a stream has unanswered requests.
#[derive(Default)]
pub(super) struct RenewalMerger(Mutex<HashMap<i64, Arc<LatestRenewal>>>);

impl RenewalMerger {
    /// Returns the result of a renewal of lease `id` that began after this call. Calls `renew` if necessary.
    pub(super) async fn renew<F>(&self, id: i64, renew: impl FnOnce() -> F) -> Result<Option<i64>>
    where
        F: Future<Output = Result<Option<i64>>>,
    {
        let arrival = Instant::now();
        let entry = Arc::clone(self.0.lock().entry(id).or_default());
        let mut latest = entry.lock().await;
        let ttl = match *latest {
            Some((start, ttl)) if start > arrival => ttl,
            _ => {
                let start = Instant::now();
                // An error closes the stream, which frees the entry.
                let ttl = renew().await?;
                *latest = Some((start, ttl));
                ttl
            }
        };
        let is_last_request = Arc::strong_count(&entry) == 2;
        if is_last_request {
            self.0.lock().remove(&id);
        }
        Ok(ttl)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::try_join_all;

    use super::*;

    #[tokio::test]
    async fn repeats_share_the_next_renewal_but_not_the_current_one() {
        let merger = RenewalMerger::default();
        let renewals = Cell::new(0);
        let requests = [7, 7, 8, 7, 7].map(|id| {
            merger.renew(id, || async {
                let serial = renewals.replace(renewals.get() + 1);
                tokio::task::yield_now().await;
                Ok(Some(serial))
            })
        });
        assert_eq!(try_join_all(requests).await.expect("renewed"), [0, 2, 1, 2, 2].map(Some));
        assert!(merger.0.lock().is_empty());
    }
}
