//! Tells a needless election from one that a pause of the machine has caused.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

/// Half of the default election timeout.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Runs a scenario that an unplanned election would fail. Members rightly hold an election after a long
/// pause, so an attempt that fails after such a pause is repeated, at most twice.
pub async fn repeat_if_paused<T>(scenario: impl AsyncFn() -> Result<T>) -> Result<T> {
    for _ in 0..2 {
        let (running, end) = mpsc::channel();
        let clock = thread::spawn(move || longest_pause(&end));
        let outcome = scenario().await;
        drop(running);
        let pause = clock.join().expect("the thread only reads the clock");
        match outcome {
            Err(error) if pause > PAUSE_MAX => println!("after a pause of {pause:?}: {error:#}"),
            _ => return outcome,
        }
    }
    scenario().await
}

/// Returns the longest time for which this thread did not run, once the sender of `end` is dropped.
fn longest_pause(end: &Receiver<()>) -> Duration {
    let mut pause = Duration::ZERO;
    let mut last_tick = Instant::now();
    loop {
        let woken = end.recv_timeout(Duration::from_millis(10));
        pause = pause.max(std::mem::replace(&mut last_tick, Instant::now()).elapsed());
        if woken != Err(RecvTimeoutError::Timeout) {
            return pause;
        }
    }
}
