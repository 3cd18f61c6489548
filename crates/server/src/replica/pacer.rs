//! Slows down a flood of long writes while it delays other clients.
//!
//! [Turns](super::window) keep the queue before the log short. But a flood also saturates the disks and CPUs
//! of all members, and a quiet client waits for those. So the pacer times the requests of connections that do
//! not flood. A slow one limits all floods to [`RATE_MIN`], and each quick one raises that rate a little:
//!
//! ```text
//!   rate     ╱│    ╱│    ╱ no limit
//!          ╱  │  ╱  │  ╱
//!        ╱    │╱    │╱
//!           slow   slow
//! ```
//!
//! The rate doubles after 177 quick requests, so less than 1 % are slow. Beside a client that seldom asks, it
//! grows with time instead. A flood that delays no other client has no limit, and the pacer refuses nothing.
//!
//! Only the bytes of a write above [`FREE_BYTES`] count. A connection floods if it passes [`FREE_RATE`]. The
//! other connections of a client flood if they pass [`CLIENT_FREE_RATE`] together, so more gain nothing.
//!
//! The clients of other members count too. A member with a flood [asks](crate::cluster::delays) for their
//! delays.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvd_api::pb::kvdpeerpb::Delays;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::fair::{ClientId, Turns};

/// Bytes of each write that do not count. So most objects of Kubernetes are never paced.
pub(super) const FREE_BYTES: usize = 8 << 10;
/// Bytes a second that a connection may send without being a flood.
const FREE_RATE: u64 = 1 << 20;
/// The same for all such connections of a client together.
const CLIENT_FREE_RATE: u64 = 2 * FREE_RATE;
/// Time by which a connection or a client may be ahead of its rate.
const FREE_BURST: Duration = Duration::from_secs(1);
/// Most time by which it counts as ahead. So the start of a flood soon stops counting for its client.
const DEBT_MAX: Duration = Duration::from_secs(2);
/// Lowest rate of all floods together, in bytes a second.
const RATE_MIN: u64 = 4 << 20;
/// Rate above which there is no limit.
const RATE_MAX: u64 = 256 << 20;
/// Part of the rate that each quick request adds.
const GROWTH_PART: u64 = 256;
/// Time between two quick requests that doubles the rate.
const GROWTH_TIME: Duration = Duration::from_secs(4);
/// Time after which a flood or a quiet client is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(5);
/// Time for which unused rate is kept. It covers late timers and short bursts.
const SLACK: Duration = Duration::from_millis(50);
/// Longest time that one report for another member covers.
const REPORT_TIME: Duration = Duration::from_millis(100);
/// Most quick requests of one report that count. They take any rate above [`RATE_MAX`].
const REPORTED_MAX: u64 = 2_000;

/// The pacer of a member.
pub(crate) struct Pacer {
    /// True if a connection floods, here or at a member that asks. Short requests read only this otherwise.
    is_timing: AtomicBool,
    /// Signals the start of a flood to the task that asks the other members.
    flood_began: Notify,
    /// Signals a slow request to the reports that are under way.
    was_slow: Notify,
    /// One paced write at a time waits for the rate.
    turns: Arc<Turns>,
    rates: Mutex<Rates>,
}

struct Rates {
    /// The connections with long writes, and their [clients](ClientId::whole).
    writers: HashMap<ClientId, Writer>,
    /// The last removal of idle `writers`.
    swept_at: Instant,
    /// True if one of `writers` floods.
    has_flood: bool,
    /// True if another member has asked for a report since the last removal.
    is_asked: bool,
    /// All timed requests of this member's quiet clients.
    delays: Delays,
    /// The rate of floods and the time of its last change. `None` for no limit.
    limit: Option<(u64, Instant)>,
    /// The time until which the paced writes use up that rate.
    paid_until: Instant,
}

/// The long writes of a connection or a client.
struct Writer {
    /// The time until which they use up its free rate.
    paid_until: Instant,
    /// The time of the last one that was part of a flood.
    flooded_at: Option<Instant>,
}

impl Writer {
    fn has_flooded(&self, now: Instant) -> bool {
        self.flooded_at.is_some_and(|at| now < at + FORGET_AFTER)
    }
}

impl Rates {
    fn is_over_free_rate(&self, writer: ClientId, now: Instant) -> bool {
        (self.writers.get(&writer)).is_some_and(|it| it.paid_until > now + FREE_BURST)
    }

    /// Returns true if a connection is part of a flood, so that its own delays must not count.
    fn floods(&self, client: ClientId, now: Instant) -> bool {
        let is_of_flood = || self.is_over_free_rate(client.whole(), now);
        (self.writers.get(&client)).is_some_and(|it| it.has_flooded(now) || is_of_flood())
    }

    /// Charges `time` to the free rate of a connection or a client.
    fn charge(&mut self, writer: ClientId, time: Duration, now: Instant) -> &mut Writer {
        let writer = self.writers.entry(writer).or_insert(Writer {
            paid_until: now,
            flooded_at: None,
        });
        writer.paid_until = (now.max(writer.paid_until) + time).min(now + DEBT_MAX);
        writer
    }

    fn rate(&self, now: Instant) -> Option<u64> {
        let current = self.limit.filter(|(_, at)| now < *at + FORGET_AFTER);
        current.map(|(rate, _)| rate)
    }

    /// Returns the rate after a quick request.
    fn grown_rate(&self, now: Instant) -> Option<u64> {
        let (rate, (_, changed_at)) = (self.rate(now)?, self.limit?);
        let by_time = rate as f64 * (now - changed_at).div_duration_f64(GROWTH_TIME);
        Some(rate + (rate / GROWTH_PART).max(by_time as u64))
    }

    /// Changes the rate after the request of a quiet client.
    fn adjust(&mut self, is_slow: bool, now: Instant) {
        if is_slow && self.has_flood && self.rate(now).is_none() {
            tracing::info!("large writes delay other clients: slowing down the large writes");
        }
        let rate = match is_slow {
            true => Some(RATE_MIN),
            false => self.grown_rate(now),
        };
        self.limit = rate.filter(|rate| *rate <= RATE_MAX).map(|it| (it, now));
    }
}

fn duration(bytes: u64, rate: u64) -> Duration {
    Duration::from_micros(bytes * 1_000_000 / rate)
}

impl Pacer {
    pub(super) fn new() -> Pacer {
        Pacer {
            is_timing: AtomicBool::new(false),
            flood_began: Notify::new(),
            was_slow: Notify::new(),
            turns: Turns::new(1, 1),
            rates: Mutex::new(Rates {
                writers: HashMap::new(),
                swept_at: Instant::now(),
                has_flood: false,
                is_asked: false,
                delays: Delays::default(),
                limit: None,
                paid_until: Instant::now(),
            }),
        }
    }

    /// Waits until a write with so many `bytes` above [`FREE_BYTES`] may go on, but at most for half of the
    /// `time_limit` of its call. Returns true if it was paced.
    pub(super) async fn pace(
        &self,
        client: ClientId,
        bytes: u64,
        time_limit: Option<Duration>,
    ) -> bool {
        if !self.count(client, bytes) {
            return false;
        }
        let paced = async {
            let _turn = self.turns.take(client, 1, bytes).await;
            if let Some(start) = self.reserve(bytes) {
                sleep_until(start).await;
            }
        };
        // The write goes on in both cases.
        let _in_time = timeout(time_limit.unwrap_or(Duration::MAX) / 2, paced).await;
        true
    }

    /// Counts a long write. Returns true if it must be paced.
    fn count(&self, client: ClientId, bytes: u64) -> bool {
        let (mut rates, now) = (self.rates.lock(), Instant::now());
        self.sweep(&mut rates, now);
        let floods_alone = rates.is_over_free_rate(client, now) || self.turns.waiting(client) > 0;
        let floods = floods_alone || rates.is_over_free_rate(client.whole(), now);
        let connection = rates.charge(client, duration(bytes, FREE_RATE), now);
        if floods {
            connection.flooded_at = Some(now);
        }
        // A connection that floods alone leaves the client's free rate to the others.
        if !floods_alone {
            rates.charge(client.whole(), duration(bytes, CLIENT_FREE_RATE), now);
        }
        if floods && !rates.has_flood {
            rates.has_flood = true;
            self.is_timing.store(true, Ordering::Relaxed);
            self.flood_began.notify_one();
        }
        floods && rates.rate(now).is_some()
    }

    /// Charges a paced write. Returns the time of its start, or `None` if there is no limit.
    fn reserve(&self, bytes: u64) -> Option<Instant> {
        let (mut rates, now) = (self.rates.lock(), Instant::now());
        let (rate, start) = (rates.rate(now)?, rates.paid_until);
        rates.paid_until = (start + SLACK).max(now) + duration(bytes, rate) - SLACK;
        Some(start).filter(|start| *start > now)
    }

    /// Forgets idle connections, at most once in [`FREE_BURST`].
    fn sweep(&self, rates: &mut Rates, now: Instant) {
        if now >= rates.swept_at + FREE_BURST {
            rates.swept_at = now;
            (rates.writers).retain(|_, it| it.paid_until + FREE_BURST > now || it.has_flooded(now));
            rates.has_flood = rates.writers.values().any(|it| it.has_flooded(now));
            let is_timing = std::mem::take(&mut rates.is_asked) || rates.has_flood;
            self.is_timing.store(is_timing, Ordering::Relaxed);
        }
    }

    /// Returns true if requests need to be [observed](Pacer::observe).
    pub(super) fn is_timing(&self) -> bool {
        self.is_timing.load(Ordering::Relaxed)
    }

    /// Notes that a request of `client` has ended, and if it was slow.
    pub(super) fn observe(&self, client: ClientId, is_slow: bool) {
        let (mut rates, now) = (self.rates.lock(), Instant::now());
        self.sweep(&mut rates, now);
        if rates.floods(client, now) || self.turns.waiting(client) > 0 {
            return;
        }
        rates.adjust(is_slow, now);
        if is_slow {
            rates.delays.slow += 1;
            self.was_slow.notify_waiters();
        } else {
            rates.delays.quick += 1;
        }
    }

    /// Returns true if a connection of this member floods.
    pub(crate) fn has_flood(&self) -> bool {
        let mut rates = self.rates.lock();
        self.sweep(&mut rates, Instant::now());
        rates.has_flood
    }

    /// Waits until a connection of this member floods.
    pub(crate) async fn wait_for_flood(&self) {
        while !self.has_flood() {
            self.flood_began.notified().await;
        }
    }

    /// Counts requests for another member, until one is slow or [`REPORT_TIME`] has passed.
    pub(crate) async fn report(&self) -> Delays {
        let was_slow = self.was_slow.notified();
        let before = {
            let mut rates = self.rates.lock();
            rates.is_asked = true;
            self.is_timing.store(true, Ordering::Relaxed);
            rates.delays
        };
        // The counts tell which has happened.
        let _in_time = timeout(REPORT_TIME, was_slow).await;
        let after = self.rates.lock().delays;
        Delays {
            quick: after.quick - before.quick,
            slow: after.slow - before.slow,
        }
    }

    /// Notes the [report](Pacer::report) of another member.
    pub(crate) fn observe_report(&self, delays: Delays) {
        let (mut rates, now) = (self.rates.lock(), Instant::now());
        match delays.slow {
            0 => (0..delays.quick.min(REPORTED_MAX)).for_each(|_| rates.adjust(false, now)),
            _ => rates.adjust(true, now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the whole seconds that 18 writes of a quarter of the lowest rate take.
    async fn seconds_of_flood(pacer: &Pacer, client: ClientId) -> u64 {
        let started = Instant::now();
        for _ in 0..18 {
            pacer.pace(client, RATE_MIN / 4, None).await;
        }
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_paced_only_while_it_delays_another_connection() {
        let (pacer, noisy, quiet) = (Pacer::new(), ClientId::of(1, 1), ClientId::of(1, 2));
        assert!(!pacer.is_timing());
        assert_eq!(seconds_of_flood(&pacer, noisy).await, 0);
        assert!(pacer.is_timing());
        pacer.observe(noisy, true);
        pacer.observe(quiet, false);
        assert_eq!(seconds_of_flood(&pacer, noisy).await, 0);

        pacer.observe(quiet, true);
        assert!(!pacer.count(quiet, 100_000), "one long write is no flood");
        assert_eq!(seconds_of_flood(&pacer, noisy).await, 4);
        pacer.observe(quiet, true);
        (0..177).for_each(|_| pacer.observe(quiet, false));
        assert_eq!(seconds_of_flood(&pacer, noisy).await, 2);

        tokio::time::sleep(FORGET_AFTER).await;
        assert_eq!(seconds_of_flood(&pacer, noisy).await, 0);
        tokio::time::sleep(FORGET_AFTER).await;
        pacer.observe(quiet, false);
        assert!(!pacer.is_timing() && pacer.rates.lock().writers.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_paced_for_the_clients_of_another_member() {
        let (flooded, other) = (Pacer::new(), Pacer::new());
        let (noisy, quiet) = (ClientId::of(1, 1), ClientId::of(2, 1));
        assert_eq!(seconds_of_flood(&flooded, noisy).await, 0);
        flooded.wait_for_flood().await;
        for (is_slow, requests, seconds) in [(false, 1, 0), (true, 1, 4), (false, 1_100, 0)] {
            let observing = async {
                assert!(other.is_timing());
                (0..requests).for_each(|_| other.observe(quiet, is_slow));
            };
            let (delays, ()) = tokio::join!(biased; other.report(), observing);
            flooded.observe_report(delays);
            assert_eq!(seconds_of_flood(&flooded, noisy).await, seconds);
        }
        for _ in 0..2 {
            tokio::time::sleep(FORGET_AFTER).await;
            other.observe(quiet, false);
        }
        assert!(!other.is_timing() && !flooded.has_flood());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_gains_nothing_by_new_connections() {
        let (pacer, started) = (Pacer::new(), Instant::now());
        for connection in 0..20 {
            pacer.observe(ClientId::of(2, 0), true);
            let noisy = ClientId::of(1, connection);
            pacer.pace(noisy, RATE_MIN / 4, None).await;
        }
        assert_eq!(started.elapsed().as_secs(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loader_with_many_connections_does_not_slow_itself_down() {
        let pacer = Pacer::new();
        let connections = || (0..16).map(|connection| ClientId::of(1, connection));
        for _ in 0..100 {
            for loader in connections().cycle().take(128) {
                assert!(!pacer.pace(loader, 22_000, None).await);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            connections().for_each(|loader| pacer.observe(loader, true));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_modest_writer_passes_a_flood_of_its_own_address() {
        let (pacer, noisy, modest) = (Pacer::new(), ClientId::of(1, 1), ClientId::of(1, 2));
        pacer.observe(modest, true);
        assert_eq!(seconds_of_flood(&pacer, noisy).await, 3);
        for _ in 0..50 {
            pacer.observe(modest, true);
            pacer.pace(noisy, RATE_MIN / 4, None).await;
            assert!(!pacer.pace(modest, 100_000, None).await);
        }
        assert!(pacer.pace(noisy, RATE_MIN / 4, None).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paced_write_keeps_half_of_its_time_limit() {
        let (pacer, noisy, quiet) = (Pacer::new(), ClientId::of(1, 1), ClientId::of(2, 1));
        pacer.observe(quiet, true);
        let started = Instant::now();
        for _ in 0..3 {
            let time_limit = Some(Duration::from_secs(4));
            pacer.pace(noisy, 10 * RATE_MIN, time_limit).await;
        }
        assert_eq!(started.elapsed().as_secs(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_check_does_not_keep_the_limit_after_one_stall() {
        let (pacer, quiet) = (Pacer::new(), ClientId::of(1, 2));
        pacer.observe(quiet, true);
        assert!(pacer.rates.lock().limit.is_some());
        for _ in 0..20 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            pacer.observe(quiet, false);
        }
        assert!(pacer.rates.lock().limit.is_none());
    }
}
