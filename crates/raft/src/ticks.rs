//! Lets periodic work happen together, so that an idle member wakes up less often.
//!
//! Each timer wakes a thread by itself. Here timers end at common moments, for example every 64 ms if a
//! heartbeat is due after 100 ms:
//!
//! ```text
//!   moments      |    |    |    |    |    |
//!   openraft     ×    ×    ×    ×    ×    ×      looks for what is due
//!   heartbeats   ×         ×         ×
//!   other work   ×                        ×      multiples, or for short periods fractions
//! ```
//!
//! tokio keeps later timers in slots of 64 ms since the start of its runtime, and also wakes up at the
//! beginning of a slot to sort them. So moments are powers of two apart and begin with the runtime.
//!
//! tokio also wakes its own thread for each new timer that ends before all others, although that thread is
//! awake. So an earlier timer is always set: [`lead`] sets one for each moment, and [`before_limit`] one
//! for the time limits of requests.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvd_base::tasks;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep, sleep_until};

/// The first moment.
static BEGAN: OnceLock<Instant> = OnceLock::new();

/// Microseconds between two moments, or [`NONE`] until a node has started.
static GRAIN: AtomicU64 = AtomicU64::new(NONE);
const NONE: u64 = u64::MAX;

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

/// Sets the first moment. Call it right before the runtime is built. It is only needed for the fewest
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

/// Sets the time between two moments. The shortest heartbeat interval in the process counts.
pub(crate) fn adapt_to_heartbeat(heartbeat: Duration) {
    GRAIN.fetch_min(grain(heartbeat), Ordering::Relaxed);
}

/// Returns the power of two milliseconds that is at most two thirds of a heartbeat interval. All times are
/// microseconds.
fn grain(heartbeat: Duration) -> u64 {
    let most = (heartbeat * 2 / 3).as_millis().max(1);
    1000 << most.ilog2()
}

/// Returns ticks of about `period`. The first comes at once. Missed ones are left out.
pub fn ticks(period: Duration) -> Interval {
    let period = fit(micros(period), GRAIN.load(Ordering::Relaxed));
    let now = Instant::now();
    let past = Duration::from_micros(micros(now - began()) % period);
    let first = now.checked_sub(past).unwrap_or(now);
    let mut ticks = interval_at(first, Duration::from_micros(period));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Sets a timer for each moment while the one before is still set. Runs until it is cancelled.
pub(crate) async fn lead() {
    let grain = match GRAIN.load(Ordering::Relaxed) {
        NONE => return,
        grain => Duration::from_micros(grain),
    };
    let mut next = Box::pin(sleep(until_moment(grain)));
    loop {
        let mut following = Box::pin(sleep_until(next.deadline() + grain));
        poll_fn(|cx| {
            // It has not ended, but polling sets it.
            let _ = following.as_mut().poll(cx);
            next.as_mut().poll(cx)
        })
        .await;
        next = following;
    }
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

/// Returns the time until the first moment after `wait`.
pub(crate) fn until_moment(wait: Duration) -> Duration {
    match GRAIN.load(Ordering::Relaxed) {
        NONE => wait,
        grain => {
            let past = began().elapsed();
            let end = micros(past + wait).div_ceil(grain) * grain;
            Duration::from_micros(end).saturating_sub(past)
        }
    }
}

/// Returns the multiple of `grain` that is closest to `period`, or a fraction that is not longer.
fn fit(period: u64, grain: u64) -> u64 {
    let period = period.max(1);
    match grain {
        NONE => period,
        grain if period >= grain => (period + grain / 2) / grain * grain,
        grain => (grain / grain.div_ceil(period).next_power_of_two()).max(1),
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
        let grain = grain(Duration::from_millis(100));
        assert_eq!(grain, 64_000);
        for (period, fitting) in [
            (500_000, 512_000),
            (100_000, 128_000),
            (60_000, 32_000),
            (20_000, 16_000),
            (0, 1),
        ] {
            assert_eq!(fit(period, grain), fitting, "{period}");
        }
        assert_eq!(fit(100_000, NONE), 100_000);
    }
}
