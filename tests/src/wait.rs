//! Waiting for a condition with a deadline.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// The usual limit for anything that a test expects to happen. It is generous, so that a busy machine does
/// not fail a test. A test that checks how fast something happens defines its own limit.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// A shorter limit, for steps that are usually quick.
pub const SHORT_DEADLINE: Duration = Duration::from_secs(30);
/// A longer limit, for slow steps such as repairs.
pub const LONG_DEADLINE: Duration = Duration::from_secs(90);

/// Time between two checks of a condition.
pub(crate) const INTERVAL: Duration = Duration::from_millis(10);

/// Waits until `condition` returns a value.
///
/// Errors: after `deadline`, with `what` and the last error of `condition`.
pub async fn until<T, F, Fut>(what: &str, deadline: Duration, mut condition: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let end = Instant::now() + deadline;
    loop {
        match condition().await {
            Ok(value) => return Ok(value),
            Err(reason) if Instant::now() >= end => {
                bail!("waited {deadline:?} for {what}: {reason:#}")
            }
            Err(_) => tokio::time::sleep(INTERVAL).await,
        }
    }
}
