//! Tasks and joins that compile quickly.
//!
//! tokio's code for a task is compiled again for each type of future, and is larger than most futures. These
//! functions box the work and its result, so that code is compiled once, here.

use std::any::Any;
use std::cell::RefCell;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

thread_local! {
    static BLOCKING_RUNTIME: RefCell<Option<Handle>> = const { RefCell::new(None) };
}

/// The result of a task. The task goes on if this is dropped.
pub struct Task<T> {
    handle: JoinHandle<Output>,
    output: PhantomData<fn() -> T>,
}

impl<T> Task<T> {
    fn new(handle: JoinHandle<Output>) -> Task<T> {
        let output = PhantomData;
        Task { handle, output }
    }

    /// Cancels the task, unless it is blocking work that has begun.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Returns true if the task has ended.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.handle).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("the task returns this type")))
    }
}

/// Runs `future` on the current runtime.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Task<T> {
    spawn_on(&Handle::current(), future)
}

/// Runs `future` on `runtime`.
pub fn spawn_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    // Boxed first, because an async block would hold it twice.
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    Task::new(spawn_boxed(runtime, Box::pin(box_output(future))))
}

async fn box_output<T: Send + 'static>(future: Pin<Box<dyn Future<Output = T> + Send>>) -> Output {
    Box::new(future.await)
}

#[inline(never)]
fn spawn_boxed(
    runtime: &Handle,
    future: Pin<Box<dyn Future<Output = Output> + Send>>,
) -> JoinHandle<Output> {
    runtime.spawn(future)
}

/// Makes [`spawn_blocking`] on the calling thread use the threads of `runtime`, so that many runtimes can
/// share one pool.
pub fn send_blocking_work_to(runtime: Handle) {
    BLOCKING_RUNTIME.set(Some(runtime));
}

fn blocking_runtime() -> Handle {
    BLOCKING_RUNTIME.with_borrow(Clone::clone).unwrap_or_else(Handle::current)
}

/// Runs `work` on a thread that may block.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    spawn_blocking_on(&blocking_runtime(), work)
}

/// Runs `work` on a thread of `runtime` that may block.
pub fn spawn_blocking_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Task<T> {
    Task::new(spawn_blocking_boxed(runtime, Box::new(|| Box::new(work()))))
}

#[inline(never)]
fn spawn_blocking_boxed(
    runtime: &Handle,
    work: Box<dyn FnOnce() -> Output + Send>,
) -> JoinHandle<Output> {
    runtime.spawn_blocking(work)
}

/// Runs the futures at once, and returns their results in order. Each wake-up polls all that are pending, so
/// this is for a few, such as one for each member.
pub fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> JoinAll<F> {
    let mut slots = Vec::new();
    for future in futures {
        slots.push(Slot::Pending(Box::pin(future)));
    }
    JoinAll(slots)
}

/// The future of [`join_all`].
pub struct JoinAll<F: Future>(Vec<Slot<F>>);

enum Slot<F: Future> {
    Pending(Pin<Box<F>>),
    Done(F::Output),
}

impl<F: Future> Unpin for JoinAll<F> {}

impl<F: Future> Future for JoinAll<F> {
    type Output = Vec<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut is_pending = false;
        for slot in &mut self.0 {
            if let Slot::Pending(future) = slot {
                match future.as_mut().poll(context) {
                    Poll::Ready(output) => *slot = Slot::Done(output),
                    Poll::Pending => is_pending = true,
                }
            }
        }
        if is_pending {
            return Poll::Pending;
        }
        let mut outputs = Vec::new();
        while let Some(Slot::Done(output)) = self.0.pop() {
            outputs.push(output);
        }
        outputs.reverse();
        Poll::Ready(outputs)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn results_come_in_the_order_of_their_futures() {
        let (sender, receiver) = oneshot::channel();
        let waiting = spawn(async { receiver.await.expect("sent") });
        let sending = spawn_blocking(|| sender.send(1).map_or(0, |()| 2));
        let failing = spawn(async { panic!("on purpose") });
        let results = join_all([waiting, sending, failing]).await;
        let results: Vec<_> = results.into_iter().map(Result::ok).collect();
        assert_eq!(results, [Some(1), Some(2), None]);
    }
}
