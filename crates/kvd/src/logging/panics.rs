//! Logs panics.
//!
//! Each panic logs its message and thread at once. The first panic of a process also gets a backtrace, in a
//! second line. Resolving its symbols is slow, so another thread does that: the one that panicked may have to
//! send heartbeats. The symbols then stay in memory, so a member that is short of memory omits the backtrace.

use std::backtrace::Backtrace;
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use kvd_os::cgroup::Cgroups;
use kvd_telemetry::metrics::cached_anonymous_memory;
use tracing::error;

use super::FATAL;

/// The memory that must be free to resolve symbols. They take about 40 MiB, and more with debug data.
const SYMBOL_BYTES: u64 = 64 << 20;
/// The longest time that an exit waits for the backtrace.
const BACKTRACE_WAIT: Duration = Duration::from_secs(5);

static MEMORY_LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);
/// Closed when the backtrace has been logged.
static PENDING_BACKTRACE: Mutex<Option<Receiver<()>>> = Mutex::new(None);

/// Sets the limit in bytes above which a backtrace must not push the process's memory.
pub fn set_memory_limit(bytes: u64) {
    MEMORY_LIMIT.store(bytes, Ordering::Relaxed);
}

/// The process's panic hook.
pub(super) fn log(panic: &PanicHookInfo<'_>) {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

    kvd_member::replica::health::count_panic();
    let (file, line) = panic.location().map_or(("", 0), |at| (at.file(), at.line()));
    let payload = panic.payload();
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or(payload.downcast_ref::<&str>().copied()).unwrap_or("unknown");
    let thread = thread::current().name().unwrap_or("unnamed").to_owned();
    error!(target: FATAL, file, line, thread, "panic: {message}");
    if !HAS_PANICKED.swap(true, Ordering::Relaxed) {
        start_backtrace(thread);
    }
}

/// Captures the frames of the current thread, whose name is `thread`, and has them logged.
fn start_backtrace(thread: String) {
    let backtrace = Backtrace::force_capture();
    let job = Arc::new(move || log_backtrace(&backtrace, &thread));
    let (pending, logged) = channel();
    *PENDING_BACKTRACE.lock().unwrap_or_else(PoisonError::into_inner) = Some(logged);
    let background_job = Arc::clone(&job);
    let spawned = thread::Builder::new().name("kvd-backtrace".into()).spawn(move || {
        background_job();
        drop(pending);
    });
    // A thread limit may be the very cause of the panic.
    if spawned.is_err() {
        job();
    }
}

fn log_backtrace(backtrace: &Backtrace, thread: &str) {
    if free_memory() < SYMBOL_BYTES {
        error!(target: FATAL, thread, "no backtrace of the panic: too close to the memory limit");
        return;
    }
    // The field has the same name in etcd's log.
    let stacktrace = without_hook_frames(&backtrace.to_string());
    error!(target: FATAL, thread, stacktrace, "backtrace of the first panic:");
}

/// Returns the bytes that are left until the process reaches its limit, or its container does.
fn free_memory() -> u64 {
    let limit = MEMORY_LIMIT.load(Ordering::Relaxed).min(kvd_setup::memory::available());
    let in_process = limit.saturating_sub(cached_anonymous_memory().unwrap_or(0));
    let container = Cgroups::of_this_process().memory_usage();
    container.map_or(in_process, |usage| in_process.min(usage.limit.saturating_sub(usage.total())))
}

/// Removes the indentation, and the innermost frames, which are the same for every panic.
fn without_hook_frames(backtrace: &str) -> String {
    let lines: Vec<&str> = backtrace.lines().map(str::trim).collect();
    let start = lines.iter().position(|line| line.contains("rust_begin_unwind")).unwrap_or(0);
    lines[start..].join("\n")
}

/// Waits until a backtrace that is being resolved has been logged, so that an exit does not lose it.
pub(super) fn wait_for_backtrace() {
    let pending = PENDING_BACKTRACE.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let Some(logged) = pending {
        let _closed_or_late = logged.recv_timeout(BACKTRACE_WAIT);
    }
}
