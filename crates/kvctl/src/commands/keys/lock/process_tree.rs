//! Runs a command, and keeps track of all processes that it starts.
//!
//! A shell script that gets SIGTERM leaves its current program running, so signalling the command is not
//! enough. A separate process group would cut the command off from the terminal, and from signals to kvctl's
//! group. So kvctl adopts the orphans of the command, and looks up its own descendants in `/proc`. Without
//! `/proc`, only the command itself is signalled and waited for.

use std::collections::HashSet;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};
use std::time::Duration;
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::commands::outage::notify;

/// Time between SIGTERM and SIGKILL.
pub(super) const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Interval at which SIGKILL is sent again, to catch processes that were forked while it was last being sent.
const SIGKILL_REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A process. The start time distinguishes it from a later process with the same ID.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) id: Pid,
    pub(super) start_time: u64,
}

/// A command and its descendants. It reaps every child of kvctl, so only one may exist at a time.
pub(super) struct ProcessTree {
    command: Pid,
    /// Set once the command has ended.
    status: Option<ExitStatus>,
    /// The descendants that kvctl had before the command, such as the `tee` in `kvctl … > >(tee log)`.
    inherited: Vec<Process>,
    child_exits: unix::Signal,
}

impl ProcessTree {
    pub(super) fn spawn(command: &mut Command) -> io::Result<ProcessTree> {
        let child_exits = unix::signal(SignalKind::child())?;
        if let Err(error) = kvd_os::adopt_orphans() {
            notify(&format!(
                "Warning: background processes that the command leaves behind may keep running after the \
                 lock is released, because kvctl cannot track them: {error}"
            ));
        }
        let inherited = find_descendants([getpid()].into(), &[]);
        Ok(ProcessTree {
            command: Pid::from_child(&command.spawn()?),
            status: None,
            inherited,
            child_exits,
        })
    }

    pub(super) fn command_id(&self) -> Pid {
        self.command
    }

    /// Returns the IDs of the running processes, parents first. Signalling in this order stops a shell script
    /// before its child exits, so the script cannot start its next line.
    pub(super) fn running_pids(&self) -> Vec<Pid> {
        let descendants = find_descendants([getpid()].into(), &self.inherited).into_iter();
        let others =
            descendants.map(|it| it.id).filter(|id| self.status.is_some() || *id != self.command);
        let command = self.status.is_none().then_some(self.command);
        command.into_iter().chain(others).collect()
    }

    /// Sends a signal to the command and its descendants.
    pub(super) fn signal(&self, signal: Signal) {
        for id in self.running_pids() {
            match kill_process(id, signal) {
                Ok(()) | Err(Errno::SRCH) => {}
                // Do not report this error on every round of SIGKILL: it was already reported for SIGTERM.
                Err(_) if signal == Signal::KILL => {}
                Err(error) => notify(&format!("Cannot signal process {id}: {error}")),
            }
        }
    }

    /// Waits until the command itself has ended. Safe to cancel.
    pub(super) async fn wait_for_command(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.status {
                return Ok(status);
            }
            self.child_exits.recv().await;
            self.reap()?;
        }
    }

    /// Waits until the command and all its descendants have ended. Safe to cancel.
    pub(super) async fn wait_for_all(&mut self) -> io::Result<()> {
        loop {
            let is_empty = self.running_pids().is_empty();
            // A process that exited while `/proc` was being read may have left a child that the scan missed,
            // so scan again.
            if self.reap()? > 0 {
                continue;
            }
            if is_empty {
                return Ok(());
            }
            // Wait for SIGCHLD. kvctl adopts orphaned descendants, so the last one to exit is always its
            // direct child, and always causes this signal.
            self.child_exits.recv().await;
        }
    }

    /// Sends SIGTERM, and SIGKILL after [`SIGTERM_GRACE_PERIOD`]. Returns when all processes have ended.
    pub(super) async fn stop(&mut self) -> io::Result<()> {
        self.signal(Signal::TERM);
        let mut time_limit = SIGTERM_GRACE_PERIOD;
        loop {
            if let Ok(outcome) = timeout(time_limit, self.wait_for_all()).await {
                return outcome;
            }
            self.signal(Signal::KILL);
            time_limit = SIGKILL_REPEAT_INTERVAL;
        }
    }

    /// Collects the children that have ended, and returns their number.
    fn reap(&mut self) -> io::Result<usize> {
        let mut count = 0;
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((id, status))) if id == self.command && self.status.is_none() => {
                    self.status = Some(ExitStatus::from_raw(status.as_raw()));
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(Errno::CHILD) => return Ok(count),
                Err(error) => return Err(error.into()),
            }
            count += 1;
        }
    }
}

/// Returns the running descendants of `parents`, parents first. Omits the `excluded` ones and their
/// descendants.
pub(super) fn find_descendants(mut parents: HashSet<Pid>, excluded: &[Process]) -> Vec<Process> {
    let mut others = running_processes();
    others.retain(|(process, _)| !excluded.contains(process));
    let mut descendants = Vec::new();
    while !parents.is_empty() {
        let children = others.extract_if(.., |(_, parent)| parents.contains(parent));
        let children = Vec::from_iter(children.map(|(process, _)| process));
        parents = children.iter().map(|process| process.id).collect();
        descendants.extend(children);
    }
    descendants
}

/// Lists the running processes with their parents. The list is empty if `/proc` is missing or belongs to
/// another PID namespace.
pub(super) fn running_processes() -> Vec<(Process, Pid)> {
    let Some(procfs) = kvd_os::procfs() else {
        return Vec::new();
    };
    let own_id = getpid().as_raw_nonzero().to_string();
    if !fs::read_link(procfs.join("self")).is_ok_and(|link| link.to_str() == Some(&own_id)) {
        return Vec::new();
    }
    let entries = fs::read_dir(procfs).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| read_process_and_parent(entry.file_name().to_str()?.parse().ok()?))
        .collect()
}

/// Reads a process and its parent from the file that `proc_pid_stat(5)` describes. Returns `None` if the
/// process has ended.
fn read_process_and_parent(id: i32) -> Option<(Process, Pid)> {
    let stat = fs::read(kvd_os::procfs()?.join(format!("{id}/stat"))).ok()?;
    // Skip to the last `)`, because the program's name, which is in parentheses, may contain any byte.
    let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
    let mut fields = fields.split_whitespace();
    if fields.next()? == "Z" {
        return None;
    }
    let parent = Pid::from_raw(fields.next()?.parse().ok()?)?;
    let process = Process { id: Pid::from_raw(id)?, start_time: fields.nth(17)?.parse().ok()? };
    Some((process, parent))
}
