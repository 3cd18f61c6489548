//! Turns events of `tracing` into log lines.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, SystemTime};

use kvd_base::log_limit::LogLimit;
use kvd_setup::settings::{LogFormat, LogLevel, LogSettings};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use super::line::{Fields, Head};
use super::panics;
use super::writer::{Guard, Line, Priority, Queue, StartError, start};

/// The target of the line that ends the process. It has the level `fatal` and is written with any
/// `--log-level`.
pub const FATAL: &str = "kvd::fatal";

/// Most bytes of the message or of a field.
const TEXT_BYTES_MAX: usize = 16 * 1024;
/// The same for warnings and debug lines, which clients without a login can cause.
const WARNING_BYTES_MAX: usize = 1024;

/// True while the member stops in order.
static STOPPING: AtomicBool = AtomicBool::new(false);

/// Must be called before consensus stops.
///
/// From then on openraft logs an error for each request that it refuses, although peers keep asking
/// until the port is closed. These lines are left out. Real failures are returned by the stop
/// itself, and its caller logs them.
pub fn stopping() {
    STOPPING.store(true, Ordering::Relaxed);
}

/// Starts logging for the whole process. The guard must live until the last line is logged.
///
/// Fails if a log file cannot be opened. Only the first call changes the log.
pub fn init(settings: &LogSettings) -> Result<Guard, StartError> {
    let (queue, guard) = start(settings)?;
    let layer = Lines {
        level: settings.level,
        format: settings.line_format(),
        queue,
        repeats: LogLimit::ten_a_second(),
    };
    // A second call, as in tests, keeps the first subscriber.
    let _already_set = tracing_subscriber::registry().with(layer).try_init();
    std::panic::set_hook(Box::new(panics::log));
    Ok(guard)
}

struct Lines {
    level: LogLevel,
    format: LogFormat,
    queue: Queue,
    repeats: LogLimit,
}

impl Lines {
    /// Libraries log from warnings on, or at level debug from information on. Their other lines are
    /// many, and about themselves.
    fn wants(&self, metadata: &Metadata<'_>) -> bool {
        if metadata.target() == FATAL {
            return true;
        }
        // openraft warns at each attempt to reach a peer. kvd's transport logs the same once a
        // minute.
        if metadata.target().starts_with("openraft") && self.level > LogLevel::Debug {
            return *metadata.level() <= LevelFilter::ERROR && self.level < LogLevel::Fatal;
        }
        let ours = metadata.target().starts_with("kvd");
        let lowest = match (self.level, ours) {
            (LogLevel::Debug, true) => LevelFilter::DEBUG,
            (LogLevel::Debug, false) | (LogLevel::Info, true) => LevelFilter::INFO,
            (LogLevel::Info, false) | (LogLevel::Warn, _) => LevelFilter::WARN,
            (LogLevel::Error, _) => LevelFilter::ERROR,
            (LogLevel::Fatal, _) => LevelFilter::OFF,
        };
        *metadata.level() <= lowest
    }

    /// Truncates the texts of a line. Returns false if the line must be left out.
    fn limit(&self, metadata: &Metadata<'_>, fields: &mut Fields) -> bool {
        let level = *metadata.level();
        fields.truncate(match level {
            Level::ERROR | Level::INFO => TEXT_BYTES_MAX,
            _ => WARNING_BYTES_MAX,
        });
        // These crates warn of each flag at the start, and limit their lines about connections themselves.
        // Lines with the target `kvd::refusals` have a limit for each client.
        let origin = metadata.target().split_once("::");
        if level > Level::WARN || matches!(origin, Some(("kvd" | "kvd_setup" | "kvd_net", _))) {
            return true;
        }
        let admitted = self.repeats.admit(fields.message(), Instant::now());
        admitted.map(|lines| fields.note_left_out(lines)).is_some()
    }

    fn write(&self, metadata: &Metadata<'_>, fields: Fields) {
        let fatal = metadata.target() == FATAL;
        let (level, priority) = match *metadata.level() {
            _ if fatal => ("fatal", Priority::Critical),
            Level::ERROR => ("error", Priority::Error),
            Level::WARN => ("warn", Priority::Warning),
            Level::INFO => ("info", Priority::Info),
            _ => ("debug", Priority::Debug),
        };
        let head =
            Head { time: SystemTime::now(), level, file: metadata.file(), line: metadata.line() };
        let text = fields.finish(self.format, &head);
        self.queue.push(Line { priority, text }, fatal);
        if fatal && std::thread::panicking() {
            self.queue.flush_before_abort();
        }
    }
}

impl<S: Subscriber> Layer<S> for Lines {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.wants(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self.level {
            LogLevel::Debug => LevelFilter::DEBUG,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Error | LogLevel::Fatal => LevelFilter::ERROR,
        })
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // `wants` cannot do this, because `tracing` caches its response for each place in the code.
        let is_openraft = event.metadata().target().starts_with("openraft");
        if is_openraft && self.level > LogLevel::Debug && STOPPING.load(Ordering::Relaxed) {
            return;
        }
        let mut fields = Fields::default();
        event.record(&mut fields);
        if !self.limit(event.metadata(), &mut fields) {
            return;
        }
        self.write(event.metadata(), fields);
        let dropped = self.queue.take_dropped();
        if dropped > 0 {
            tracing::warn!(
                lines = dropped,
                "log lines were dropped because the outputs are too slow"
            );
        }
    }
}
