//! Says on standard error when no server answers, and when one does again.

use std::io::{self, Write as _};
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// A time without a server.
#[derive(Default)]
pub(crate) struct Outage {
    since: Option<Instant>,
    reason: String,
    is_told: bool,
}

impl Outage {
    /// Time after which a silence is told. Most are shorter, such as a change of leader.
    const LONG: Duration = Duration::from_secs(2);

    pub(crate) fn begins(&mut self, reason: impl ToString) {
        self.since.get_or_insert_with(Instant::now);
        self.reason = reason.to_string();
    }

    pub(crate) fn ends(&mut self) {
        if self.is_told {
            notify("Connected: no change was missed.");
        }
        *self = Outage::default();
    }

    /// Waits for `request`, and tells a silence that lasts long during it.
    pub(crate) async fn during<T>(&mut self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        loop {
            tokio::select! {
                response = &mut request => return response,
                () = self.tell() => {}
            }
        }
    }

    /// Waits until a silence has lasted long, and tells the reason once. Safe to cancel.
    pub(crate) async fn tell(&mut self) {
        match self.since {
            Some(since) if !self.is_told => {
                sleep_until(since + Self::LONG).await;
                notify(&format!("Waiting for a server: {}", self.reason));
                self.is_told = true;
            }
            _ => std::future::pending().await,
        }
    }
}

/// Writes a line to standard error.
pub(crate) fn notify(line: &str) {
    // Without standard error nobody reads it.
    drop(writeln!(io::stderr(), "{line}"));
}
