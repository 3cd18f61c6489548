//! Progress indicators for slow requests. They appear only on a terminal, and are erased at the end.

use std::pin::pin;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::timeout;

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which [`with_spinner`] shows nothing, so that a quick command does not flicker.
const SPINNER_DELAY: Duration = Duration::from_millis(300);

/// Returns a progress bar for a transfer of `total` bytes.
pub(crate) fn byte_progress_bar(total: u64) -> ProgressBar {
    apply_template(
        ProgressBar::new(total),
        "{bytes} / {total_bytes} [{bar:40}] {percent}% {bytes_per_sec}",
    )
}

/// Returns a spinner that shows the number of keys processed and the elapsed time.
pub(crate) fn key_progress_bar() -> ProgressBar {
    spinner("{spinner} {human_pos} keys, {elapsed}")
}

/// Returns a spinner that shows `message` and the elapsed time.
pub(crate) fn elapsed_time_spinner(message: String) -> ProgressBar {
    spinner("{spinner} {msg} {elapsed}").with_message(message)
}

/// Shows a spinner while `work` runs, unless it finishes quickly. `work` must print nothing.
pub(crate) async fn with_spinner<T>(message: &str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(done) = timeout(SPINNER_DELAY, &mut work).await {
        return done;
    }
    let _spinner = elapsed_time_spinner(message.to_owned());
    work.await
}

fn spinner(template: &str) -> ProgressBar {
    let bar = apply_template(ProgressBar::new_spinner(), template);
    bar.enable_steady_tick(REDRAW_INTERVAL);
    bar
}

fn apply_template(bar: ProgressBar, template: &str) -> ProgressBar {
    // Fall back to the default style if the template is invalid, because only the appearance is affected.
    let style = ProgressStyle::with_template(template);
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_finish(ProgressFinish::AndClear)
}
