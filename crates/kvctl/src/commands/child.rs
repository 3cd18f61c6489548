//! Runs child processes for the user, and catches the signals that would terminate kvctl.

use std::ffi::OsString;
use std::future::poll_fn;
use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::ExitStatus;
use std::task::Poll;

use kvd_base::go::error::os_error;
use kvd_base::go::quote::quote;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};

use super::build_runtime;
use crate::failure::{self, Failure, Outcome};

/// The reason why a child process failed, worded as in Go's `os/exec`.
#[derive(Debug)]
pub(crate) struct ChildError {
    pub(crate) text: String,
    /// The code with which kvctl should exit.
    pub(crate) code: u8,
}

/// Makes a command that shares stdout and stderr with kvctl.
pub(crate) fn build_command(words: &[OsString]) -> Command {
    let (program, args) = match words {
        [program, args @ ..] => (program.clone(), args),
        [] => (OsString::new(), &[][..]),
    };
    let mut command = Command::new(program);
    // As in etcdctl, the command does not read kvctl's standard input.
    command.args(args).stdin(std::process::Stdio::null());
    command
}

pub(crate) async fn run(mut command: Command, words: &[OsString]) -> Result<(), ChildError> {
    check_exit_status(command.status().await, words)
}

/// Converts a child's exit status to a result.
pub(crate) fn check_exit_status(
    status: io::Result<ExitStatus>,
    words: &[OsString],
) -> Result<(), ChildError> {
    let status = status.map_err(|err| spawn_error(&err, words))?;
    if status.success() {
        return Ok(());
    }
    // After a signal, etcdctl exits with -1, which its parent sees as 255.
    Err(match (status.code(), status.signal()) {
        (Some(code), _) => ChildError {
            text: format!("exit status {code}"),
            code: u8::try_from(code).unwrap_or(u8::MAX),
        },
        (None, Some(number)) => {
            ChildError { text: format!("signal: {}", signal_name(number)), code: u8::MAX }
        }
        (None, None) => ChildError { text: status.to_string(), code: failure::ERROR },
    })
}

fn spawn_error(err: &io::Error, words: &[OsString]) -> ChildError {
    use std::os::unix::ffi::OsStrExt as _;
    let name = words.first().map(|word| word.as_bytes()).unwrap_or_default();
    let text = match err.kind() {
        io::ErrorKind::NotFound if !name.contains(&b'/') => {
            let name = quote(name);
            format!("exec: {name}: executable file not found in $PATH")
        }
        _ => {
            let name = String::from_utf8_lossy(name);
            let why = os_error(err);
            format!("fork/exec {name}: {why}")
        }
    };
    ChildError { text, code: failure::ERROR }
}

/// Returns the name that Go prints for a signal, so that messages match etcdctl's.
fn signal_name(number: i32) -> String {
    match number {
        1 => "hangup",
        2 => "interrupt",
        3 => "quit",
        6 => "aborted",
        9 => "killed",
        11 => "segmentation fault",
        13 => "broken pipe",
        14 => "alarm clock",
        15 => "terminated",
        _ => return format!("signal {number}"),
    }
    .to_owned()
}

/// Catches SIGINT and SIGTERM from the moment it is created.
pub(crate) struct SignalListener(Vec<(Signal, unix::Signal)>);

impl SignalListener {
    pub(crate) fn new() -> Result<Self, Failure> {
        Ok(SignalListener(vec![listen_for_signal(Signal::INT)?, listen_for_signal(Signal::TERM)?]))
    }

    /// Also catches `signal`, unless it was ignored when kvctl started, as under `nohup`. If kvctl caught
    /// such a signal, its child processes would no longer ignore it.
    pub(crate) fn catch_unless_ignored(&mut self, signal: Signal) -> Result<(), Failure> {
        if !is_ignored(signal) {
            self.0.push(listen_for_signal(signal)?);
        }
        Ok(())
    }

    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, listener) in &mut self.0 {
                if listener.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Runs `handler` at the first SIGINT or SIGTERM. It has its own thread, so that it also runs while the
/// command is blocked on its input.
pub(crate) async fn on_termination(handler: impl AsyncFnOnce(Signal) + Send + 'static) -> Outcome {
    let (sender, ready) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        build_runtime(1)?.block_on(async {
            let mut listener = SignalListener(vec![listen_for_signal(Signal::TERM)?]);
            listener.catch_unless_ignored(Signal::INT)?;
            if sender.send(()).is_ok() {
                handler(listener.next().await).await;
            }
            Outcome::Ok(())
        })
    });
    ready.await.map_err(|_| Failure::error("cannot install signal handlers"))
}

/// Ends the process as if `signal` had not been caught. After a mere exit code, a shell would continue its
/// script. Rust has no safe API to restore the default action, but `exec` restores it. A container's first
/// process ignores the signal, and exits with the code that a shell would report.
pub(crate) fn die_of(signal: Signal) -> ! {
    let code = 128 + signal.as_raw();
    let script = format!("kill -{} $$; exit {code}", signal.as_raw());
    // This returns only if there is no shell.
    drop(std::process::Command::new("/bin/sh").args(["-c", &script]).env_clear().exec());
    std::process::exit(code)
}

/// Returns true if this process ignores `signal`. Rust has no safe API to check that, so this tests whether a
/// child shell can trap the signal: a shell cannot trap a signal that its parent ignores. Returns false if
/// there is no shell.
fn is_ignored(signal: Signal) -> bool {
    let script = format!("trap 'exit 1' {0}; kill -{0} $$; exit 0", signal.as_raw());
    let shell = std::process::Command::new("/bin/sh").args(["-c", &script]).env_clear().output();
    shell.is_ok_and(|output| output.status.success())
}

/// Catches `signal` for the rest of the process's life, even if the listener is dropped.
pub(crate) fn listen_for_signal(signal: Signal) -> Result<(Signal, unix::Signal), Failure> {
    let listener = unix::signal(SignalKind::from_raw(signal.as_raw()))
        .map_err(|err| Failure::error(format!("cannot install signal handlers: {err}")))?;
    Ok((signal, listener))
}
