//! The `kvd` binary. The library of the same name describes a start.

use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use kvd::logging;
use kvd::run;
use kvd::version;
use kvd_setup::command::{Command, Failure, prepare};
use kvd_setup::deferred_log::DeferredLog;
use kvd_setup::error::{EXIT_FAILURE, EXIT_USAGE, Error};
use kvd_setup::flags::env::Environment;
use kvd_setup::flags::{help, secrets};
use kvd_setup::memory;
use kvd_setup::reexec;
use kvd_setup::repair;
use kvd_setup::settings::{LogLevel, LogSettings, Settings};
use tracing::{error, info, warn};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

pub(crate) fn main() -> ExitCode {
    // The allocator asks for huge pages, but a small store uses little of each: 50 MiB more
    // resident memory, and more time to clear it. If the kernel cannot turn them off, only memory
    // is lost.
    let _ = kvd_os::disable_huge_pages();
    let reexec_result = reexec::restore_process_name().and(memory::configure_allocator());
    if let Err(error) = repair::import_settings() {
        logging::print_fatal(&format!(
            "kvd cannot read its settings after restarting: {error}; start it again to repair \
             its damaged data"
        ));
        return EXIT_FAILURE.into();
    }
    let arguments: Vec<String> = std::env::args_os().map(decode_lossily).collect();
    let environment: Environment = std::env::vars_os()
        .map(|(name, value)| (decode_lossily(name), decode_lossily(value)))
        .collect();
    match prepare(arguments.get(1..).unwrap_or_default(), &environment) {
        Ok(Command::ShortHelp) => print(help::SHORT),
        Ok(Command::Help) => print(&help::help()),
        Ok(Command::Version) => print(&version::lines()),
        Ok(Command::Run(settings, deferred_logs)) => {
            start(&settings, &deferred_logs, reexec_result)
        }
        Ok(Command::Check(settings, deferred_logs)) => check(&settings, &deferred_logs),
        Err(failure) => fail(&failure),
    }
}

fn decode_lossily(text: std::ffi::OsString) -> String {
    text.to_string_lossy().into_owned()
}

/// Prints to standard output. A closed pipe is no failure.
fn print(text: &str) -> ExitCode {
    match io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => EXIT_FAILURE.into(),
        _ => ExitCode::SUCCESS,
    }
}

fn start(
    settings: &Settings,
    deferred_logs: &[DeferredLog],
    reexec_result: io::Result<()>,
) -> ExitCode {
    logging::set_memory_limit(kvd_setup::start::memory_limit(settings));
    let guard = match logging::init(&settings.log) {
        Ok(guard) => guard,
        Err(error) => {
            logging::print_fatal(&error.to_string());
            return EXIT_FAILURE.into();
        }
    };
    emit_deferred_logs(settings, deferred_logs);
    if let Err(error) = reexec_result {
        warn!(%error, "kvd cannot re-execute itself; on a small member, set MIMALLOC_PURGE_DELAY=10");
    }
    info!(args = ?secrets::own_command_line(), "Running: ");
    match run::run(settings) {
        Ok(run::Exit::Stop) => ExitCode::SUCCESS,
        Ok(run::Exit::Restart) => {
            info!("restarting to repair the damage found in this member's data");
            drop(guard);
            logging::print_fatal(&format!(
                "kvd cannot restart itself: {}; start it manually to repair its damaged data",
                repair::restart()
            ));
            EXIT_FAILURE.into()
        }
        Err(error) => {
            let reasons = reasons(&error) + sandbox_hint(&error);
            error!(target: logging::FATAL, error = reasons, "kvd stopped");
            EXIT_FAILURE.into()
        }
    }
}

/// Runs `--check-config`. It logs to standard error, because the log files belong to the running member.
fn check(settings: &Settings, deferred_logs: &[DeferredLog]) -> ExitCode {
    let log = LogSettings {
        level: LogLevel::Warn,
        format: settings.log.format,
        ..LogSettings::default()
    };
    let guard = match logging::init(&log) {
        Ok(guard) => guard,
        Err(error) => {
            eprintln!("{error}");
            return EXIT_FAILURE.into();
        }
    };
    emit_deferred_logs(settings, deferred_logs);
    match kvd_setup::check::run(settings) {
        Ok(verdict) => {
            // The warnings come first.
            drop(guard);
            print(&format!("{verdict}\n"))
        }
        Err(error) => {
            error!(target: logging::FATAL, error = reasons(&error), "the settings are not valid");
            EXIT_FAILURE.into()
        }
    }
}

fn emit_deferred_logs(settings: &Settings, deferred_logs: &[DeferredLog]) {
    deferred_logs.iter().for_each(DeferredLog::emit);
    if let Ok(quota @ 1..) = u64::try_from(settings.member.quota())
        && !settings.quota_is_auto
    {
        memory::check_quota(quota);
    }
}

/// Joins an error and its causes, except for causes that the text names already.
fn reasons(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Returns advice if a service cannot write, because systemd's protection looks like a broken disk.
fn sandbox_hint(error: &anyhow::Error) -> &'static str {
    // systemd sets the variable for each service.
    if std::env::var_os("INVOCATION_ID").is_some() && error.chain().any(is_denied) {
        "; the directory must belong to the user of the service, and the systemd unit must allow \
         writing to it: see ReadWritePaths= and ProtectHome= in `systemctl edit kvd`"
    } else {
        ""
    }
}

fn is_denied(cause: &(dyn std::error::Error + 'static)) -> bool {
    let cause = cause.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(cause, Some(ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied))
}

/// Reports the error as etcd does: one about the form of the command line as text with the usage,
/// any other as a log line.
fn fail(failure: &Failure) -> ExitCode {
    let code = failure.error.exit_code();
    if code == EXIT_USAGE {
        logging::print_fatal(&failure.error.to_string());
        eprintln!("{}", help::USAGE);
        return code.into();
    }
    let _guard = match logging::init(&LogSettings::default()) {
        Ok(guard) => guard,
        Err(_) => {
            logging::print_fatal(&failure.error.to_string());
            return code.into();
        }
    };
    failure.deferred_logs.iter().for_each(DeferredLog::emit);
    info!(args = ?secrets::own_command_line(), "Running: ");
    let error = failure.error.to_string();
    if let Error::Shadowed { variable } = &failure.error {
        error!(
            target: logging::FATAL,
            { "environment-variable" = variable },
            "conflicting environment variable is shadowed by corresponding command-line flag \
             (either unset environment variable or disable flag)"
        );
        return code.into();
    }
    // etcd logs a warning, which `journalctl -p err` would hide.
    error!(target: logging::FATAL, error, "failed to verify flags");
    if let Error::AdvertiseClientMissing = &failure.error {
        warn!(error, "advertise client URLs are not set");
    }
    code.into()
}
