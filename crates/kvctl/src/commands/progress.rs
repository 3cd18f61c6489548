//! Signs of life for requests that take long. They are drawn on a terminal alone, and vanish at the end.

use std::pin::pin;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::timeout;

const TICK: Duration = Duration::from_millis(100);
/// Time for which [`during`] shows nothing, so that a quick command does not flicker.
const QUICK: Duration = Duration::from_millis(300);

/// Shows how many of `total` bytes are done.
pub(crate) fn of_bytes(total: u64) -> ProgressBar {
    styled(ProgressBar::new(total), "{bytes} / {total_bytes} [{bar:40}] {percent}% {bytes_per_sec}")
}

/// Shows how many keys are done.
pub(crate) fn of_keys() -> ProgressBar {
    spinner("{spinner} {human_pos} keys, {elapsed}")
}

/// Shows for how long something is under way.
pub(crate) fn busy(what: String) -> ProgressBar {
    spinner("{spinner} {msg} {elapsed}").with_message(what)
}

/// Shows for how long `work` is under way, if it takes long. It must print nothing.
pub(crate) async fn during<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(done) = timeout(QUICK, &mut work).await {
        return done;
    }
    let _sign = busy(what.to_owned());
    work.await
}

fn spinner(template: &str) -> ProgressBar {
    let bar = styled(ProgressBar::new_spinner(), template);
    bar.enable_steady_tick(TICK);
    bar
}

fn styled(bar: ProgressBar, template: &str) -> ProgressBar {
    // A template that does not parse changes the look alone.
    let style = ProgressStyle::with_template(template);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_finish(ProgressFinish::AndClear)
}
