//! Waiting for a condition with a deadline.
//!
//! A condition has three outcomes. `Ok` ends the wait. An ordinary error means "not yet", and the check is
//! repeated. An error that is marked as [`Wrong`] fails the wait at once, because a later success would hide
//! it:
//!
//! ```text
//! let pairs = read(member).await?;                  // not yet: the member may have no leader
//! require!(pairs.len() == 1, "the key is lost");    // wrong: this answer must never be given
//! ```

use std::fmt;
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

/// The shortest time between two checks of a condition.
pub(crate) const INTERVAL: Duration = Duration::from_millis(10);
/// The longest time between two checks in [`until`].
const INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Marks an error that waiting cannot put right, such as a lost write or a request that had to be refused.
#[derive(Debug)]
pub struct Wrong;

impl fmt::Display for Wrong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this must never happen")
    }
}

/// As [`anyhow::ensure!`] with a message, but marks the error as [`Wrong`].
#[macro_export]
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(::anyhow::anyhow!($($message)+).context($crate::wait::Wrong));
        }
    };
}

/// Waits until `condition` returns a value. After `deadline`, fails with `what` and the last error. Fails at
/// once if an error is [`Wrong`].
///
/// Many conditions start a program or fetch `/metrics`, so the checks back off: each pause is a quarter of
/// the time waited so far, between 10 and 200 ms.
pub fn until<T, F, Fut>(
    what: &str,
    deadline: Duration,
    condition: F,
) -> impl Future<Output = Result<T>>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    poll(what, deadline, INTERVAL_MAX, condition)
}

/// As [`until`], but checks every 10 ms. Use it when the test must react promptly, or when the checks
/// themselves generate the load that the test needs.
pub fn closely_until<T, F, Fut>(
    what: &str,
    deadline: Duration,
    condition: F,
) -> impl Future<Output = Result<T>>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    poll(what, deadline, INTERVAL, condition)
}

async fn poll<T, F, Fut>(
    what: &str,
    deadline: Duration,
    interval_max: Duration,
    mut condition: F,
) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let start = Instant::now();
    loop {
        match condition().await {
            Ok(value) => return Ok(value),
            Err(reason) if reason.is::<Wrong>() => {
                return Err(reason.context(format!("waiting for {what}")));
            }
            Err(reason) if start.elapsed() >= deadline => {
                bail!("waited {deadline:?} for {what}: {reason:#}")
            }
            Err(_) => tokio::time::sleep((start.elapsed() / 4).clamp(INTERVAL, interval_max)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use anyhow::ensure;

    use super::*;

    #[tokio::test]
    async fn only_a_wrong_answer_ends_the_wait_early_even_from_an_inner_wait() {
        let checks = Cell::new(0);
        let check = || async {
            checks.set(checks.get() + 1);
            ensure!(checks.get() >= 3, "not yet");
            require!(checks.get() > 3, "a lost write");
            Ok(())
        };
        let result = until("the outer", DEADLINE, || until("the inner", DEADLINE, check)).await;
        let error = result.expect_err("the third check is wrong");
        assert!(format!("{error:#}").ends_with("a lost write"), "{error:#}");
        assert_eq!(checks.get(), 3);
    }
}
