//! Tells a needless election from one that a pause of the test process has caused.

use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::ELECTION;

/// Runs a scenario whose leader must stay in office. Members rightly hold an election after a long pause of
/// the process, so an attempt that fails after such a pause is repeated, at most twice.
pub(crate) fn repeat_if_paused(scenario: impl Fn() + Sync) {
    for _ in 0..2 {
        let mut pause = Duration::ZERO;
        let outcome = thread::scope(|scope| {
            let mut last_tick = Instant::now();
            let attempt = scope.spawn(&scenario);
            while !attempt.is_finished() {
                thread::sleep(Duration::from_millis(10));
                pause = pause.max(std::mem::replace(&mut last_tick, Instant::now()).elapsed());
            }
            attempt.join()
        });
        match outcome {
            Ok(()) => return,
            Err(_) if pause > ELECTION / 2 => println!("repeating after a pause of {pause:?}"),
            Err(panic) => resume_unwind(panic),
        }
    }
    scenario();
}
