//! Remembers the peers to which new connections fail because of TLS.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long attempts must keep failing before they are reported. A single failure means little, because a
/// peer that is exiting may close a connection just after the handshake.
const PERSISTENT_FAILURE_DURATION_MIN: Duration = Duration::from_secs(1);
/// A peer's recorded TLS failures are forgotten after this long without a connection attempt. Probes of
/// connected members are more frequent, so their failures do not expire.
const FAILURE_STREAK_TTL: Duration = Duration::from_secs(15);

/// The reason why a peer that is reachable cannot be used.
#[derive(Clone, Debug)]
pub(super) enum TlsFailure {
    /// The handshake failed, usually because this member refuses the peer's certificate.
    Handshake(String),
    /// The peer sent an alert.
    Rejected(String),
    /// The peer finished the handshake and then closed the connection. It does so if this member's
    /// certificate does not match its source address.
    Closed,
}

struct FailureStreak {
    failure: TlsFailure,
    first: Instant,
    last: Instant,
}

/// The current streak of failures for each peer URL.
#[derive(Default)]
pub(super) struct PeerTlsFailures(Mutex<BTreeMap<String, FailureStreak>>);

impl PeerTlsFailures {
    /// Records an attempt. `failure` is `None` if it succeeded, or if the peer was unreachable.
    pub(super) fn record(&self, url: &str, failure: Option<TlsFailure>) {
        let mut streaks = self.0.lock();
        streaks.retain(|_, streak| streak.last.elapsed() < FAILURE_STREAK_TTL);
        let last = Instant::now();
        let first = streaks.remove(url).map_or(last, |streak| streak.first);
        if let Some(failure) = failure {
            streaks.insert(url.to_owned(), FailureStreak { failure, first, last });
        }
    }

    /// Returns each URL whose attempts keep failing, with its latest failure.
    pub(super) fn persistent_failures(&self) -> Vec<(String, TlsFailure)> {
        (self.0.lock().iter())
            .filter(|(_, it)| {
                it.last - it.first >= PERSISTENT_FAILURE_DURATION_MIN
                    && it.last.elapsed() < FAILURE_STREAK_TTL
            })
            .map(|(url, streak)| (url.clone(), streak.failure.clone()))
            .collect()
    }
}
