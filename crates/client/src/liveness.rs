//! Notices a member that has fallen silent: it is paused, or its machine or network is gone.
//!
//! Such a member closes no connection, and servers forbid frequent HTTP/2 pings. So a request or a watch that
//! has heard nothing for a second sends a health check. Any byte from the member counts as a response.
//!
//! ```text
//!   last byte ── 1 s ──▶ health check ── 0.2 s ──▶ another endpoint answers one ── 0.2 s ──▶ silent
//! ```
//! A member is given up only for one that answers. So a client with one endpoint sends no such check, and a
//! client that is cut off or paused itself keeps its connections.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

/// Time without a byte after which a member gets a health check.
const QUIET: Duration = Duration::from_secs(1);
/// Time before and after the check of another endpoint, besides a round trip.
const ANSWER: Duration = Duration::from_millis(200);
/// The slowest upload that is expected. A health check waits behind the requests that were sent before it.
const BYTES_PER_SECOND_MIN: f64 = 64_000.0;

/// The signs of life on one connection.
#[derive(Debug)]
pub(crate) struct Liveness {
    last_read: Mutex<Instant>,
    round_trip: OnceLock<Duration>,
    /// Size of the requests that wait for their answers.
    unanswered_bytes: AtomicUsize,
    /// Locked by the caller that sends the health checks for all.
    is_silent: tokio::sync::Mutex<bool>,
}

/// A request that waits for its response.
pub(crate) struct Unanswered<'a> {
    liveness: &'a Liveness,
    bytes: usize,
}

impl Liveness {
    pub(crate) fn new() -> Liveness {
        Liveness {
            last_read: Mutex::new(Instant::now()),
            round_trip: OnceLock::new(),
            unanswered_bytes: AtomicUsize::new(0),
            is_silent: tokio::sync::Mutex::new(false),
        }
    }

    fn last_read(&self) -> MutexGuard<'_, Instant> {
        self.last_read.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the member has sent something.
    pub(crate) fn note_read(&self) {
        *self.last_read() = Instant::now();
    }

    /// Notes the time that the connection's first response took.
    pub(crate) fn note_round_trip(&self, time: Duration) {
        self.round_trip.get_or_init(|| time);
    }

    /// Counts a request of `bytes` until the returned value is dropped.
    pub(crate) fn note_request(&self, bytes: usize) -> Unanswered<'_> {
        self.unanswered_bytes.fetch_add(bytes, Ordering::Relaxed);
        Unanswered { liveness: self, bytes }
    }

    /// Returns when the member is silent. `check` sends it a health check, and `check_others` returns when
    /// another endpoint has answered one.
    pub(crate) async fn silence<A, B>(&self, check: impl Fn() -> A, check_others: impl Fn() -> B)
    where
        A: Future,
        B: Future,
    {
        // Most requests end in this time, and never wait for the lock.
        sleep(ANSWER).await;
        let mut is_silent = self.is_silent.lock().await;
        while !*is_silent {
            let last_read = *self.last_read();
            let is_quiet = || *self.last_read() == last_read;
            sleep_until(last_read + QUIET).await;
            if !is_quiet() {
                continue;
            }
            let wait = ANSWER + self.round_trip.get().copied().unwrap_or_default();
            let bytes = self.unanswered_bytes.load(Ordering::Relaxed);
            let upload = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN);
            let overtaken = async {
                sleep(upload + wait).await;
                check_others().await;
                sleep(wait).await;
            };
            tokio::select! {
                biased;
                // A check that fails is no silence: the requests on a broken connection fail, too.
                _ = check() => self.note_read(),
                () = overtaken => *is_silent = is_quiet(),
            }
        }
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.liveness.unanswered_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// Returns the milliseconds until a member that answers no check is given up for one that does.
    async fn time_to_silence(liveness: &Liveness) -> u128 {
        let begun = Instant::now();
        liveness.silence(pending::<()>, || ready(())).await;
        begun.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_given_up_only_for_one_that_answers() {
        let liveness = Liveness::new();
        let answers = liveness.silence(|| ready(()), || ready(()));
        assert!(timeout(LONG, answers).await.is_err());
        let all_are_silent = liveness.silence(pending::<()>, pending::<()>);
        assert!(timeout(LONG, all_are_silent).await.is_err());
        assert_eq!(time_to_silence(&Liveness::new()).await, 1_400);
    }

    #[tokio::test(start_paused = true)]
    async fn long_transfers_are_no_silence() {
        let uploading = Liveness::new();
        let _request = uploading.note_request(640_000);
        assert_eq!(time_to_silence(&uploading).await, 11_400);

        let downloading = Liveness::new();
        let download = async {
            for _ in 0..10 {
                sleep(Duration::from_millis(1_100)).await;
                downloading.note_read();
            }
        };
        let (time, ()) = tokio::join!(time_to_silence(&downloading), download);
        assert_eq!(time, 12_400);
    }
}
