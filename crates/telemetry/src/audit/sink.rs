//! Writes the file of the audit log, on a thread of its own.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::HasRoom;

/// Most bytes that wait for the file. Further lines are lost.
const WAITING_MAX: usize = 64 * 1024 * 1024;
/// Time for which lines are collected before they are written.
const GATHER: Duration = Duration::from_millis(10);
/// Time between two checks that the path still names the open file.
const REOPEN: Duration = Duration::from_secs(1);
/// Time between two errors in the member's log while lines are lost.
const REPORT: Duration = Duration::from_secs(10);

/// Accepts lines and passes them to the writer.
pub(super) struct Sink {
    buffer: Arc<Buffer>,
    writer: Option<JoinHandle<()>>,
}

/// The lines between the requests and the writer.
struct Buffer {
    lines: Mutex<Lines>,
    wake: Condvar,
}

#[derive(Default)]
struct Lines {
    waiting: Vec<u8>,
    /// Number of lines that did not fit.
    lost: u64,
    stopping: bool,
}

impl Sink {
    /// Opens the file and starts the writer. New lines are appended.
    pub(super) fn open(path: &Path, has_room: HasRoom) -> std::io::Result<Sink> {
        let file = open(path)?;
        let buffer = Arc::new(Buffer { lines: Mutex::default(), wake: Condvar::new() });
        let writer = Writer {
            path: path.to_owned(),
            file,
            looked: Instant::now(),
            is_cut: false,
            has_room,
            lost: 0,
            reported: None,
            buffer: Arc::clone(&buffer),
        };
        let thread =
            std::thread::Builder::new().name("kvd-audit".into()).spawn(move || writer.run())?;
        Ok(Sink { buffer, writer: Some(thread) })
    }

    /// Accepts a line, or drops it if too many bytes wait.
    pub(super) fn write(&self, line: &str) {
        let mut lines = self.buffer.lines.lock();
        if lines.waiting.len() + line.len() > WAITING_MAX {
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
    looked: Instant,
    /// True if the last line may be incomplete.
    is_cut: bool,
    has_room: HasRoom,
    /// Number of lost lines that the file does not tell of.
    lost: u64,
    /// The time of the last error in the member's log.
    reported: Option<Instant>,
    buffer: Arc<Buffer>,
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
                std::thread::sleep(GATHER);
                lines = self.buffer.lines.lock();
            }
            std::mem::swap(&mut batch, &mut lines.waiting);
            let lost = std::mem::take(&mut lines.lost);
            let stopping = lines.stopping;
            drop(lines);
            if lost > 0 {
                self.lose(lost, "writing to the file is too slow");
            }
            self.put(&batch);
            batch.clear();
            if stopping {
                return;
            }
        }
    }

    fn put(&mut self, batch: &[u8]) {
        self.check_file();
        if !(self.has_room)(&self.file, batch.len() as u64) {
            let reason = "its disk is nearly full; free some space, or set --audit-log-path";
            return self.lose(count_lines(batch), reason);
        }
        let mut start = String::from(if self.is_cut { "\n" } else { "" });
        if self.lost > 0 {
            start += &format!("{{\"lost_lines\":{}}}\n", self.lost);
        }
        let begun = self.file.write_all(start.as_bytes());
        if begun.is_ok() {
            self.lost = 0;
        }
        let written = begun.and_then(|()| self.file.write_all(batch));
        self.is_cut = written.is_err();
        if let Err(error) = written {
            self.lose(count_lines(batch), &format!("the file cannot be written: {error}"));
        }
    }

    /// Counts lost lines, and reports them in the member's log.
    fn lose(&mut self, lines: u64, reason: &str) {
        self.lost += lines;
        if self.reported.is_none_or(|at| at.elapsed() >= REPORT) {
            self.reported = Some(Instant::now());
            let lost = self.lost;
            tracing::error!(lost, "audit log lines were lost, because {reason}");
        }
    }

    /// Opens the path again if the file was renamed or removed.
    fn check_file(&mut self) {
        if self.looked.elapsed() < REOPEN {
            return;
        }
        self.looked = Instant::now();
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
                self.is_cut = false;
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
        std::thread::sleep(REOPEN);
        sink.write("two\n");
        wait_for(&path, "two\n");
        sink.write("three\n");
        drop(sink);
        wait_for(&path, "two\nthree\n");
        wait_for(&old, "one\n");
    }
}
