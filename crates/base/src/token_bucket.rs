//! Keeps work to a rate.

use std::time::{Duration, Instant};

/// A token bucket, kept as the time until which its work is paid for.
///
/// Work waits for the cost of the work before it. So a large piece passes, and those after it wait.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    rate: u64,
    burst: Duration,
    paid_until: Option<Instant>,
}

impl TokenBucket {
    /// Makes a full bucket for `rate` tokens per second, with a capacity of `rate * burst`.
    pub fn new(rate: u64, burst: Duration) -> TokenBucket {
        TokenBucket { rate, burst, paid_until: None }
    }

    /// Returns the rate in tokens per second.
    pub fn rate(&self) -> u64 {
        self.rate
    }

    /// Returns the delay of the next work, which is endless at rate 0.
    pub fn delay(&self, now: Instant) -> Duration {
        if self.rate == 0 {
            return Duration::MAX;
        }
        self.paid_until.unwrap_or(now).saturating_duration_since(now + self.burst)
    }

    /// Takes `tokens`, even if the bucket lacks them.
    pub fn charge(&mut self, tokens: u64, now: Instant) {
        if let Some(nanos) = tokens.saturating_mul(1_000_000_000).checked_div(self.rate) {
            let start = self.paid_until.map_or(now, |it| it.max(now));
            self.paid_until = Some(start + Duration::from_nanos(nanos));
        }
    }

    /// Returns one token that [`TokenBucket::charge`] has taken.
    pub fn refund_one(&mut self) {
        if let Some(nanos) = 1_000_000_000_u64.checked_div(self.rate) {
            self.paid_until =
                self.paid_until.and_then(|it| it.checked_sub(Duration::from_nanos(nanos)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_saves_up_no_more_than_the_burst() {
        let second = Duration::from_secs(1);
        let mut bucket = TokenBucket::new(10, second);
        for now in [Instant::now(), Instant::now() + 60 * second] {
            bucket.charge(10, now);
            assert_eq!(bucket.delay(now), Duration::ZERO);
            bucket.charge(20, now);
            assert_eq!(bucket.delay(now), 2 * second);
        }
    }
}
