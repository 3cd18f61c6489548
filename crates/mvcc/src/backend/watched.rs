//! Wraps an engine that may loop for ever on damaged files.
//!
//! sled retries without end if a slot holds another leaf than it expects, as after a misplaced write. No
//! thread can be interrupted, so each call runs on a thread of its own while the caller watches that thread's
//! CPU time. A slow disk or a paused process uses none. A thread that loops is left behind until the process
//! ends.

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

/// Time between two looks at a call.
const POLL: Duration = Duration::from_millis(250);
/// CPU time after which a call counts as endless.
const CPU_MAX: Duration = Duration::from_secs(4);
/// Bytes of files for which a call gets another second, because it may open them again.
const BYTES_PER_SECOND: u64 = 32 << 20;
/// Unit of the CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);
/// Number of values that one call reads.
const VALUES_AT_ONCE: usize = 64;

type Job = Box<dyn FnOnce() + Send>;

/// A thread that runs jobs until this is dropped.
struct Worker {
    jobs: Sender<Job>,
    /// Its directory in `/proc`.
    task: Option<PathBuf>,
}

impl Worker {
    fn start() -> Result<Worker> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let (sender, task) = mpsc::channel();
        let spawned = thread::Builder::new().name("mvcc-engine".into()).spawn(move || {
            let _caller_waits = sender.send(fs::canonicalize("/proc/thread-self").ok());
            queue.into_iter().for_each(|job| job());
        });
        spawned.map_err(|error| Error::io("thread mvcc-engine", error))?;
        let task = task.recv().ok().flatten();
        Ok(Worker { jobs, task })
    }

    /// Returns the time that it has spent in user and kernel mode, if the system tells it.
    fn cpu_time(&self) -> Option<Duration> {
        let stat = fs::read_to_string(self.task.as_ref()?.join("stat")).ok()?;
        let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
        times.map(|ticks| Some(TICK * ticks.parse::<u32>().ok()?)).sum()
    }
}

/// Runs calls and gives up on those that loop.
struct Watchdog {
    dir: PathBuf,
    idle: Mutex<Vec<Worker>>,
    /// True once a call has looped. It may hold locks, so all others give up too.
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
        // Either error means that the worker has panicked, which the wait below notices.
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

/// A [`Backend`] whose calls always return.
pub(super) struct Watched {
    engine: Arc<dyn Backend>,
    watchdog: Watchdog,
}

impl Watched {
    /// Opens the engine whose files are in `dir`.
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
            for (place, value) in (number * VALUES_AT_ONCE..).zip(values) {
                if let Some(value) = value {
                    each(place, &value);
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
    Error::corrupt("the engine's files", "the engine loops without end")
}
