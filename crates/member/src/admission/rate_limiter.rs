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

/// Time between two tries of work that is never refused, because its limit may change.
const RETRY: Duration = Duration::from_millis(500);

/// Charges the answers of one call to the rates of its client.
pub struct Bill {
    limiter: Arc<RateLimiter>,
    sender: Sender,
    deadline: Option<Instant>,
    /// Bytes that were charged before the answer.
    prepaid: AtomicU64,
}

impl Bill {
    /// Makes the bill of a call that ends at `deadline`.
    pub fn new(limiter: &Arc<RateLimiter>, sender: Sender, deadline: Option<Instant>) -> Arc<Bill> {
        Arc::new(Bill {
            limiter: Arc::clone(limiter),
            sender,
            deadline,
            prepaid: AtomicU64::new(0),
        })
    }

    /// Waits until a long answer fits into the rate, and charges it before it is read. Otherwise any number
    /// of lists could begin before the first one is charged.
    ///
    /// Errors: those of [`RateLimiter::throttle`].
    pub async fn prepay(&self, bytes: u64) -> Result<()> {
        if self.prepaid.load(Ordering::Relaxed) > 0 {
            return Ok(());
        }
        let cost = Cost::Answer(bytes);
        self.limiter.throttle(&self.sender, cost, self.deadline).await?;
        self.prepaid.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Waits until the earlier messages of a stream are paid for, however long that takes.
    ///
    /// Errors: `too many requests` if the client is shut out.
    pub async fn wait_until_paid(&self) -> Result<()> {
        let Bill { limiter, sender, .. } = self;
        while !limiter.pay(sender, Cost::Answer(0), RETRY).await {
            limiter.check_not_shut_out(|| sender.clone())?;
            sleep(RETRY).await;
        }
        limiter.check_not_shut_out(|| sender.clone())
    }

    /// Charges an answer, less what was prepaid.
    pub fn charge(&self, bytes: u64) {
        let unpaid = bytes.saturating_sub(self.prepaid.swap(0, Ordering::Relaxed));
        self.limiter.charge_answer(&self.sender, unpaid);
    }
}

/// Holds clients to their rate limits.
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

    /// Waits until `cost` fits into the rates of `sender`, and charges it.
    ///
    /// Errors: `too many requests` at once, if the wait would pass `deadline` or [`RATE_WAIT_MAX`].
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

    /// Does the same, however long it takes.
    pub async fn throttle_patiently(&self, sender: &Sender, cost: Cost) {
        // With the same limit as other requests, a flood of them would leave no place for this one.
        while !self.pay(sender, cost, 2 * RATE_WAIT_MAX).await {
            sleep(RETRY).await;
        }
    }

    /// Charges the bytes of an answer to its receiver.
    pub fn charge_answer(&self, receiver: &Sender, bytes: u64) {
        let now = Instant::now().into_std();
        self.limits.reserve(receiver, Cost::Answer(bytes), now, Duration::MAX);
    }

    /// Refuses a sender that is shut out. It is for requests that are free otherwise.
    ///
    /// Errors: `too many requests`.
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
