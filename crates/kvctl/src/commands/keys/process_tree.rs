//! Stops a command together with the processes that it has started.
//!
//! A shell script that gets SIGTERM leaves its current program running, so signalling the command is not
//! enough. A separate process group would cut the command off from the terminal, and from signals to kvctl's
//! group. So its descendants are looked up in `/proc`. Without `/proc`, only the command itself is stopped.

use std::collections::HashSet;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::process::Child;
use tokio::time::{Instant, sleep};

/// Time between SIGTERM and SIGKILL.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Time between two checks for processes that are left.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A process. The start time distinguishes it from a later process with the same ID.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Process {
    id: Pid,
    start_time: u64,
}

/// Sends a signal to the command alone.
pub(super) fn signal(command: &Child, signal: Signal) {
    if let Some(id) = id_of(command) {
        // The command may have just ended, or belong to another user. The caller waits for it either way.
        let _ = kill_process(id, signal);
    }
}

/// Sends SIGTERM to the command and its descendants, and SIGKILL after [`GRACE_PERIOD`]. Returns when all of
/// them have ended.
pub(super) async fn stop(command: &mut Child) -> io::Result<()> {
    let deadline = Instant::now() + GRACE_PERIOD;
    let mut descendants = HashSet::new();
    let mut next_signal = Some(Signal::TERM);
    loop {
        descendants = find_descendants(id_of(command), &descendants);
        if command.try_wait()?.is_some() && descendants.is_empty() {
            return Ok(());
        }
        if let Some(next_signal) = next_signal {
            // The command is first, so that a script does not continue with its next line.
            signal(command, next_signal);
            let mut oldest_first = Vec::from_iter(&descendants);
            oldest_first.sort_by_key(|it| (it.start_time, it.id.as_raw_nonzero()));
            for process in oldest_first {
                // The next round shows whether it has ended.
                let _ = kill_process(process.id, next_signal);
            }
        }
        sleep(POLL_INTERVAL).await;
        next_signal = (Instant::now() >= deadline).then_some(Signal::KILL);
    }
}

fn id_of(command: &Child) -> Option<Pid> {
    Pid::from_raw(command.id()?.try_into().ok()?)
}

/// Returns the running descendants of `root`. Those found `earlier` count even if their parent has ended.
fn find_descendants(root: Option<Pid>, earlier: &HashSet<Process>) -> HashSet<Process> {
    let processes = running_processes();
    let mut parents: HashSet<Pid> = root.into_iter().collect();
    let mut descendants = HashSet::new();
    loop {
        let count = descendants.len();
        for (process, parent) in &processes {
            if parents.contains(parent) || earlier.contains(process) {
                parents.insert(process.id);
                descendants.insert(*process);
            }
        }
        if descendants.len() == count {
            return descendants;
        }
    }
}

/// Lists the processes with their parents. Returns none if `/proc` is missing or has the IDs of another
/// namespace.
fn running_processes() -> Vec<(Process, Pid)> {
    let own_id = getpid().as_raw_nonzero().to_string();
    if !fs::read_link("/proc/self").is_ok_and(|link| link.to_str() == Some(&own_id)) {
        return Vec::new();
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| read_process(entry.file_name().to_str()?.parse().ok()?))
        .collect()
}

/// Reads a process and its parent from the file that `proc_pid_stat(5)` describes. Returns `None` if the
/// process has ended.
fn read_process(id: i32) -> Option<(Process, Pid)> {
    let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
    // The program's name precedes the fields, and may contain any byte.
    let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
    let mut fields = fields.split_whitespace();
    if fields.next()? == "Z" {
        return None;
    }
    let parent = Pid::from_raw(fields.next()?.parse().ok()?)?;
    let process = Process {
        id: Pid::from_raw(id)?,
        start_time: fields.nth(17)?.parse().ok()?,
    };
    Some((process, parent))
}
