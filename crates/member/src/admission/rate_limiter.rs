//! Delays and refuses requests by the [rate limits](kvd_state::rate_limits) of their sender.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvd_state::error::Result;
use kvd_state::rate_limits::{Cost, RateLimits, Sender};
use kvd_telemetry::metrics::Metrics;
use tokio::time::{Instant, sleep};

use crate::admission::refusal::Overload;
use crate::limits::RATE_WAIT_MAX;

/// How often a request that is delayed rather than refused rechecks its rate limit. One long sleep would miss
/// a change of the limit.
const RETRY: Duration = Duration::from_millis(500);

/// Charges the response bytes of one call against its client's rate limits.
pub struct RateMeter {
    limiter: Arc<RateLimiter>,
    sender: Sender,
    deadline: Option<Instant>,
    /// Bytes that [`RateMeter::prepay`] has charged in advance. They are subtracted from the next charge.
    prepaid: AtomicU64,
}

impl RateMeter {
    pub fn new(
        limiter: &Arc<RateLimiter>,
        sender: Sender,
        deadline: Option<Instant>,
    ) -> Arc<RateMeter> {
        Arc::new(RateMeter {
            limiter: Arc::clone(limiter),
            sender,
            deadline,
            prepaid: AtomicU64::new(0),
        })
    }

    /// Waits until the client's byte rate allows a large response, and charges for it in advance. Charging
    /// afterwards would let any number of large reads start at once. Fails like [`RateLimiter::throttle`].
    pub async fn prepay(&self, bytes: u64) -> Result<()> {
        if self.prepaid.load(Ordering::Relaxed) > 0 {
            return Ok(());
        }
        let cost = Cost::Response(bytes);
        self.limiter.throttle(&self.sender, cost, self.deadline).await?;
        self.prepaid.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Waits, without a time limit, until the bytes already sent on a stream are within the client's rate
    /// limit. Fails with `too many requests` if a rate limit blocks the client entirely.
    pub async fn wait_until_paid(&self) -> Result<()> {
        let RateMeter { limiter, sender, .. } = self;
        while !limiter.pay(sender, Cost::Response(0), RETRY).await {
            limiter.check_not_shut_out(|| sender.clone())?;
            sleep(RETRY).await;
        }
        limiter.check_not_shut_out(|| sender.clone())
    }

    /// Charges a response of `bytes`, minus what was prepaid.
    pub fn charge(&self, bytes: u64) {
        let unpaid = bytes.saturating_sub(self.prepaid.swap(0, Ordering::Relaxed));
        self.limiter.charge_answer(&self.sender, unpaid);
    }
}

/// Enforces the replicated rate limits on this member.
pub struct RateLimiter {
    limits: Arc<RateLimits>,
    metrics: Arc<Metrics>,
}

impl RateLimiter {
    pub(crate) fn new(limits: Arc<RateLimits>, metrics: &Arc<Metrics>) -> Arc<RateLimiter> {
        let metrics = Arc::clone(metrics);
        Arc::new(RateLimiter { limits, metrics })
    }

    /// Returns true if any client has a limit.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.limits.is_any()
    }

    /// Charges `cost` to `sender` and waits until its rate allows it. Fails at once with `too many requests`
    /// if the wait would exceed `deadline` or [`RATE_WAIT_MAX`].
    pub async fn throttle(
        &self,
        sender: &Sender,
        cost: Cost,
        deadline: Option<Instant>,
    ) -> Result<()> {
        let left = deadline.map_or(Duration::MAX, |at| at - Instant::now());
        if self.pay(sender, cost, left.min(RATE_WAIT_MAX)).await {
            return Ok(());
        }
        self.refuse_for_rate()
    }

    /// Like [`RateLimiter::throttle`], but waits as long as necessary and never fails.
    pub async fn throttle_without_deadline(&self, sender: &Sender, cost: Cost) {
        // Accept twice the usual maximum delay, so that a flood of ordinary requests cannot starve this one.
        while !self.pay(sender, cost, 2 * RATE_WAIT_MAX).await {
            sleep(RETRY).await;
        }
    }

    /// Charges response bytes without waiting. Any excess delays the client's next requests.
    pub fn charge_answer(&self, receiver: &Sender, bytes: u64) {
        let now = Instant::now().into_std();
        self.limits.reserve(receiver, Cost::Response(bytes), now, Duration::MAX);
    }

    /// Runs `check`, which costs `sender` a request unless it returns true. Returns false without running it
    /// if the sender would have to wait too long.
    pub async fn charge_if_false(
        &self,
        sender: &Sender,
        check: impl Future<Output = bool>,
    ) -> bool {
        if !self.is_on() {
            return check.await;
        }
        // Charge in advance, so that simultaneous and cancelled checks count too. The caller's request does
        // the waiting afterwards.
        let now = Instant::now().into_std();
        let delay = self.limits.reserve(sender, Cost::Request(0), now, RATE_WAIT_MAX);
        let has_passed = delay.is_some() && check.await;
        if has_passed {
            self.limits.refund_request(sender);
        }
        has_passed
    }

    /// Fails with `too many requests` if a rate limit blocks the sender entirely. Requests that are not
    /// charged against a rate use this check instead.
    pub fn check_not_shut_out(&self, sender: impl FnOnce() -> Sender) -> Result<()> {
        if self.limits.is_any() && self.limits.shuts_out(&sender()) {
            self.refuse_for_rate()
        } else {
            Ok(())
        }
    }

    /// Charges `cost` and waits for it. Returns false at once if that would take more than `delay_max`.
    async fn pay(&self, sender: &Sender, cost: Cost, delay_max: Duration) -> bool {
        let now = Instant::now().into_std();
        let delay = self.limits.reserve(sender, cost, now, delay_max);
        if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
            self.metrics.rate_limit_delays.inc();
            sleep(delay).await;
        }
        delay.is_some()
    }

    fn refuse_for_rate(&self) -> Result<()> {
        self.metrics.rate_limit_refusals.inc();
        Err(Overload::RateLimit.into_error().into())
    }
}
