//! Delays and refuses requests by the [rate limits](crate::state::rate_limits) of their sender.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::context::MemberContext;
use crate::admission::refusal::Overload;
use crate::error::Result;
use crate::limits::RATE_WAIT_MAX;
use crate::state::rate_limits::Sender;

/// Time between two tries of a request that is never refused.
const RETRY: Duration = Duration::from_millis(500);

/// Charges the answers of one call to the rates of its client.
pub struct Bill {
    member: Arc<MemberContext>,
    sender: Sender,
    deadline: Option<Instant>,
    /// Bytes that were charged before the answer.
    prepaid: AtomicU64,
}

impl Bill {
    /// Makes the bill of a call that ends at `deadline`.
    pub(crate) fn new(
        member: &Arc<MemberContext>,
        sender: Sender,
        deadline: Option<Instant>,
    ) -> Arc<Bill> {
        Arc::new(Bill {
            member: Arc::clone(member),
            sender,
            deadline,
            prepaid: AtomicU64::new(0),
        })
    }

    /// Waits until a long answer fits into the rate, and charges it before it is read. Otherwise any number
    /// of lists could begin before the first one is charged.
    ///
    /// Errors: those of [`MemberContext::throttle`].
    pub(crate) async fn prepay(&self, bytes: u64) -> Result<()> {
        if self.prepaid.load(Ordering::Relaxed) > 0 {
            return Ok(());
        }
        (self
            .member
            .throttle_answer(&self.sender, bytes, self.deadline))
        .await?;
        self.prepaid.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Waits until the earlier messages of a stream are paid for, however long that takes.
    ///
    /// Errors: `too many requests` if the client is shut out.
    pub(crate) async fn wait_until_paid(&self) -> Result<()> {
        let Bill { member, sender, .. } = self;
        loop {
            member.check_not_shut_out(|| sender.clone())?;
            // Looks again after a while, because the limit may change.
            match (member.rate_limits).reserve_answer(sender, 0, Instant::now(), RETRY) {
                Some(delay) => return member.delay_or_refuse(Some(delay)).await,
                None => sleep(RETRY).await,
            }
        }
    }

    /// Charges an answer, less what was prepaid.
    pub(crate) fn charge(&self, bytes: u64) {
        let unpaid = bytes.saturating_sub(self.prepaid.swap(0, Ordering::Relaxed));
        self.member.charge_answer(&self.sender, unpaid);
    }
}

fn delay_max(deadline: Option<Instant>, now: Instant) -> Duration {
    let left = deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(now));
    left.min(RATE_WAIT_MAX)
}

impl MemberContext {
    /// Waits until a request of `bytes` fits into the rates of its sender.
    ///
    /// Errors: `too many requests` at once, if the wait would pass `deadline` or [`RATE_WAIT_MAX`].
    pub async fn throttle(
        &self,
        sender: &Sender,
        bytes: u64,
        deadline: Option<Instant>,
    ) -> Result<()> {
        let now = Instant::now();
        let delay = (self.rate_limits).reserve(sender, bytes, now, delay_max(deadline, now));
        self.delay_or_refuse(delay).await
    }

    /// Waits until an answer of `bytes` fits into the rate of its receiver, and charges it.
    ///
    /// Errors: those of [`MemberContext::throttle`].
    pub async fn throttle_answer(
        &self,
        receiver: &Sender,
        bytes: u64,
        deadline: Option<Instant>,
    ) -> Result<()> {
        let now = Instant::now();
        let delay =
            (self.rate_limits).reserve_answer(receiver, bytes, now, delay_max(deadline, now));
        self.delay_or_refuse(delay).await
    }

    async fn delay_or_refuse(&self, delay: Option<Duration>) -> Result<()> {
        let Some(delay) = delay else {
            return self.refuse_for_rate();
        };
        self.delay(delay).await;
        Ok(())
    }

    /// Waits until a request fits into the rates of its sender, however long that takes.
    pub(crate) async fn throttle_patiently(&self, sender: &Sender, bytes: u64) {
        // With the same limit as other requests, a flood of them would leave no place for this one.
        let limits = &self.rate_limits;
        let delay_max = 2 * RATE_WAIT_MAX;
        loop {
            match limits.reserve(sender, bytes, Instant::now(), delay_max) {
                Some(delay) => return self.delay(delay).await,
                None => sleep(RETRY).await,
            }
        }
    }

    /// Charges the bytes of an answer to its receiver.
    pub fn charge_answer(&self, receiver: &Sender, bytes: u64) {
        self.rate_limits.charge(receiver, bytes, Instant::now());
    }

    /// Refuses a sender that is shut out. It is for requests that are free otherwise.
    ///
    /// Errors: `too many requests`.
    pub(crate) fn check_not_shut_out(&self, sender: impl FnOnce() -> Sender) -> Result<()> {
        if self.rate_limits.is_any() && self.rate_limits.shuts_out(&sender()) {
            self.refuse_for_rate()
        } else {
            Ok(())
        }
    }

    async fn delay(&self, delay: Duration) {
        if !delay.is_zero() {
            self.metrics.rate_limit_delays.inc();
            sleep(delay).await;
        }
    }

    fn refuse_for_rate(&self) -> Result<()> {
        self.metrics.rate_limit_refusals.inc();
        Err(Overload::RateLimit.refuse().into())
    }
}
