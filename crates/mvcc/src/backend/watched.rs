//! Wraps an engine that may loop forever on damaged files.
//!
//! sled retries endlessly if a slot holds a different leaf than it expects, as after a misdirected write. A
//! thread cannot be interrupted, so each call runs on a worker thread while the caller monitors that thread's
//! CPU time. A slow disk or a paused process uses no CPU time, so neither is mistaken for a loop. A looping
//! thread is abandoned until the process exits.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{fs, thread};

use bytes::Bytes;
use parking_lot::Mutex;

use super::sled::size_of_dir;
use super::{Backend, Batch, Page};
use crate::error::{Error, Result};

/// How often the caller checks the CPU time of a running call.
const POLL: Duration = Duration::from_millis(250);
/// A call that uses more CPU time than this is considered to be in an endless loop.
const CPU_MAX: Duration = Duration::from_secs(4);
/// A database call may use one more second of CPU time per this many bytes of database files before it is
/// considered stuck, because it may have to reopen them.
const BYTES_PER_SECOND: u64 = 32 << 20;
/// Unit of the CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);
/// Maximum number of values fetched in one call to the worker thread.
const VALUES_AT_ONCE: usize = 64;

type Job = Box<dyn FnOnce() + Send>;

/// A thread that runs jobs until this is dropped.
struct Worker {
    jobs: Sender<Job>,
    /// The thread's directory in `/proc`, if there is one.
    task: Option<PathBuf>,
}

impl Worker {
    fn start() -> Result<Worker> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (sender, task) = mpsc::channel();
        thread::Builder::new()
            .name("mvcc-engine".into())
            .spawn(move || {
                let task = kvd_os::procfs().map(|procfs| procfs.join("thread-self"));
                let _caller_waits = sender.send(task.and_then(|link| link.canonicalize().ok()));
                queue.into_iter().for_each(|job| job());
            })
            .map_err(|error| Error::io("thread mvcc-engine", error))?;
        let task = task.recv().ok().flatten();
        Ok(Worker { jobs, task })
    }

    /// Returns the thread's user and system CPU time, or `None` if `/proc` does not report it.
    fn cpu_time(&self) -> Option<Duration> {
        let stat = fs::read_to_string(self.task.as_ref()?.join("stat")).ok()?;
        let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
        times.map(|ticks| Some(TICK * ticks.parse::<u32>().ok()?)).sum()
    }
}

/// Runs calls on worker threads, and abandons a call that seems to loop forever.
struct Watchdog {
    dir: PathBuf,
    idle: Mutex<Vec<Worker>>,
    /// True once a call has been abandoned. It may hold locks, so all other calls fail too.
    is_stuck: AtomicBool,
}

impl Watchdog {
    fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if self.is_stuck.load(Ordering::Relaxed) {
            return Err(endless());
        }
        let idle = self.idle.lock().pop();
        let worker = idle.map_or_else(Worker::start, Ok)?;
        let (sender, result) = mpsc::sync_channel(1);
        // Sending fails only if the worker has panicked, which the loop below detects.
        let _panicked = worker.jobs.send(Box::new(move || drop(sender.send(call()))));
        let mut first_time = None;
        while !self.is_stuck.load(Ordering::Relaxed) {
            match result.recv_timeout(POLL) {
                Ok(result) => {
                    self.idle.lock().push(worker);
                    return result;
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(super::guarded::panicked("see the log"));
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            let now = worker.cpu_time().unwrap_or_default();
            let used = now.saturating_sub(*first_time.get_or_insert(now));
            if used > CPU_MAX && used > CPU_MAX + self.time_for_files() {
                self.is_stuck.store(true, Ordering::Relaxed);
            }
        }
        Err(endless())
    }

    fn time_for_files(&self) -> Duration {
        Duration::from_secs(size_of_dir(&self.dir).unwrap_or(0) / BYTES_PER_SECOND)
    }
}

/// Wraps a [`Backend`] so that a call that loops forever returns an error instead.
pub(super) struct Watched {
    engine: Arc<dyn Backend>,
    watchdog: Watchdog,
}

impl Watched {
    pub(super) fn open<B: Backend + 'static>(
        dir: &Path,
        open: impl FnOnce(&Path) -> Result<B> + Send + 'static,
    ) -> Result<Watched> {
        let watchdog = Watchdog {
            dir: dir.to_owned(),
            idle: Mutex::default(),
            is_stuck: AtomicBool::new(false),
        };
        let dir = dir.to_owned();
        let engine = Arc::new(watchdog.run(move || open(&dir))?);
        Ok(Watched { engine, watchdog })
    }

    fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Backend) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let engine = Arc::clone(&self.engine);
        self.watchdog.run(move || call(&*engine))
    }
}

impl Backend for Watched {
    fn write(&self, batch: &Batch) -> Result<()> {
        let batch = batch.clone();
        self.call(move |engine| engine.write(&batch))
    }

    fn flush(&self) -> Result<()> {
        self.call(|engine| engine.flush())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let key = key.to_vec();
        self.call(move |engine| engine.get(&key))
    }

    fn get_each(&self, keys: &[Bytes], each: &mut dyn FnMut(usize, &[u8])) -> Result<()> {
        for (number, keys) in keys.chunks(VALUES_AT_ONCE).map(<[Bytes]>::to_vec).enumerate() {
            let values: Vec<Option<Bytes>> =
                self.call(move |engine| keys.iter().map(|key| engine.get(key)).collect())?;
            for (position, value) in (number * VALUES_AT_ONCE..).zip(values) {
                if let Some(value) = value {
                    each(position, &value);
                }
            }
        }
        Ok(())
    }

    fn scan(&self, from: &[u8], to: &[u8], page: Page) -> Result<Vec<(Bytes, Bytes)>> {
        let from = from.to_vec();
        let to = to.to_vec();
        self.call(move |engine| engine.scan(&from, &to, page))
    }

    fn size(&self) -> Result<u64> {
        self.engine.size()
    }

    fn overhead(&self) -> u64 {
        self.engine.overhead()
    }

    fn maintain(&self) -> Result<()> {
        self.call(|engine| engine.maintain())
    }

    fn shrink(&self) -> Result<()> {
        self.call(|engine| engine.shrink())
    }

    fn reopen(&self) -> Result<()> {
        self.call(|engine| engine.reopen())
    }

    fn close(&self) -> Result<()> {
        self.call(|engine| engine.close())
    }
}

fn endless() -> Error {
    Error::corrupt("the engine's files", "the storage engine is stuck in an endless loop")
}
