//! Writes the audit log's file on a dedicated thread, so that requests never wait for the disk.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::DiskSpaceCheck;

/// Maximum size of the unwritten lines. Further lines are dropped.
const BUFFER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Time for which lines are collected before they are written.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Time between two checks of whether the audit log's file was rotated (renamed or removed).
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// When audit log lines are lost, the member logs an error at most once in this interval.
const LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Accepts lines and passes them to the writer.
pub(super) struct Sink {
    buffer: Arc<LineQueue>,
    writer: Option<JoinHandle<()>>,
}

/// The queue between the requests and the writer thread.
struct LineQueue {
    lines: Mutex<QueuedLines>,
    wake: Condvar,
}

#[derive(Default)]
struct QueuedLines {
    waiting: Vec<u8>,
    /// Number of audit log lines that were dropped because the buffer was full.
    lost: u64,
    stopping: bool,
}

impl Sink {
    /// Opens the file and starts the writer. New lines are appended.
    pub(super) fn open(path: &Path, has_room: DiskSpaceCheck) -> std::io::Result<Sink> {
        let file = open(path)?;
        let buffer = Arc::new(LineQueue { lines: Mutex::default(), wake: Condvar::new() });
        let writer = Writer {
            path: path.to_owned(),
            file,
            rotation_checked_at: Instant::now(),
            has_partial_line: false,
            has_room,
            lost: 0,
            loss_reported_at: None,
            buffer: Arc::clone(&buffer),
        };
        let thread =
            std::thread::Builder::new().name("kvd-audit".into()).spawn(move || writer.run())?;
        Ok(Sink { buffer, writer: Some(thread) })
    }

    /// Queues a line, or drops it if the buffer is full.
    pub(super) fn write(&self, line: &str) {
        let mut lines = self.buffer.lines.lock();
        if lines.waiting.len() + line.len() > BUFFER_BYTES_MAX {
            lines.lost += 1;
            return;
        }
        let was_empty = lines.waiting.is_empty();
        lines.waiting.extend_from_slice(line.as_bytes());
        drop(lines);
        if was_empty {
            self.buffer.wake.notify_one();
        }
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.buffer.lines.lock().stopping = true;
        self.buffer.wake.notify_one();
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!("the thread that writes the audit log has panicked");
        }
    }
}

/// Opens the file so that only its owner may read it.
fn open(path: &Path) -> std::io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

struct Writer {
    path: PathBuf,
    file: File,
    rotation_checked_at: Instant,
    /// True if a failed write may have left the file's last line incomplete.
    has_partial_line: bool,
    has_room: DiskSpaceCheck,
    /// Number of audit log lines that were lost since the writer last noted a loss in the audit log.
    lost: u64,
    loss_reported_at: Option<Instant>,
    buffer: Arc<LineQueue>,
}

impl Writer {
    fn run(mut self) {
        let mut batch = Vec::new();
        loop {
            let mut lines = self.buffer.lines.lock();
            while lines.waiting.is_empty() && !lines.stopping {
                self.buffer.wake.wait(&mut lines);
            }
            if !lines.stopping {
                drop(lines);
                std::thread::sleep(BATCH_DELAY);
                lines = self.buffer.lines.lock();
            }
            std::mem::swap(&mut batch, &mut lines.waiting);
            let lost = std::mem::take(&mut lines.lost);
            let stopping = lines.stopping;
            drop(lines);
            if lost > 0 {
                self.record_loss(lost, "writing to the file is too slow");
            }
            self.write_batch(&batch);
            batch.clear();
            if stopping {
                return;
            }
        }
    }

    fn write_batch(&mut self, batch: &[u8]) {
        self.reopen_if_rotated();
        if !(self.has_room)(&self.file, batch.len() as u64) {
            let reason = "its disk is nearly full; free some space, or set --audit-log-path";
            return self.record_loss(count_lines(batch), reason);
        }
        let mut prefix = String::from(if self.has_partial_line { "\n" } else { "" });
        if self.lost > 0 {
            prefix += &format!("{{\"lost_lines\":{}}}\n", self.lost);
        }
        let prefix_result = self.file.write_all(prefix.as_bytes());
        if prefix_result.is_ok() {
            self.lost = 0;
        }
        let written = prefix_result.and_then(|()| self.file.write_all(batch));
        self.has_partial_line = written.is_err();
        if let Err(error) = written {
            self.record_loss(count_lines(batch), &format!("the file cannot be written: {error}"));
        }
    }

    /// Counts lost lines, and reports them in the member's log.
    fn record_loss(&mut self, lines: u64, reason: &str) {
        self.lost += lines;
        if self.loss_reported_at.is_none_or(|at| at.elapsed() >= LOSS_REPORT_INTERVAL) {
            self.loss_reported_at = Some(Instant::now());
            let lost = self.lost;
            tracing::error!(lost, "audit log lines were lost, because {reason}");
        }
    }

    /// Opens the path again if the file was renamed or removed.
    fn reopen_if_rotated(&mut self) {
        if self.rotation_checked_at.elapsed() < ROTATION_CHECK_INTERVAL {
            return;
        }
        self.rotation_checked_at = Instant::now();
        let is_same_file = match (self.file.metadata(), std::fs::metadata(&self.path)) {
            (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
            _ => false,
        };
        if is_same_file {
            return;
        }
        match open(&self.path) {
            Ok(file) => {
                self.file = file;
                self.has_partial_line = false;
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "the audit log cannot be reopened after a rotation: still writing to \
                     the old file"
                )
            }
        }
    }
}

fn count_lines(batch: &[u8]) -> u64 {
    batch.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_for(path: &Path, text: &str) {
        let end = Instant::now() + Duration::from_secs(20);
        while std::fs::read_to_string(path).unwrap_or_default() != text {
            assert!(Instant::now() < end, "{text:?} is not in {}", path.display());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn lines_arrive_also_after_a_rotation() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("audit.log");
        let old = folder.path().join("old");
        let sink = Sink::open(&path, Box::new(|_, _| true)).expect("opens");
        sink.write("one\n");
        wait_for(&path, "one\n");
        std::fs::rename(&path, &old).expect("renamed");
        std::thread::sleep(ROTATION_CHECK_INTERVAL);
        sink.write("two\n");
        wait_for(&path, "two\n");
        sink.write("three\n");
        drop(sink);
        wait_for(&path, "two\nthree\n");
        wait_for(&old, "one\n");
    }
}
