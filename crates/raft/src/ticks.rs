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

/// The approximate start of tokio's timer wheel, which groups timers into 64 ms slots. Periodic timers are
/// aligned to this instant, so that they fire together and wake the thread less often.
static EPOCH: OnceLock<Instant> = OnceLock::new();

/// Length of a slot in tokio's timer wheel, in microseconds.
const SLOT: u64 = 64_000;

/// Period of a dummy timer that always expires before any request timeout. Setting a request timeout then
/// never creates the earliest timer, which would make tokio wake its own thread.
const SHORTEST_LIMIT: Duration = Duration::from_secs(1);

thread_local! {
    /// True if a request timeout was set on this thread since the `keep_timer_armed` task last woke up. The
    /// task exits if it finds this false.
    static HAS_LIMITS: Cell<bool> = const { Cell::new(false) };
    /// True while the `keep_timer_armed` task is running on this thread.
    static HAS_TIMER_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Ticks are scheduled this much early, because tokio rounds deadlines up to the next millisecond.
const EARLY: Duration = Duration::from_micros(500);

/// Records the current time as the start of tokio's timer wheel, so that periodic timers can be aligned with
/// it. Call it right before building the runtime. Omitting the call only causes more wake-ups.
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

/// Call this before setting a request timeout of a second or more. tokio wakes its thread whenever a new
/// timer is the earliest one, so this keeps an earlier timer pending. The thread is then woken once per
/// second instead of once per request.
pub fn before_limit() {
    HAS_LIMITS.set(true);
    if HAS_TIMER_TASK.get() {
        return;
    }
    // Only a single-threaded runtime needs the dummy timer that avoids wake-ups. The threads of a
    // multi-threaded runtime share their timers, and one of those always expires soon.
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

/// Rounds `period`, in microseconds, to the nearest multiple of 64 ms, the slot length of tokio's timer
/// wheel. A shorter period is rounded down to 32 ms, 16 ms, 8 ms and so on.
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
