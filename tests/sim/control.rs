//! Commands to the library that controls time and threads (`clock.c`).

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// Returns a new member ID for the library. Each process needs its own, so a restarted member gets
/// another one.
pub fn next_member() -> u32 {
    static LAST: AtomicU32 = AtomicU32::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

fn command(text: &str) -> Result<()> {
    std::fs::remove_file(["/kvd-sim/", text].concat()).context("the simulated clock is not loaded")
}

/// Makes the threads that the caller creates from now on belong to `member`, which runs on `machine`.
///
/// Errors: the library is not loaded. The same holds for the other commands.
pub fn enter(member: u32, machine: u64) -> Result<()> {
    command(&format!("enter/{member}/{machine}"))
}

/// Stops all threads of `member` for `time`.
pub fn pause(member: u32, time: Duration) -> Result<()> {
    command(&format!("pause/{member}/{}", time.as_millis()))
}

/// The length of a sleep that only [`wake`] ends.
pub const UNTIL_WOKEN: Duration = Duration::from_secs(86_400);

/// Ends the sleeps of `member` that last [`UNTIL_WOKEN`].
pub fn wake(member: u32) -> Result<()> {
    command(&format!("wake/{member}"))
}

/// A fault of the real files, which are all but the log.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StoreFault {
    ReadFailsOnce = 1,
    ReadsFail,
    /// Each sync takes up to half a second.
    Slow,
    /// Writes and syncs wait for the end of the fault.
    Hung,
    /// Writes that extend a file fail. `statvfs` does not show it, as with a user's disk quota.
    Full,
}

/// Gives the files of `member` a fault, which spares so many calls first. `None` ends it.
pub fn set_disk(member: u32, fault: Option<(StoreFault, u32)>) -> Result<()> {
    let (fault, skip) = fault.map_or((0, 0), |(fault, skip)| (fault as u8, skip));
    command(&format!("disk/{member}/{fault}/{skip}"))
}

/// Stops all threads of `member` forever.
pub fn kill(member: u32) -> Result<()> {
    command(&format!("kill/{member}"))
}

/// Makes the clocks of `machine` gain `ppm` parts per million. No process may have run on it with another
/// drift, because its clocks would jump.
pub fn set_drift(machine: u64, ppm: i32) -> Result<()> {
    command(&format!("drift/{machine}/{ppm}"))
}

/// Runs `work` with the clocks of `machine`. An [`Instant`] means nothing on another machine.
pub fn with_clocks_of<T>(machine: u64, work: impl FnOnce() -> T) -> T {
    command(&format!("borrow/{machine}")).expect("this is a simulated run");
    let result = work();
    command("return").expect("this is a simulated run");
    result
}

/// Returns the time without any drift. The network, the clients and the supervisor use it.
pub fn exact_now() -> Instant {
    with_clocks_of(0, Instant::now)
}

/// Adds a packet to the steps of the run.
pub fn note_packet(bytes: &[u8]) {
    command(&format!("sent/{}", crc32c::crc32c(bytes))).expect("this is a simulated run");
}
