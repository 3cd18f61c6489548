//! Lets concurrent callers share one request, called a *round*. One round runs at a time. Callers that arrive
//! during a round share the next one, because the result of an earlier request might be stale. After a round
//! with many callers, the next one waits briefly for more.
//!
//! A caller that finds no round in progress runs one itself, which saves waking a task. Other callers must
//! not depend on that round: its caller may be a stream whose client is not reading, and which is not polled
//! until the client does. So a separate task runs the rounds of all other callers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// If at least this many callers shared a request, the next request waits briefly so that more callers can
/// share it. That saves a quarter of the CPU time when 100 clients read.
const MANY: usize = 16;

/// How long a shared request is delayed under load, so that more callers can join it. tokio's timers may add
/// up to a millisecond to this.
const GATHER_DELAY: Duration = Duration::from_micros(500);

struct Schedule<T> {
    /// True while a caller makes an unshared request on its own task, bypassing the background task.
    inline: bool,
    /// True while a background task makes shared requests for the waiting callers.
    running: bool,
    /// The callers that will share the result of the background task's next request.
    waiting: Vec<oneshot::Sender<T>>,
}

/// Coalesces concurrent requests for a `T`, so that many callers share one request.
pub(crate) struct Rounds<T> {
    schedule: Arc<Mutex<Schedule<T>>>,
}

impl<T> Default for Rounds<T> {
    fn default() -> Rounds<T> {
        let schedule = Schedule { inline: false, running: false, waiting: Vec::new() };
        Rounds { schedule: Arc::new(Mutex::new(schedule)) }
    }
}

impl<T: Copy + Send + 'static> Rounds<T> {
    /// Returns the result of calling `ask`, which may be shared with concurrent callers. That call always
    /// begins after `join` was called, so the result is never stale. Shared calls run on `runtime`. Returns
    /// `None` if this member is stopping.
    ///
    /// All callers of one `Rounds` must pass the same `ask` and `context`.
    pub(crate) async fn join<C, F, A>(
        &self,
        runtime: &Handle,
        context: &Arc<C>,
        ask: F,
    ) -> Option<T>
    where
        C: Send + Sync + 'static,
        F: Fn(Arc<C>) -> A + Copy + Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        match self.participate(runtime, context, ask) {
            Participation::Inline(_guard) => Some(ask(context.clone()).await),
            Participation::Shared(receiver) => receiver.await.ok(),
        }
    }

    fn participate<C, F, A>(
        &self,
        runtime: &Handle,
        context: &Arc<C>,
        ask: F,
    ) -> Participation<'_, T>
    where
        C: Send + Sync + 'static,
        F: Fn(Arc<C>) -> A + Copy + Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        let mut schedule = self.schedule.lock();
        if !schedule.inline && !schedule.running {
            debug_assert!(
                schedule.waiting.is_empty(),
                "callers are waiting, but no task serves them"
            );
            schedule.inline = true;
            return Participation::Inline(Inline { schedule: &self.schedule });
        }
        let (sender, receiver) = oneshot::channel();
        schedule.waiting.push(sender);
        let is_served = std::mem::replace(&mut schedule.running, true);
        drop(schedule);
        if !is_served {
            let schedule = self.schedule.clone();
            let context = context.clone();
            runtime.spawn(async move { run(&schedule, &context, ask).await });
        }
        Participation::Shared(receiver)
    }
}

/// How a caller of `Rounds::join` obtains its result: from its own request, or from a shared one.
enum Participation<'r, T> {
    /// No request is in progress, so the caller makes one itself.
    Inline(Inline<'r, T>),
    /// A background task makes one request for all waiting callers, and sends the result on this channel.
    Shared(oneshot::Receiver<T>),
}

/// A guard that a caller holds while it makes a request for itself alone. Dropping it lets the next caller do
/// the same.
struct Inline<'r, T> {
    schedule: &'r Mutex<Schedule<T>>,
}

impl<T> Drop for Inline<'_, T> {
    fn drop(&mut self) {
        let mut schedule = self.schedule.lock();
        debug_assert!(schedule.inline, "two callers ran a round inline");
        schedule.inline = false;
    }
}

/// Calls `ask` once for all waiting callers and sends them the result. Repeats until no caller is waiting.
async fn run<T, C, F, A>(schedule: &Mutex<Schedule<T>>, context: &Arc<C>, ask: F)
where
    T: Copy,
    F: Fn(Arc<C>) -> A,
    A: Future<Output = T>,
{
    loop {
        let waiting = {
            let mut schedule = schedule.lock();
            debug_assert!(schedule.running, "a second task could start rounds");
            if schedule.waiting.is_empty() {
                schedule.running = false;
                return;
            }
            std::mem::take(&mut schedule.waiting)
        };
        let result = ask(context.clone()).await;
        let are_many = waiting.len() >= MANY;
        for sender in waiting {
            // The caller may have stopped waiting.
            let _ = sender.send(result);
        }
        if are_many {
            tokio::time::sleep(GATHER_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::poll;
    use tokio::sync::Semaphore;

    use super::*;

    /// Numbers its rounds, and keeps each one open until the test releases it.
    struct Held {
        begun: AtomicU32,
        go: Semaphore,
    }

    async fn ask(held: Arc<Held>) -> u32 {
        let number = held.begun.fetch_add(1, Ordering::SeqCst) + 1;
        held.go.acquire().await.expect("never closed").forget();
        number
    }

    async fn begun(held: &Held, rounds: u32) {
        while held.begun.load(Ordering::SeqCst) < rounds {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_question_during_a_round_is_answered_by_a_later_round() {
        let held = Arc::new(Held { begun: AtomicU32::new(0), go: Semaphore::new(0) });
        let rounds = Rounds::default();
        let runtime = Handle::current();
        let join = || Box::pin(rounds.join(&runtime, &held, ask));
        let mut inline = join();
        assert!(poll!(&mut inline).is_pending());
        let mut shared = join();
        assert!(poll!(&mut shared).is_pending());
        begun(&held, 2).await;
        let mut late = [join(), join()];
        for reader in &mut late {
            assert!(poll!(reader).is_pending());
        }
        held.go.add_permits(3);
        assert_eq!(inline.await, Some(1));
        assert_eq!(shared.await, Some(2));
        for reader in late {
            assert_eq!(reader.await, Some(3), "round 2 began before it asked");
        }
    }
}
