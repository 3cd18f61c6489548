//! `kvctl`, the command-line client for kvd and etcd. Its commands, flags, output and exit codes match
//! etcdctl's.
//!
//! `args` parses the command line and the environment, `commands` sends the requests with `kvd_client`,
//! `print` writes the response in the chosen format, and this file turns the outcome into an exit code. Data
//! goes to stdout, and messages go to stderr. It is not an error if the reader closes the pipe early.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod args;
mod commands;
mod failure;
mod go_text;
mod print;
mod profiles;
mod revisions;
mod v2;

use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

use args::{Environment, ParsedCommandLine};
use failure::{Failure, Outcome};
use print::{MessageWriter, Streams};

/// The capacity of a pipe on Linux.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

fn main() -> ExitCode {
    if let Some(code) =
        commands::run_watchdog_if_requested().or_else(commands::run_completion_if_requested)
    {
        return code;
    }
    kvd_client::name_flags_in_errors();
    let words: Vec<OsString> = std::env::args_os().skip(1).collect();
    let environment = Environment::new(std::env::vars_os());
    let mut out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, io::stdout().lock());
    let mut err = MessageWriter::new(io::stderr());
    let mut streams = Streams { out: &mut out, err: &mut err };
    if v2::is_api_v2_selected() {
        return ExitCode::from(v2::main(&words, &mut streams));
    }
    let outcome = run(&words, &environment, &mut streams).and(out.flush().map_err(Failure::from));
    match outcome {
        Ok(()) => ExitCode::from(failure::SUCCESS),
        Err(failure) => {
            // A failed write to standard error cannot be reported anywhere.
            let _ = err.write_all(failure.stderr_text().as_bytes());
            ExitCode::from(failure.code)
        }
    }
}

fn run(words: &[OsString], environment: &Environment, to: &mut Streams<'_>) -> Outcome {
    let mut warnings = Vec::new();
    let parsed = args::parse(words, environment, &mut |warning| warnings.push(warning));
    for warning in warnings {
        writeln!(to.err, "{warning}")?;
    }
    match parsed? {
        ParsedCommandLine::Help(text) => {
            to.out.write_all(text.as_bytes())?;
            Ok(())
        }
        ParsedCommandLine::Run(globals, command) => commands::run(&globals, &command, to),
    }
}
