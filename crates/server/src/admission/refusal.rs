//! Counts and logs the causes of `too many requests`. Clients match that text, so it cannot name them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvd_api::error::WireError;
use parking_lot::Mutex;

use crate::telemetry::metrics::REFUSALS;

/// Time between two log lines for one cause.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

static LOGGED_AT: Mutex<BTreeMap<&str, Instant>> = Mutex::new(BTreeMap::new());

/// The cause of a refusal.
#[derive(Clone, Copy, Debug)]
pub enum Overload {
    /// The request got no memory in time.
    Memory,
    /// The connection keeps too much while the memory is exhausted.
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
        let mut logged_at = LOGGED_AT.lock();
        if logged_at
            .get(cause)
            .is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
        {
            logged_at.insert(cause, Instant::now());
            tracing::warn!(cause, total = count.get(), remedy, "too many requests");
        }
        error
    }
}
