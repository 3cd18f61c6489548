//! The threads of the backup, and the limits of its uploads.
//!
//! Uploads have a thread and a priority of their own, so that puts do not wait for their compression and
//! encryption.

use std::fmt;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_backup::{Error, ListedObject, Objects, Result};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Niceness of the threads, as for long reads.
const NICENESS: i32 = 5;

/// The threads of the backup. Dropping this stops them without waiting.
pub(super) struct Threads {
    runtime: Option<Runtime>,
    pub(super) stop: CancellationToken,
}

impl Threads {
    pub(super) fn start() -> io::Result<Threads> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("backup")
            .on_thread_start(|| {
                // On Linux this is for the calling thread alone.
                if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
                    tracing::debug!(%error, "the backup has the priority of other threads");
                }
            })
            .enable_all()
            .build()?;
        Ok(Threads {
            runtime: Some(runtime),
            stop: CancellationToken::new(),
        })
    }

    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let runtime = self.runtime.as_ref();
        runtime.expect("it is there until the drop").spawn(work)
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Requests end first, because their timers must not outlive the runtime.
        self.stop.cancel();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Objects whose requests end when the member stops, and whose uploads keep to a rate.
pub(super) struct ThrottledStore {
    objects: Arc<dyn Objects>,
    /// Maximum number of bytes a second. 0 means no limit.
    rate: u64,
    /// The time at which all uploads so far have had their share.
    free: Mutex<Instant>,
    stop: CancellationToken,
}

impl ThrottledStore {
    pub(super) fn new(
        objects: Arc<dyn Objects>,
        rate: u64,
        stop: CancellationToken,
    ) -> ThrottledStore {
        ThrottledStore {
            objects,
            rate,
            free: Mutex::new(Instant::now()),
            stop,
        }
    }

    /// Returns the time to wait before an upload of so many bytes.
    fn pause(&self, bytes: usize) -> Duration {
        if self.rate == 0 {
            return Duration::ZERO;
        }
        let (mut free, now) = (self.free.lock(), Instant::now());
        *free = (*free).max(now) + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        *free - now
    }

    fn until_stopped<'a, T: Send + 'a>(
        &'a self,
        request: impl Future<Output = Result<T>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        async move {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => Err(Error::Store {
                    destination: "the backup".to_owned(),
                    action: "go on".to_owned(),
                    problem: "the member stops".to_owned(),
                }),
                done = request => done,
            }
        }
        .boxed()
    }
}

impl fmt::Debug for ThrottledStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.objects.fmt(f)
    }
}

impl Objects for ThrottledStore {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> BoxFuture<'a, Result<()>> {
        self.until_stopped(async move {
            tokio::time::sleep(self.pause(body.len())).await;
            self.objects.put(name, body).await
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        self.until_stopped(self.objects.get(name))
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        self.until_stopped(self.objects.list(folder))
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        self.until_stopped(self.objects.folders())
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        self.until_stopped(self.objects.delete(name))
    }
}
