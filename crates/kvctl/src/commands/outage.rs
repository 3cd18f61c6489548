//! Reports on standard error when no server responds, and when the connection is restored.

use std::io::{self, Write as _};
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Tracks a period in which no server responds.
#[derive(Default)]
pub(crate) struct Outage {
    since: Option<Instant>,
    reason: String,
    is_reported: bool,
}

impl Outage {
    /// Shorter outages, such as a leader change, are not reported.
    const REPORT_DELAY: Duration = Duration::from_secs(2);

    pub(crate) fn begin(&mut self, reason: impl ToString) {
        self.since.get_or_insert_with(Instant::now);
        self.reason = reason.to_string();
    }

    pub(crate) fn end(&mut self) {
        if self.is_reported {
            notify("Connected: no change was missed.");
        }
        *self = Outage::default();
    }

    /// Waits for `request`, and meanwhile reports the outage if it lasts long enough.
    pub(crate) async fn report_while_awaiting<T>(&mut self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        loop {
            tokio::select! {
                response = &mut request => return response,
                () = self.report_when_due() => {}
            }
        }
    }

    /// Waits until the outage has lasted long enough, then reports its reason once. Safe to cancel.
    pub(crate) async fn report_when_due(&mut self) {
        match self.since {
            Some(since) if !self.is_reported => {
                sleep_until(since + Self::REPORT_DELAY).await;
                notify(&format!("Waiting for a server: {}", self.reason));
                self.is_reported = true;
            }
            _ => std::future::pending().await,
        }
    }
}

/// Writes a line to standard error.
pub(crate) fn notify(line: &str) {
    // A failed write to standard error cannot be reported anywhere.
    drop(writeln!(io::stderr(), "{line}"));
}
