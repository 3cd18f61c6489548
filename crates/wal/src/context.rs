//! The state that the handles of a log share with its threads.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::Finding;
use crate::log::Log;
use crate::options::Options;

/// The state that the handles, the writer and the watchdog share.
pub(crate) struct LogContext {
    pub(crate) options: Options,
    /// The damage that the start has found and repaired.
    pub(crate) findings: Vec<Finding>,
    /// The handles write positions and entries, the writer locations and segments.
    pub(crate) log: Mutex<Log>,
    /// The first failure. The writer sets it once.
    pub(crate) failed: OnceLock<String>,
    /// The first damage that was met after the start.
    pub(crate) damaged: OnceLock<String>,
    /// The handles increase it, the writer decreases it.
    pub(crate) queued_bytes: AtomicUsize,
    /// The writer signals it after each batch.
    pub(crate) drained: Notify,
    /// The writer writes it, the watchdog reads it.
    pub(crate) busy: Busy,
}

impl LogContext {
    pub(crate) fn new(options: Options, findings: Vec<Finding>) -> LogContext {
        LogContext {
            options,
            findings,
            damaged: OnceLock::new(),
            log: Mutex::new(Log::default()),
            failed: OnceLock::new(),
            queued_bytes: AtomicUsize::new(0),
            drained: Notify::new(),
            busy: Busy::new(),
        }
    }

    /// Stores and reports the failure that ends all writing.
    pub(crate) fn fail(&self, why: &str) {
        if self.failed.set(why.to_owned()).is_ok() {
            tracing::error!(why, "the write-ahead log has failed: this member is stopping");
        }
    }
}

/// The time at which the disk began with the current batch.
#[derive(Debug)]
pub(crate) struct Busy {
    start: Instant,
    /// Milliseconds after `start` plus one, or 0 while the disk is idle. Written by the writer.
    since: AtomicU64,
}

impl Busy {
    fn new() -> Busy {
        Busy { start: Instant::now(), since: AtomicU64::new(0) }
    }

    pub(crate) fn begin(&self) {
        let now = self.start.elapsed().as_millis() as u64;
        self.since.store(now + 1, Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        self.since.store(0, Ordering::Relaxed);
    }

    /// Returns the time spent on the current batch, or 0 while the disk is idle.
    pub(crate) fn age(&self) -> Duration {
        match self.since.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => {
                let since = Duration::from_millis(since - 1);
                self.start.elapsed().saturating_sub(since)
            }
        }
    }
}
