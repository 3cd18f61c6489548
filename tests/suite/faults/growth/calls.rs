//! Requests that tolerate a slow machine, on which an overloaded member lets some of them time out.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use kvd_client::Client;
use kvd_tests::member::Member;
use kvd_tests::wait;

pub const DEADLINE: Duration = Duration::from_secs(300);
const BUSY_ERRORS: [&str; 4] = ["timed out", "too many requests", "leader changed", "no leader"];

pub fn connect(member: &Member) -> Result<Client> {
    Ok(Client::builder([member.client_url()]).request_timeout(DEADLINE).build()?)
}

pub fn kvctl(member: &Member, arguments: &[&str]) -> Result<()> {
    let output = member.kvctl(&[&["--command-timeout=300s"], arguments].concat())?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Makes a call for each of `numbers`, many at a time.
pub async fn call_each<T, E: Into<anyhow::Error>>(
    numbers: Range<u64>,
    call: impl AsyncFn(u64) -> Result<T, E>,
) -> Result<Vec<T>> {
    let calls = stream::iter(numbers).map(|number| call(number));
    calls.buffer_unordered(250).try_collect().await.map_err(Into::into)
}

/// Repeats `call` while the cluster is too busy for it. An attempt that has timed out may still take effect.
pub async fn retry_if_busy<T, E: Into<anyhow::Error>, F: Future<Output = Result<T, E>>>(
    call: impl Fn() -> F,
) -> Result<T> {
    wait::until("a busy cluster", DEADLINE, || async {
        match call().await.map_err(Into::into) {
            Err(error) if BUSY_ERRORS.iter().any(|it| error.to_string().contains(it)) => Err(error),
            result => Ok(result),
        }
    })
    .await?
}

/// Like [`retry_if_busy`], for a call that fails with `done_error` if an earlier attempt has taken effect.
pub async fn apply_once<T, E: Into<anyhow::Error>, F: Future<Output = Result<T, E>>>(
    done_error: &str,
    call: impl Fn() -> F,
) -> Result<()> {
    match retry_if_busy(call).await {
        Err(error) if !error.to_string().contains(done_error) => Err(error),
        _ => Ok(()),
    }
}
