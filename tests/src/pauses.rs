//! Tells a needless election from one that a pause of the machine has caused.

use std::fmt;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

/// Half of the default election timeout.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Marks an error that a pause can cause, such as an unplanned election or a request that timed out. Never
/// add it to a wrong answer.
#[derive(Debug)]
pub struct Timing;

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an expectation about timing has failed")
    }
}

/// Runs a scenario that an unplanned election would fail. Members rightly hold an election after a long
/// pause, so an attempt that then fails with the context [`Timing`] is repeated, at most twice. Any other
/// failure is final.
pub async fn repeat_if_paused<T>(scenario: impl AsyncFn() -> Result<T>) -> Result<T> {
    for _ in 0..2 {
        let (running, end) = mpsc::channel();
        let clock = thread::spawn(move || longest_pause(&end));
        let outcome = scenario().await;
        drop(running);
        let pause = clock.join().expect("the thread only reads the clock");
        match outcome {
            Err(error) if error.is::<Timing>() && pause > PAUSE_MAX => {
                println!("after a pause of {pause:?}: {error:#}")
            }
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
