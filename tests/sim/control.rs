//! Commands to the library that controls time and threads (`clock.c`).

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};

/// Returns a new member ID for the library. Each process needs its own, so a restarted member gets
/// another one.
pub fn next_member() -> u32 {
    static LAST: AtomicU32 = AtomicU32::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

fn command(parts: &[String]) -> Result<()> {
    let path = PathBuf::from("/kvd-sim").join(parts.join("/"));
    std::fs::remove_file(path).context("the simulated clock is not loaded")
}

/// Makes the threads that the caller creates from now on belong to `member`, which runs on `machine`.
///
/// Errors: the library is not loaded. The same holds for the other commands.
pub fn enter(member: u32, machine: u64) -> Result<()> {
    command(&["enter".into(), member.to_string(), machine.to_string()])
}

/// Stops all threads of `member` for `time`.
pub fn pause(member: u32, time: Duration) -> Result<()> {
    let milliseconds = time.as_millis().to_string();
    command(&["pause".into(), member.to_string(), milliseconds])
}

/// The length of a sleep that only [`wake`] ends.
pub const UNTIL_WOKEN: Duration = Duration::from_secs(86_400);

/// Ends the sleeps of `member` that last [`UNTIL_WOKEN`].
pub fn wake(member: u32) -> Result<()> {
    command(&["wake".into(), member.to_string()])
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
    command(&[format!("disk/{member}/{fault}/{skip}")])
}

/// Stops all threads of `member` forever.
pub fn kill(member: u32) -> Result<()> {
    command(&["kill".into(), member.to_string()])
}
