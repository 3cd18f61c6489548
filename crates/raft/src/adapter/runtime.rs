//! openraft's tokio runtime, except that very short sleeps only yield to other tasks.
//!
//! If the log reports two syncs within a microsecond, openraft sleeps for the rest of that microsecond in
//! order to handle them together. tokio's timers have millisecond resolution, so that sleep would delay every
//! entry in flight by 1 to 2 ms.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::{AsyncRuntime, Instant};

#[allow(deprecated)] // The replacement needs a direct dependency on a part of openraft.
type Tokio = openraft::impls::TokioRuntime;
type TokioInstant = <Tokio as AsyncRuntime>::Instant;

/// A sleep shorter than this only yields to other tasks, instead of starting a timer.
const SHORTEST: Duration = Duration::from_micros(50);

pub(crate) struct Runtime(Tokio);

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runtime")
    }
}

/// The future that openraft awaits when it sleeps. A very short sleep only yields once to other tasks.
pub(crate) enum Sleep {
    Timer(Pin<Box<<Tokio as AsyncRuntime>::Sleep>>),
    Yield { done: bool },
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Sleep::Timer(timer) => timer.as_mut().poll(cx),
            Sleep::Yield { done: true } => Poll::Ready(()),
            Sleep::Yield { done } => {
                *done = true;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
        }
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <Tokio as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        Tokio::spawn(futures_util::FutureExt::boxed(future))
    }

    fn sleep(duration: Duration) -> Sleep {
        if duration < SHORTEST {
            Sleep::Yield { done: false }
        } else {
            Sleep::Timer(Box::pin(Tokio::sleep(duration)))
        }
    }

    fn sleep_until(deadline: TokioInstant) -> Sleep {
        Self::sleep(deadline.saturating_duration_since(TokioInstant::now()))
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: TokioInstant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Tokio::thread_rng()
    }

    fn new(threads: usize) -> Runtime {
        Runtime(Tokio::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
