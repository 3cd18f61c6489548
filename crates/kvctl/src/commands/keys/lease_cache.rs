//! Looks up many leases at a time, so that a distant cluster does not cost a round trip for each.

use std::collections::{HashMap, HashSet};

use futures_util::future::join_all;
use kvd_client::{Client, Result};

const CONCURRENT_LOOKUPS_MAX: usize = 64;

/// The granted TTL of each lease that has been looked up, or `None` if it has expired.
#[derive(Default)]
pub(crate) struct LeaseCache(HashMap<i64, Option<i64>>);

impl LeaseCache {
    /// Looks up those of `ids` that are not cached. The ID 0 stands for no lease.
    pub(crate) async fn load(
        &mut self,
        client: &Client,
        ids: impl Iterator<Item = i64>,
    ) -> Result<()> {
        let ids: HashSet<i64> = ids.filter(|id| *id != 0 && !self.0.contains_key(id)).collect();
        let ids = Vec::from_iter(ids);
        for batch in ids.chunks(CONCURRENT_LOOKUPS_MAX) {
            let lookups = batch.iter().map(|id| client.lease_time_to_live(*id, false));
            let responses = join_all(lookups).await;
            for (&id, response) in batch.iter().zip(responses) {
                let lease = match response {
                    Ok(lease) => lease,
                    // A rate limit refuses or delays the end of a batch, but admits one request at a time.
                    Err(_) => client.lease_time_to_live(id, false).await?,
                };
                self.0.insert(id, (lease.ttl >= 0).then_some(lease.granted_ttl));
            }
        }
        Ok(())
    }

    /// Returns `None` if the lease has expired or was not loaded.
    pub(crate) fn granted_ttl(&self, id: i64) -> Option<i64> {
        *self.0.get(&id)?
    }
}
