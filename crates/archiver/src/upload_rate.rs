//! Limits the rate of uploads, and ends all requests when the backup stops.
//!
//! An object is paid for in small steps before it is sent, and concurrent uploads take turns. So a delta
//! never waits for a whole chunk of a full backup, and a full backup keeps a fifth of the rate.

use std::fmt;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_backup::{Error, Kind, ListedObject, Objects, PageVisitor, Result};
use kvd_base::token_bucket::TokenBucket;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::threads::{SharedRuntime, Threads};

/// Makes up for late timers, which would otherwise lower the rate at each step.
const BURST: Duration = Duration::from_millis(25);
/// The lengths of the turns.
const FULL_BACKUP_STEP: Duration = Duration::from_millis(50);
const DELTA_STEP: Duration = Duration::from_millis(200);

/// Wraps a destination to limit its upload rate, and to cancel its requests when the backup stops.
pub(crate) struct ThrottledStore {
    objects: Arc<dyn Objects>,
    /// Limits the bytes per second. `None` means no limit.
    token_bucket: Option<Mutex<TokenBucket>>,
    stop: CancellationToken,
    runtime: Weak<SharedRuntime>,
}

impl ThrottledStore {
    pub(crate) fn new(
        objects: Arc<dyn Objects>,
        bytes_per_second: u64,
        threads: &Threads,
    ) -> ThrottledStore {
        ThrottledStore {
            objects,
            token_bucket: (bytes_per_second > 0)
                .then(|| Mutex::new(TokenBucket::new(bytes_per_second, BURST))),
            stop: threads.stop.clone(),
            runtime: threads.runtime(),
        }
    }

    /// Waits until the rate limit allows the upload of the object `name`.
    async fn wait_for_bandwidth(&self, name: &str, mut bytes: u64) {
        let Some(token_bucket) = &self.token_bucket else {
            return;
        };
        let is_full_backup = name.rsplit('/').nth(1) == Some(Kind::Full.folder());
        let step = if is_full_backup { FULL_BACKUP_STEP } else { DELTA_STEP };
        let step_bytes = (token_bucket.lock().rate() as f64 * step.as_secs_f64()) as u64;
        while bytes > 0 {
            let charge = step_bytes.clamp(1, bytes);
            bytes -= charge;
            let delay = {
                let mut token_bucket = token_bucket.lock();
                let now = Instant::now();
                token_bucket.charge(charge, now);
                token_bucket.delay(now)
            };
            tokio::time::sleep(delay).await;
        }
    }

    fn run_until_stopped<'a, T: Send + 'a>(
        &'a self,
        request: impl Future<Output = Result<T>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        async move {
            let _runtime = self.runtime.upgrade();
            tokio::select! {
                biased;
                () = self.stop.cancelled() => Err(Error::Store {
                    destination: "the backup".to_owned(),
                    action: "continue".to_owned(),
                    problem: "its task has stopped".to_owned(),
                }),
                result = request => result,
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
        self.run_until_stopped(async move {
            self.wait_for_bandwidth(name, body.len() as u64).await;
            self.objects.put(name, body).await
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        self.run_until_stopped(self.objects.get(name))
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        self.run_until_stopped(self.objects.list(folder))
    }

    fn scan<'a>(
        &'a self,
        folder: &'a str,
        visit: &'a mut PageVisitor<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        self.run_until_stopped(self.objects.scan(folder, visit))
    }

    fn list_between<'a>(
        &'a self,
        folder: &'a str,
        start: &'a str,
        end: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        self.run_until_stopped(self.objects.list_between(folder, start, end))
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        self.run_until_stopped(self.objects.folders())
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        self.run_until_stopped(self.objects.delete(names))
    }
}
