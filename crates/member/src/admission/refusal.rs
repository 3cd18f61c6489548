//! Counts and logs the causes of `too many requests`. Clients match that text, so it cannot name them.

use std::time::Duration;

use kvd_api::error::WireError;
use kvd_base::log_limit::LogLimit;
use kvd_telemetry::metrics::REFUSALS;

static LINES: LogLimit = LogLimit::new(1, Duration::from_secs(10));

/// The cause of a refusal.
#[derive(Clone, Copy, Debug)]
pub enum Overload {
    /// The request got no memory in time.
    Memory,
    /// The connection holds too much while memory is short.
    Streams,
    /// The write got no turn in time.
    Writes,
    /// The client is above its rate limit.
    RateLimit,
    /// Too many passwords of the connection wait.
    Passwords,
    /// Too many proposals wait for the log.
    Proposals,
    /// Too many committed entries are not applied.
    Apply,
    /// A follower is above its quota until a compaction ends.
    Compaction,
}

impl Overload {
    /// Counts and logs a refusal. Returns the error for the client.
    pub fn into_error(self) -> WireError {
        self.record();
        match self {
            Self::Memory | Self::Streams | Self::Writes | Self::RateLimit => WireError::NoMemory,
            Self::Passwords | Self::Proposals | Self::Apply | Self::Compaction => {
                WireError::TooManyRequests
            }
        }
    }

    /// Counts and logs a refusal.
    pub fn record(self) {
        let (cause, remedy) = match self {
            Self::Memory => ("memory", "list in pages, or raise --memory-limit"),
            Self::Streams => ("streams", "raise --memory-limit"),
            Self::Writes => ("writes", "check the disks and `kvctl top`"),
            Self::RateLimit => ("rate_limit", "see `kvctl limit list`"),
            Self::Passwords => ("passwords", "reuse tokens"),
            Self::Proposals => ("proposals", "check the disks"),
            Self::Apply => ("apply", "check this member's disk"),
            Self::Compaction => ("compaction", "raise the quota"),
        };
        let count = REFUSALS.with_label_values(&[cause]);
        count.inc();
        if LINES.allows(cause) {
            tracing::warn!(cause, total = count.get(), remedy, "too many requests");
        }
    }
}
