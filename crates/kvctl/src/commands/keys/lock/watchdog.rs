//! Kills the command of `kvctl lock` if kvctl dies, as after SIGKILL, because nobody renews the lease then.
//!
//! The watchdog is a second kvctl process, which reads a pipe from the first: a line with the command's
//! process ID, and a line when the lock is about to be released. If the pipe closes before that, kvctl is
//! dead. The lease may have almost no time left, so the watchdog sends SIGKILL at once.
//!
//! The watchdog is not the command's parent, so it changes neither signals nor exit codes. The orphans that
//! kvctl had adopted lose their ancestry with it, and are recognised by the lock's key in their environment.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode, Stdio};
use std::{env, fs};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::process_tree::{Process, find_descendants, running_processes};
use crate::commands::build_runtime;
use crate::commands::child::listen_for_signal;
use crate::commands::outage::notify;

/// The watchdog's `argv[0]`. It lacks `kvctl`, so that killing kvctl by name spares the watchdog.
const PROGRAM_NAME: &str = "lock-watchdog";

pub(super) struct Watchdog(Child);

impl Watchdog {
    /// Starts the watchdog for a command whose environment will contain `marker`, which is `NAME=VALUE`.
    pub(super) fn spawn(marker: &[u8]) -> io::Result<Watchdog> {
        // This link still works after an upgrade has replaced the file.
        let link = kvd_os::procfs().map(|procfs| procfs.join("self/exe"));
        let program = link.filter(|link| link.exists()).map_or_else(env::current_exe, Ok)?;
        let mut command = Command::new(program);
        command.arg0(PROGRAM_NAME).arg(OsStr::from_bytes(marker));
        // Its own process group keeps it from the terminal's signals, and from those to kvctl's group.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0).spawn().map(Watchdog)
    }

    pub(super) fn watch(&mut self, command: Pid) {
        self.send(&format!("{command}\n"));
    }

    /// Ends the watchdog, which leaves the remaining processes alone.
    pub(super) fn dismiss(mut self) {
        self.send("done\n");
        // This fails only if the watchdog has already been reaped.
        drop(self.0.wait());
    }

    fn send(&mut self, line: &str) {
        if let Some(Err(error)) = self.0.stdin.as_mut().map(|pipe| pipe.write_all(line.as_bytes()))
        {
            notify(&format!("Warning: the lock's watchdog has exited early: {error}"));
        }
    }
}

/// If this process was started as a watchdog, does that job and returns the exit code.
pub(crate) fn run_watchdog_if_requested() -> Option<ExitCode> {
    let mut words = env::args_os();
    let marker = if words.next()? == PROGRAM_NAME { words.next()? } else { return None };
    // A supervisor or an outer `kvctl lock` signals all processes, and then perhaps kills kvctl alone.
    let signals = [
        Signal::TERM,
        Signal::INT,
        Signal::HUP,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
        Signal::ALARM,
    ];
    let ignore =
        async { signals.into_iter().try_for_each(|signal| listen_for_signal(signal).map(drop)) };
    let ignoring = build_runtime(1).and_then(|runtime| runtime.block_on(ignore));
    if let Err(failure) = &ignoring {
        notify(&format!("Warning: the lock's watchdog: {}", failure.message));
    }
    let mut command = None;
    let mut known = Vec::new();
    for line in io::stdin().lines().map_while(Result::ok) {
        let Ok(id) = line.parse() else { return Some(ExitCode::SUCCESS) };
        let processes = running_processes();
        command = if processes.is_empty() { Pid::from_raw(id) } else { None };
        known.extend(
            processes
                .into_iter()
                .map(|(process, _)| process)
                .filter(|process| process.id.as_raw_pid() == id),
        );
    }
    // Without `/proc`, only the command itself can be found.
    command.into_iter().for_each(kill);
    kill_all(&known, marker.as_bytes());
    Some(ExitCode::FAILURE)
}

/// Kills the `known` processes, those with `marker` in their environment, and the descendants of both.
/// Repeats that until it finds no new process, because one may be forked during a scan.
fn kill_all(known: &[Process], marker: &[u8]) {
    let mut killed = Vec::new();
    loop {
        let mut targets: Vec<Process> = (running_processes().into_iter())
            .map(|(process, _)| process)
            .filter(|process| {
                known.contains(process)
                    || killed.contains(process)
                    || has_marker(process.id, marker)
            })
            .collect();
        targets
            .extend(find_descendants(targets.iter().map(|target| target.id).collect(), &targets));
        targets.retain(|process| !killed.contains(process));
        if targets.is_empty() {
            return;
        }
        // Oldest first, so that a script cannot start its next line when its child dies.
        targets.sort_by_key(|process| (process.start_time, process.id.as_raw_pid()));
        targets.iter().for_each(|process| kill(process.id));
        killed.extend(targets);
    }
}

fn has_marker(id: Pid, marker: &[u8]) -> bool {
    let file =
        kvd_os::procfs().and_then(|procfs| fs::read(procfs.join(format!("{id}/environ"))).ok());
    file.is_some_and(|variables| {
        variables.split(|byte| *byte == 0).any(|variable| variable == marker)
    })
}

fn kill(id: Pid) {
    match kill_process(id, Signal::KILL) {
        Ok(()) | Err(Errno::SRCH) => {}
        Err(error) => notify(&format!(
            "kvctl has died, and process {id} of its command keeps running without the lock: {error}"
        )),
    }
}
