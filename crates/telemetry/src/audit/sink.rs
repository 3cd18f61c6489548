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
/// The same while no lines arrive.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// When audit log lines are lost, the member logs an error at most once in this interval.
const LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The time for which a loss counts as recent.
const LOSS_REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// The disk must have room for the file to grow by a tenth, and by at least this many bytes.
const HEADROOM_MIN: u64 = 8 << 20;
const FULL_DISK: &str = "its disk was nearly full";
const SLOW_FILE: &str = "writing to the file was too slow";

/// The writer's latest view of the file. Others read it, because looking at the file may block.
#[derive(Clone, Default)]
pub(super) struct FileState {
    pub(super) path: PathBuf,
    /// The size of the file. While it lacks room, this includes the rotated files beside it.
    pub(super) bytes: u64,
    /// True if the disk is so full that lines are lost, or soon will be.
    pub(super) lacks_room: bool,
    /// The time and the reason of the latest loss.
    last_loss: Option<(Instant, String)>,
    /// The reason why the path cannot be opened after a rotation.
    reopen_error: Option<String>,
    checked_at: Option<Instant>,
}

impl FileState {
    /// Returns the rest of a sentence about the audit log, if it has lost lines or is about to.
    pub(super) fn problem(&self) -> Option<String> {
        if let Some((at, reason)) = &self.last_loss
            && at.elapsed() < LOSS_REMEMBERED_FOR
        {
            return Some(format!("lost lines {} s ago, because {reason}", at.elapsed().as_secs()));
        }
        if let Some(error) = &self.reopen_error {
            return Some(format!(
                "cannot be reopened, so its lines go to the rotated file: {error}"
            ));
        }
        if self.checked_at.is_some_and(|at| at.elapsed() > 3 * IDLE_CHECK_INTERVAL) {
            return Some(
                "is about to lose lines, because a write to it does not return".to_owned(),
            );
        }
        self.lacks_room.then(|| "is about to lose lines for lack of disk space".to_owned())
    }
}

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
    file: FileState,
}

impl Sink {
    /// Opens the file and starts the writer. New lines are appended.
    pub(super) fn open(path: &Path, has_room: DiskSpaceCheck) -> std::io::Result<Sink> {
        let file = open(path)?;
        let buffer = Arc::new(LineQueue { lines: Mutex::default(), wake: Condvar::new() });
        buffer.lines.lock().file.path = path.to_owned();
        let writer = Writer {
            path: path.to_owned(),
            file,
            checked_at: None,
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
            lines.file.last_loss = Some((Instant::now(), SLOW_FILE.to_owned()));
            return;
        }
        let was_empty = lines.waiting.is_empty();
        lines.waiting.extend_from_slice(line.as_bytes());
        drop(lines);
        if was_empty {
            self.buffer.wake.notify_one();
        }
    }

    pub(super) fn file_state(&self) -> FileState {
        self.buffer.lines.lock().file.clone()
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
    checked_at: Option<Instant>,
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
            self.check_file();
            let mut lines = self.buffer.lines.lock();
            if lines.waiting.is_empty() && !lines.stopping {
                self.buffer.wake.wait_for(&mut lines, IDLE_CHECK_INTERVAL);
                continue;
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
                self.record_loss(lost, SLOW_FILE);
            }
            self.write_batch(&batch);
            batch.clear();
            if stopping {
                return;
            }
        }
    }

    fn write_batch(&mut self, batch: &[u8]) {
        self.check_file();
        if !(self.has_room)(&self.file, batch.len() as u64) {
            return self.record_loss(count_lines(batch), FULL_DISK);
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
        self.buffer.lines.lock().file.last_loss = Some((Instant::now(), reason.to_owned()));
        if self.loss_reported_at.is_none_or(|at| at.elapsed() >= LOSS_REPORT_INTERVAL) {
            self.loss_reported_at = Some(Instant::now());
            let lost = self.lost;
            tracing::error!(
                lost,
                remedy = super::REMEDY,
                "audit log lines were lost, because {reason}"
            );
        }
    }

    /// Follows a rotation and publishes the file's state, unless that was done very recently.
    fn check_file(&mut self) {
        if self.checked_at.is_some_and(|at| at.elapsed() < ROTATION_CHECK_INTERVAL) {
            return;
        }
        self.checked_at = Some(Instant::now());
        let reopen_error = self.reopen_if_rotated().err().map(|error| error.to_string());
        if let Some(error) = &reopen_error {
            tracing::error!(
                error,
                "the audit log cannot be reopened after a rotation: still writing to the old file"
            );
        }
        let mut bytes = self.file.metadata().map_or(0, |it| it.len());
        let lacks_room = !(self.has_room)(&self.file, (bytes / 10).max(HEADROOM_MIN));
        if lacks_room {
            bytes = bytes.max(size_with_rotated_files(&self.path));
        }
        let state = &mut self.buffer.lines.lock().file;
        state.checked_at = self.checked_at;
        state.reopen_error = reopen_error;
        state.bytes = bytes;
        state.lacks_room = lacks_room;
    }

    /// Opens the path again if the file was renamed or removed.
    fn reopen_if_rotated(&mut self) -> std::io::Result<()> {
        let is_same_file = match (self.file.metadata(), std::fs::metadata(&self.path)) {
            (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
            _ => false,
        };
        if !is_same_file {
            self.file = open(&self.path)?;
            self.has_partial_line = false;
        }
        Ok(())
    }
}

/// Adds up the files in the folder of `path` whose names begin with its name, such as `audit.log.1`.
fn size_with_rotated_files(path: &Path) -> u64 {
    let Some((folder, name)) = path.parent().zip(path.file_name()) else { return 0 };
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let files =
        entries.filter(|it| it.file_name().as_encoded_bytes().starts_with(name.as_encoded_bytes()));
    files.flat_map(|it| it.metadata()).map(|it| it.len()).sum()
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
    fn a_path_that_cannot_be_reopened_is_a_problem() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("audit.log");
        let sink = Sink::open(&path, Box::new(|_, _| true)).expect("opens");
        sink.write("one\n");
        wait_for(&path, "one\n");
        assert_eq!(sink.file_state().problem(), None);
        let old = folder.path().join("old");
        std::fs::rename(&path, &old).expect("renamed");
        // The writer may have created a new file in between.
        while std::fs::create_dir(&path).is_err() {
            std::fs::rename(&path, &old).expect("renamed");
        }
        let end = Instant::now() + Duration::from_secs(20);
        while !sink.file_state().problem().is_some_and(|it| it.contains("cannot be reopened")) {
            assert!(Instant::now() < end, "the failure is not reported");
            sink.write("two\n");
            std::thread::sleep(Duration::from_millis(50));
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
