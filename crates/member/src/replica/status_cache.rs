//! Briefly caches the status of all members.

use std::sync::Arc;
use std::time::Instant;

use kvd_api::member_status::PolledMember;
use kvd_state::error::Result;
use tokio::sync::Mutex;

use crate::limits;

/// Caches the status of all members for [`limits::MEMBER_STATUS_MAX_AGE`], so that many open web UI pages
/// cause no more peer requests than one.
#[derive(Default)]
pub(crate) struct StatusCache {
    last: Mutex<Option<(Instant, Arc<[PolledMember]>)>>,
}

impl StatusCache {
    /// Returns the cached status if it is fresh, and otherwise the result of `fetch`. One caller fetches at a
    /// time.
    pub(crate) async fn get(
        &self,
        fetch: impl Future<Output = Result<Arc<[PolledMember]>>>,
    ) -> Result<Arc<[PolledMember]>> {
        let mut last = self.last.lock().await;
        if let Some((taken, statuses)) = &*last
            && taken.elapsed() < limits::MEMBER_STATUS_MAX_AGE
        {
            return Ok(Arc::clone(statuses));
        }
        let statuses = fetch.await?;
        // Measure the age from the end of the fetch. Otherwise callers that queued behind a request to an
        // unreachable member would each ask it again.
        *last = Some((Instant::now(), Arc::clone(&statuses)));
        Ok(statuses)
    }
}
