//! Writes log lines on a thread of its own.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use kvd_setup::settings::{LogOutput, LogSettings};
use thiserror::Error;

use super::panics;
use super::rotate::{Rotating, append};

/// Most lines that wait for the outputs.
const QUEUE_LINES_MAX: usize = 8192;
/// Time limit for writing the last lines. A reader that is blocked must not keep the process alive.
const LAST_LINES_WAIT: Duration = Duration::from_secs(1);
/// Time limit for writing a line about a panic.
const PANIC_LINE_WAIT: Duration = Duration::from_millis(100);

/// A log file cannot be opened.
#[derive(Debug, Error)]
#[error("cannot write logs to {}: {source}; check --log-outputs", path.display())]
pub struct OpenError {
    path: PathBuf,
    source: io::Error,
}

/// The priority of a line in systemd's journal, numbered as in syslog.
#[derive(Clone, Copy)]
pub(super) enum Priority {
    Critical = 2,
    Error = 3,
    Warning = 4,
    Info = 6,
    Debug = 7,
}

/// A formatted line, with its newline.
pub(super) struct Line {
    pub(super) priority: Priority,
    pub(super) text: String,
}

/// Joins lines for one write. The journal removes the prefix that specifies a line's priority.
///
/// Source: `sd-daemon(3)`.
fn join(lines: &[Line], is_journal: bool) -> String {
    let mut text = String::new();
    for line in lines {
        if is_journal {
            text.push_str(&format!("<{}>", line.priority as u8));
        }
        text.push_str(&line.text);
    }
    text
}

/// Prints the reason for an exit to standard error, for use while logging is not running.
pub fn print_fatal(reason: &str) {
    let lines: Vec<Line> = reason
        .split('\n')
        .map(|line| Line { priority: Priority::Critical, text: format!("{line}\n") })
        .collect();
    eprint!("{}", join(&lines, LogOutput::Stderr.is_journal()));
}

enum Message {
    Line(Line),
    /// Asks the writer to drop the sender when it has written the earlier lines.
    Flush(Sender<()>),
    End,
}

/// The queue of formatted lines, which all threads share.
pub(super) struct Queue {
    sender: Sender<Message>,
    /// Number of lines in the queue.
    waiting: Arc<AtomicUsize>,
    dropped: AtomicU64,
    /// Set when a flush has timed out, so that a blocked output delays at most one panic.
    has_been_blocked: AtomicBool,
}

impl Queue {
    /// Adds a line, or drops it if the queue is full. With `must` it adds the line in any case. Never waits.
    pub(super) fn push(&self, line: Line, must: bool) {
        if !must && self.waiting.load(Ordering::Relaxed) >= QUEUE_LINES_MAX {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        // The writer lives as long as the guard. After that the line is lost.
        let _closed = self.sender.send(Message::Line(line));
    }

    /// Waits briefly until the queued lines are written. A panic in a destructor can abort the process as
    /// soon as the panic hook returns.
    pub(super) fn flush_before_abort(&self) {
        let (pending, written) = channel();
        if !self.has_been_blocked.load(Ordering::Relaxed)
            && self.sender.send(Message::Flush(pending)).is_ok()
            && written.recv_timeout(PANIC_LINE_WAIT) == Err(RecvTimeoutError::Timeout)
        {
            self.has_been_blocked.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the number of lines dropped since the last call.
    pub(super) fn take_dropped(&self) -> u64 {
        // The report needs a place in the queue.
        if self.dropped.load(Ordering::Relaxed) == 0
            || self.waiting.load(Ordering::Relaxed) >= QUEUE_LINES_MAX
        {
            return 0;
        }
        self.dropped.swap(0, Ordering::Relaxed)
    }
}

/// Keeps the writer running. Dropping it waits for a pending backtrace, and then up to a second for the last
/// lines.
pub struct Guard {
    sender: Sender<Message>,
    /// Closed when the writer has ended.
    ended: Receiver<()>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        panics::wait_for_backtrace();
        if self.sender.send(Message::End).is_ok() {
            let _closed_or_late = self.ended.recv_timeout(LAST_LINES_WAIT);
        }
    }
}

struct Output {
    sink: Sink,
    is_journal: bool,
}

enum Sink {
    Stderr,
    Stdout,
    File(File),
    Rotating(Rotating),
}

impl Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Sink::Stderr => io::stderr().lock().write_all(bytes),
            Sink::Stdout => {
                let mut out = io::stdout().lock();
                out.write_all(bytes)?;
                out.flush()
            }
            Sink::File(file) => file.write_all(bytes),
            Sink::Rotating(file) => file.write(bytes),
        }
    }
}

/// Opens the outputs and starts the thread.
pub(super) fn start(settings: &LogSettings) -> Result<(Queue, Guard), StartError> {
    let mut outputs = Vec::new();
    for output in &settings.outputs {
        let sink = match output {
            LogOutput::Stderr => Sink::Stderr,
            LogOutput::Stdout => Sink::Stdout,
            LogOutput::File(path) => {
                let opened = match &settings.rotation {
                    Some(rotation) => Rotating::open(path, rotation.clone()).map(Sink::Rotating),
                    None => append(path).map(Sink::File),
                };
                opened.map_err(|source| OpenError { path: path.clone(), source })?
            }
        };
        let is_journal = output.is_journal();
        outputs.push(Output { sink, is_journal });
    }
    let (sender, receiver) = channel();
    let (running, ended) = channel();
    let waiting = Arc::new(AtomicUsize::new(0));
    let queue = Queue {
        sender: sender.clone(),
        waiting: Arc::clone(&waiting),
        dropped: AtomicU64::new(0),
        has_been_blocked: AtomicBool::new(false),
    };
    std::thread::Builder::new()
        .name("kvd-log".into())
        .spawn(move || {
            write_all(&receiver, &waiting, outputs);
            drop(running);
        })
        .map_err(StartError::Thread)?;
    Ok((queue, Guard { sender, ended }))
}

/// The reason why logging cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// A file cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The thread cannot be started.
    #[error("cannot start the thread that writes logs: {0}")]
    Thread(io::Error),
}

/// Writes lines until `End`. All waiting lines go out in one write.
fn write_all(receiver: &Receiver<Message>, waiting: &AtomicUsize, mut outputs: Vec<Output>) {
    while let Ok(first) = receiver.recv() {
        let mut bytes = 0;
        let mut batch = Vec::new();
        let mut flushes = Vec::new();
        let mut end = false;
        for message in std::iter::once(first).chain(receiver.try_iter()) {
            match message {
                Message::Line(line) => {
                    bytes += line.text.len();
                    batch.push(line);
                }
                Message::Flush(sender) => flushes.push(sender),
                Message::End => end = true,
            }
            if end || bytes >= 1 << 20 {
                break;
            }
        }
        waiting.fetch_sub(batch.len(), Ordering::Relaxed);
        for output in outputs.iter_mut().filter(|_| !batch.is_empty()) {
            let text = join(&batch, output.is_journal);
            // A log that cannot be written has no place to report that. As in etcd, the server
            // continues.
            let _lost = output.sink.write(text.as_bytes());
        }
        drop(flushes);
        if end {
            return;
        }
    }
}
