//! Any program with a log: `kvd` with unusual arguments, scripts.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::member::binary;
use crate::panics::{self, CheckedLogs};
use crate::wait;

/// A process with its own process group. Its standard output and error go to a file.
///
/// Dropping it fails the test if that file reports a panic.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
    _checked_logs: CheckedLogs,
}

impl Process {
    /// Starts `command` in `folder`. Its log there is called `name`.
    pub fn start(mut command: Command, folder: &Path, name: &str) -> Result<Process> {
        let path = folder.join(name);
        let mut checked_logs = CheckedLogs::new(&format!("{command:?}"));
        let log = checked_logs.create(&path)?;
        let child = command
            .env_remove("KVCTL_BIN")
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .with_context(|| format!("starting {command:?}"))?;
        Ok(Process { child, log: path, _checked_logs: checked_logs })
    }

    /// Returns the process's output so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains `text`.
    ///
    /// Fails at once if the process exits without printing it.
    pub async fn wait_log(&mut self, text: &str, deadline: Duration) -> Result<()> {
        let end = Instant::now() + deadline;
        loop {
            let ended = self.child.try_wait()?;
            let log = self.log();
            if log.contains(text) {
                return Ok(());
            }
            if let Some(status) = ended {
                bail!("ended with {status} before it said {text:?}:\n{log}");
            }
            ensure!(Instant::now() < end, "did not say {text:?} in {deadline:?}:\n{log}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Sends a signal to the process and to all processes that it has started.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.child.id())?).context("a process ID")?;
        kill_process_group(pid, signal)?;
        Ok(())
    }

    /// Waits until the process ends, and returns its exit status.
    pub async fn wait_exit(&mut self, deadline: Duration) -> Result<ExitStatus> {
        let log = self.log.clone();
        let child = std::sync::Mutex::new(&mut self.child);
        wait::closely_until("the end of a process", deadline, || async {
            let mut child = child.lock().expect("nobody panics with it");
            let ended = child.try_wait()?;
            ended.with_context(|| fs::read_to_string(&log).unwrap_or_default())
        })
        .await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // An error means that no process of the group is left.
            drop(self.signal(Signal::KILL));
            drop(self.child.wait());
        }
    }
}

/// Returns a command that runs `kvd` with `arguments`. Its environment lacks `KVD_BIN`, because
/// `kvd` would take that for a setting.
pub fn kvd(arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(binary("kvd")?);
    command.env_remove("KVD_BIN").args(arguments);
    crate::cpus::imitate(&mut command, None)?;
    Ok(command)
}

/// Runs a command to its end with `input` on its standard input. Fails the test if it reports a panic.
pub fn run_with(command: &mut Command, input: &str) -> Result<Output> {
    use std::io::Write;
    let mut child = command
        .env_remove("KVCTL_BIN")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("starting {command:?}"))?;
    // This fails if a command that reads no input has ended already.
    drop(child.stdin.take().context("its standard input")?.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    panics::assert_none_in_output(&format!("{command:?}"), &output);
    Ok(output)
}
