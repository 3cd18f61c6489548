//! Lets periodic work happen together, so that an idle member wakes up less often.
//!
//! tokio keeps its timers in slots of 64 ms since the start of its runtime, and wakes up at the beginning of
//! a slot to sort them. So [`ticks`] rounds each period to a multiple or a fraction of a slot.
//!
//! tokio also wakes its own thread for each new timer that ends before all others, although that thread is
//! awake. So [`before_limit`] keeps a timer armed that ends before the time limits of requests.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Duration;

use kvd_base::tasks;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep};

/// The beginning of the first slot.
static BEGAN: OnceLock<Instant> = OnceLock::new();

/// Length of a slot in microseconds.
const SLOT: u64 = 64_000;

/// Time limits of requests are longer than this.
const SHORTEST_LIMIT: Duration = Duration::from_secs(1);

thread_local! {
    /// True if a time limit was set since the timer last fired.
    static HAS_LIMITS: Cell<bool> = const { Cell::new(false) };
    /// True while a task keeps a timer armed.
    static HAS_TIMER_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Half a tick of tokio's timers, which round up.
const EARLY: Duration = Duration::from_micros(500);

/// Begins the first slot. Call it right before the runtime is built. It is only needed for the fewest
/// wake-ups.
pub fn begin() {
    began();
}

fn began() -> Instant {
    *BEGAN.get_or_init(|| {
        let now = Instant::now();
        now.checked_sub(EARLY).unwrap_or(now)
    })
}

/// Returns ticks of about `period`. The first comes at once. Missed ones are left out.
pub fn ticks(period: Duration) -> Interval {
    let period = fit(micros(period));
    let now = Instant::now();
    let past = Duration::from_micros(micros(now - began()) % period);
    let first = now.checked_sub(past).unwrap_or(now);
    let mut ticks = interval_at(first, Duration::from_micros(period));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Call this before a time limit of a second or more is set for a request. Then the limits of many requests
/// wake this thread once a second, not once for each.
pub fn before_limit() {
    HAS_LIMITS.set(true);
    if HAS_TIMER_TASK.get() {
        return;
    }
    // The threads of other runtimes share their timers, of which some always end soon.
    if let Ok(runtime) = Handle::try_current()
        && runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
    {
        HAS_TIMER_TASK.set(true);
        tasks::spawn_on(&runtime, keep_timer_armed());
    }
}

/// Notes the end of the task, also if the runtime ends first.
struct TimerTask;

impl Drop for TimerTask {
    fn drop(&mut self) {
        HAS_TIMER_TASK.set(false);
    }
}

async fn keep_timer_armed() {
    let _task = TimerTask;
    while HAS_LIMITS.replace(false) {
        sleep(SHORTEST_LIMIT).await;
    }
}

/// Returns the multiple of a slot that is closest to `period`, or a fraction that is not longer.
fn fit(period: u64) -> u64 {
    if period >= SLOT {
        (period + SLOT / 2) / SLOT * SLOT
    } else {
        (SLOT / SLOT.div_ceil(period.max(1)).next_power_of_two()).max(1)
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_are_multiples_or_fractions() {
        for (period, fitting) in
            [(500_000, 512_000), (100_000, 128_000), (60_000, 32_000), (20_000, 16_000), (0, 1)]
        {
            assert_eq!(fit(period), fitting, "{period}");
        }
    }
}
