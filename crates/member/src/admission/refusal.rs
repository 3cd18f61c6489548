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
    pub fn refuse(self) -> WireError {
        use WireError::{NoMemory, TooManyRequests};
        let (error, cause, remedy) = match self {
            Self::Memory => (NoMemory, "memory", "list in pages, or raise --memory-limit"),
            Self::Streams => (NoMemory, "streams", "raise --memory-limit"),
            Self::Writes => (NoMemory, "writes", "check the disks and `kvctl top`"),
            Self::RateLimit => (NoMemory, "rate_limit", "see `kvctl limit list`"),
            Self::Passwords => (TooManyRequests, "passwords", "reuse tokens"),
            Self::Proposals => (TooManyRequests, "proposals", "check the disks"),
            Self::Apply => (TooManyRequests, "apply", "check this member's disk"),
            Self::Compaction => (TooManyRequests, "compaction", "raise the quota"),
        };
        let count = REFUSALS.with_label_values(&[cause]);
        count.inc();
        if LINES.allows(cause) {
            tracing::warn!(cause, total = count.get(), remedy, "too many requests");
        }
        error
    }
}
