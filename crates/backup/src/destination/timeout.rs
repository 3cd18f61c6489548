//! The timeout of a request, for every kind of destination.
//!
//! A request fails if it makes no progress for the length of its timeout. Its total time is not limited,
//! because listing a long history on a healthy destination may take minutes.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::error::{Error, Result};

/// The timeout for reads and listings. A chunk is several MiB, so this allows for 100 KB/s.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for all other requests. It is short, so that an outage is reported promptly.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A write's timeout grows by one second for each multiple of this many bytes.
const WRITE_BYTES_PER_SECOND: u64 = 100_000;
/// A deletion's timeout grows by one second for each multiple of this many objects.
const DELETES_PER_SECOND: u64 = 10;

/// Lets a worker report progress to the waiting caller, and learn that the caller has given up.
#[derive(Debug, Default)]
pub(super) struct Progress {
    progress_signal: Notify,
    is_abandoned: AtomicBool,
}

impl Progress {
    /// Restarts the timeout.
    pub(super) fn advance(&self) {
        self.progress_signal.notify_one();
    }

    /// Restarts the timeout between two blocking calls.
    ///
    /// Fails if the caller has stopped waiting, so the work must not continue.
    pub(super) fn checkpoint(&self) -> io::Result<()> {
        if self.is_abandoned() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.advance();
        Ok(())
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}

/// One request to a destination. Dropping it abandons the work.
pub(super) struct Request {
    /// The operation, for error messages.
    action: String,
    pub(super) progress: Arc<Progress>,
    idle_timeout: Duration,
}

impl Request {
    fn new(action: String, idle_timeout: Duration) -> Request {
        Request { action, progress: Arc::default(), idle_timeout }
    }

    pub(super) fn put(name: &str, bytes: usize) -> Request {
        let transfer_time = Duration::from_secs(bytes as u64 / WRITE_BYTES_PER_SECOND);
        Request::new(format!("write {name}"), RESPONSE_TIMEOUT + transfer_time)
    }

    pub(super) fn get(name: &str) -> Request {
        Request::new(format!("read {name}"), READ_TIMEOUT)
    }

    pub(super) fn list(folder: &str) -> Request {
        Request::new(format!("list {folder}"), READ_TIMEOUT)
    }

    pub(super) fn folders() -> Request {
        Request::new("list the histories".to_owned(), RESPONSE_TIMEOUT)
    }

    pub(super) fn delete(objects: usize) -> Request {
        let deletion_time = Duration::from_secs(objects as u64 / DELETES_PER_SECOND);
        Request::new("delete objects".to_owned(), RESPONSE_TIMEOUT + deletion_time)
    }

    /// Waits for `work` as long as it makes progress.
    ///
    /// Fails with [`Error::Timeout`].
    pub(super) async fn wait<T>(&self, url: &str, work: impl Future<Output = T>) -> Result<T> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                output = &mut work => return Ok(output),
                () = self.progress.progress_signal.notified() => {}
                () = tokio::time::sleep(self.idle_timeout) => break,
            }
        }
        Err(Error::Timeout {
            destination: url.to_owned(),
            action: self.action.clone(),
            seconds: self.idle_timeout.as_secs(),
        })
    }

    pub(super) fn error(&self, url: &str, problem: String) -> Error {
        Error::Store { destination: url.to_owned(), action: self.action.clone(), problem }
    }

    #[cfg(test)]
    pub(super) fn with_limit(idle_timeout: Duration) -> Request {
        Request::new("test".to_owned(), idle_timeout)
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.progress.is_abandoned.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_that_makes_progress_may_exceed_its_limit() {
        let request = Request::with_limit(Duration::from_millis(50));
        let work = async {
            for _ in 0..20 {
                tokio::time::sleep(Duration::from_millis(10)).await;
                request.progress.advance();
            }
        };
        assert_eq!(request.wait("s3://b", work).await, Ok(()));
    }
}
