//! Runs this program again in place of the current process, with the same arguments and process name.

use std::ffi::{CString, OsStr};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Carries the process name across the restart. The system would otherwise name the process after the file
/// that it executes.
const PROCESS_NAME_VARIABLE: &str = "_KVD_PROCESS_NAME";

/// Returns the command to `exec`.
pub(crate) fn command() -> Command {
    // `/proc/self/exe` works even if an upgrade has replaced the program's file.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    if let Some(name) = kvd_os::thread_name() {
        command.env(PROCESS_NAME_VARIABLE, OsStr::from_bytes(name.as_bytes()));
    }
    command.args(arguments);
    command
}

/// Gives a re-executed process the name that it had before. Does nothing in any other process.
pub fn restore_process_name() -> io::Result<()> {
    match std::env::var_os(PROCESS_NAME_VARIABLE) {
        Some(name) => kvd_os::set_thread_name(&CString::new(name.into_vec())?),
        None => Ok(()),
    }
}
