//! Lets periodic work happen together, so that an idle member wakes up less often.
//!
//! tokio groups its timers into 64 ms slots, counted from the start of its runtime, and wakes up at the
//! beginning of a slot to sort them. So [`ticks`] rounds each period to a multiple or a fraction of a slot.
//!
//! tokio also signals its own thread for every new timer that expires before all others, even if that thread
//! is awake. So [`before_limit`] keeps a timer armed that expires before any request timeout.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Duration;

use kvd_base::tasks;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep};

/// The start of the first 64 ms slot of tokio's timers. All ticks are aligned to it.
static EPOCH: OnceLock<Instant> = OnceLock::new();

/// Length of a slot in tokio's timer wheel, in microseconds.
const SLOT: u64 = 64_000;

/// Period of the timer that is kept armed. No request timeout is shorter.
const SHORTEST_LIMIT: Duration = Duration::from_secs(1);

thread_local! {
    /// True if a request timeout was set on this thread since the armed timer last fired.
    static HAS_LIMITS: Cell<bool> = const { Cell::new(false) };
    /// True while a task keeps a timer armed.
    static HAS_TIMER_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Ticks are scheduled this much early, because tokio rounds deadlines up to the next millisecond.
const EARLY: Duration = Duration::from_micros(500);

/// Aligns future ticks with tokio's timer slots. Call it right before building the runtime. Omitting it only
/// causes more wake-ups.
pub fn begin() {
    began();
}

fn began() -> Instant {
    *EPOCH.get_or_init(|| {
        let now = Instant::now();
        now.checked_sub(EARLY).unwrap_or(now)
    })
}

/// Returns an interval of about `period`, aligned with all other such intervals. The first tick is immediate,
/// and missed ticks are skipped.
pub fn ticks(period: Duration) -> Interval {
    let period = fit(micros(period));
    let now = Instant::now();
    let past = Duration::from_micros(micros(now - began()) % period);
    let first = now.checked_sub(past).unwrap_or(now);
    let mut ticks = interval_at(first, Duration::from_micros(period));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Call this before setting a request timeout of a second or more. The timeouts then wake this thread once
/// per second, instead of once per request.
pub fn before_limit() {
    HAS_LIMITS.set(true);
    if HAS_TIMER_TASK.get() {
        return;
    }
    // A multi-threaded runtime needs no extra timer: its threads share their timers, and one of those always
    // expires soon.
    if let Ok(runtime) = Handle::try_current()
        && runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
    {
        HAS_TIMER_TASK.set(true);
        tasks::spawn_on(&runtime, keep_timer_armed());
    }
}

/// Clears `HAS_TIMER_TASK` when dropped, even if the runtime shuts down before the task finishes.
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

/// Rounds `period`, in microseconds, to the nearest multiple of a timer slot. A shorter period is rounded
/// down to a power-of-two fraction of a slot.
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
