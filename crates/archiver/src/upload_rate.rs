//! Limits the rate of uploads, and ends all requests when the backup stops.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_backup::{Error, ListedObject, Objects, Result};
use kvd_base::token_bucket::TokenBucket;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Wraps a destination to limit its upload rate, and to cancel its requests when the backup stops.
pub(crate) struct ThrottledStore {
    objects: Arc<dyn Objects>,
    /// Limits the bytes per second. `None` means no limit.
    token_bucket: Option<Mutex<TokenBucket>>,
    stop: CancellationToken,
}

impl ThrottledStore {
    pub(crate) fn new(
        objects: Arc<dyn Objects>,
        bytes_per_second: u64,
        stop: CancellationToken,
    ) -> ThrottledStore {
        ThrottledStore {
            objects,
            token_bucket: (bytes_per_second > 0)
                .then(|| Mutex::new(TokenBucket::new(bytes_per_second, Duration::ZERO))),
            stop,
        }
    }

    /// Charges `bytes` to the rate limit, and returns how long their upload must wait.
    fn reserve_bandwidth(&self, bytes: usize) -> Duration {
        let Some(token_bucket) = &self.token_bucket else {
            return Duration::ZERO;
        };
        let mut token_bucket = token_bucket.lock();
        let now = Instant::now();
        token_bucket.charge(bytes as u64, now);
        token_bucket.delay(now)
    }

    fn run_until_stopped<'a, T: Send + 'a>(
        &'a self,
        request: impl Future<Output = Result<T>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        async move {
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
            tokio::time::sleep(self.reserve_bandwidth(body.len())).await;
            self.objects.put(name, body).await
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        self.run_until_stopped(self.objects.get(name))
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        self.run_until_stopped(self.objects.list(folder))
    }

    fn list_after<'a>(
        &'a self,
        folder: &'a str,
        start: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        self.run_until_stopped(self.objects.list_after(folder, start))
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        self.run_until_stopped(self.objects.folders())
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        self.run_until_stopped(self.objects.delete(names))
    }
}
