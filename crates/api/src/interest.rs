//! Tracks whether a client is still waiting for its request.
//!
//! A client that has given up may have repeated its write elsewhere and moved on, so a member must not send
//! that write later. Usually the request's future is dropped when its client leaves. An [`Interest`] covers
//! the other cases: a deadline whose timer has not fired, a request that continues in a task of its own, and
//! an HTTP client that has hung up.
//!
//! The interest is local to the request's task. A task that the member starts for itself has none to lose.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvd_base::tasks;
use tokio::task::futures::TaskLocalFuture;
use tokio::time::Instant;
use tonic::Status;

use crate::error::internal;

tokio::task_local! {
    static CURRENT: Interest;
}

/// The conditions under which a request's writes may be sent. The default always allows it.
#[derive(Clone, Default)]
pub struct Interest {
    /// The time at which the client stops waiting, or `None` if it has set no timeout.
    pub deadline: Option<Instant>,
    is_withdrawn: Option<Arc<AtomicBool>>,
}

impl Interest {
    /// Returns the interest in the request that this task is serving.
    pub fn current() -> Interest {
        CURRENT.try_with(Interest::clone).unwrap_or_default()
    }

    /// Makes this the current interest while `request` runs.
    pub fn scope<F: Future>(self, request: F) -> TaskLocalFuture<Interest, F> {
        CURRENT.scope(self, request)
    }

    /// Returns a guard that ends this interest when it is dropped.
    pub fn guard(&mut self) -> InterestGuard {
        InterestGuard(Some(Arc::clone(self.is_withdrawn.get_or_insert_default())))
    }

    /// Returns true if the client has left, or if its deadline has passed at `now`.
    pub fn has_ended(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
            || self.is_withdrawn.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}

/// Ends an [`Interest`] when dropped.
pub struct InterestGuard(Option<Arc<AtomicBool>>);

impl Drop for InterestGuard {
    fn drop(&mut self) {
        if let Some(is_withdrawn) = &self.0 {
            is_withdrawn.store(true, Ordering::Relaxed);
        }
    }
}

/// Runs a part of a request that must learn the outcome of its writes even if the client leaves. A write that
/// is unsent at that moment fails. Returns an error if `work` panics or the member shuts down.
pub async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, Status> {
    let mut interest = Interest::current();
    let mut guard = interest.guard();
    let output = tasks::spawn(interest.scope(work)).await;
    guard.0.take();
    output.map_err(|error| internal(format!("the request did not finish: {error}")))
}
