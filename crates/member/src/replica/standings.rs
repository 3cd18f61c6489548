//! The last look at all members, shared by the callers of a short time.

use std::sync::Arc;
use std::time::Instant;

use kvd_api::standing::Standing;
use kvd_state::error::Result;
use tokio::sync::Mutex;

use crate::limits;

/// Keeps the last look at all members for [`limits::STANDING_FRESH`], so that many open pages cost
/// the other members no more than one.
#[derive(Default)]
pub(crate) struct Standings {
    last: Mutex<Option<(Instant, Arc<[Standing]>)>>,
}

impl Standings {
    /// Returns the last look if it is fresh, else the result of `look`. One caller looks at a time.
    ///
    /// Errors: those of `look`.
    pub(crate) async fn get(
        &self,
        look: impl Future<Output = Result<Arc<[Standing]>>>,
    ) -> Result<Arc<[Standing]>> {
        let mut last = self.last.lock().await;
        if let Some((taken, standings)) = &*last
            && taken.elapsed() < limits::STANDING_FRESH
        {
            return Ok(Arc::clone(standings));
        }
        let standings = look.await?;
        // The time at the end of the look counts. A caller that waited for a silent member would
        // otherwise ask that member again.
        *last = Some((Instant::now(), Arc::clone(&standings)));
        Ok(standings)
    }
}
