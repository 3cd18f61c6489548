//! A watch that survives the loss of the leader, and reports on standard error when no server responds.
//!
//! A member that stays without a leader cancels the watches that require one. This watch then resumes at the
//! next revision, on any endpoint.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use kvd_client::{Error, Watch, WatchOptions, WatchResponse, WatchStream, WatchUpdate, WireError};
use tokio::time::sleep;

use crate::commands::outage::{Outage, notify};

/// Pause before a retry. Without it the loop would spin, because a leaderless member refuses at once.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A watch that reconnects by itself.
pub(crate) struct ResumingWatch {
    stream: WatchStream,
    key: Vec<u8>,
    options: WatchOptions,
    /// The next revision to deliver. 0 means the one after the current revision.
    next: i64,
    /// `None` while the watch is disconnected.
    watch: Option<Watch>,
    outage: Outage,
}

impl ResumingWatch {
    /// Starts a watch at `revision`, or at the next change if that is 0. Like etcdctl, it waits for a server
    /// indefinitely.
    ///
    /// Fails if the server refuses the watch.
    pub(crate) async fn begin(
        stream: &WatchStream,
        key: &[u8],
        options: WatchOptions,
        revision: i64,
    ) -> Result<ResumingWatch, Error> {
        let mut resuming = ResumingWatch {
            stream: stream.clone(),
            key: key.to_vec(),
            options,
            next: revision,
            watch: None,
            outage: Outage::default(),
        };
        resuming.outage.begin("no endpoint is reachable yet");
        let revision = resuming.connect().await?;
        // Confirm the connection, so that the user can tell a watch without events from a server that hangs.
        if io::stderr().is_terminal() {
            notify(&format!("Connected at revision {revision}."));
        }
        Ok(resuming)
    }

    /// Returns the next response. Safe to cancel.
    ///
    /// Fails if the server has ended the watch for good.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let Some(watch) = &mut self.watch else {
                self.connect().await?;
                continue;
            };
            let update = tokio::select! {
                update = watch.next_update() => update,
                () = self.outage.report_when_due() => continue,
            };
            match update {
                Ok(WatchUpdate::Response(response)) => {
                    self.outage.end();
                    // A member that lags may report progress up to an earlier revision.
                    self.next = self.next.max(response.next_revision());
                    return Ok(response);
                }
                Ok(WatchUpdate::Interrupted(error)) => self.outage.begin(error),
                Ok(_) => self.outage.end(),
                Err(error) if is_transient(&error) => {
                    self.outage.begin(error);
                    self.watch = None;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Starts watching at the next undelivered revision. Returns the server's current revision.
    async fn connect(&mut self) -> Result<i64, Error> {
        loop {
            let options = self.options.clone().revision(self.next);
            let started =
                self.outage.report_while_awaiting(self.stream.watch(&self.key, options)).await;
            match started {
                Ok(watch) => {
                    let revision = watch.created().revision;
                    if self.next == 0 {
                        self.next = revision + 1;
                    }
                    self.watch = Some(watch);
                    self.outage.end();
                    return Ok(revision);
                }
                Err(error) if is_transient(&error) => {
                    self.outage.begin(error);
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Reports whether another attempt may succeed, for example because an election is under way.
pub(super) fn is_transient(error: &Error) -> bool {
    error.is_temporary() || error.wire() == Some(WireError::NoLeader)
}
