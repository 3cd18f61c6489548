//! Waits for the thread on which a member writes its log.
//!
//! A member can answer a request before that thread has written the request's lines. Queuing a line wakes the
//! thread, and it sleeps again only when the queue is empty. Linux shows that state in `/proc`.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Limits the wait, because a member may log without a pause, or the test may have stalled its disk.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Waits until the process `pid` has written the lines that it has queued. Returns at once if the process is
/// stopped or has no such thread.
pub(crate) fn wait_until_idle(pid: u32) {
    let Some(stat_path) = find_stat_path(pid) else { return };
    let deadline = Instant::now() + WAIT_MAX;
    while Instant::now() < deadline
        && let Ok(stat) = fs::read_to_string(&stat_path)
        && (stat.contains("(kvd-log) R") || stat.contains("(kvd-log) D"))
    {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn find_stat_path(pid: u32) -> Option<PathBuf> {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let log_thread = threads.find(|thread| {
        fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "kvd-log\n")
    })?;
    Some(log_thread.path().join("stat"))
}
