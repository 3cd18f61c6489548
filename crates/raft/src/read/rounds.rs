//! Lets callers with the same question share its answer. One round runs at a time. Callers that ask
//! during a round share the next one, because the answer to an earlier question might be too old.
//! After a round with many callers, the next one waits for more of them.
//!
//! A caller that finds no round in progress runs one itself, which saves waking a task. Other
//! callers must not depend on that round: the caller may be a stream whose client does not read,
//! and is then not polled until it does. So a task runs the rounds of all other callers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Number of callers of a round after which the next one waits for more callers. That saves a quarter of
/// the CPU time for the reads of 100 clients.
const MANY: usize = 16;

/// Time to wait for more callers. tokio's timers add up to a millisecond.
const GATHER: Duration = Duration::from_micros(500);

struct Schedule<T> {
    /// True while a caller runs a round for itself.
    alone: bool,
    /// True while a task runs rounds.
    running: bool,
    /// The callers that share the task's next round.
    waiting: Vec<oneshot::Sender<T>>,
}

/// Rounds whose answer is a `T`.
pub(crate) struct Rounds<T> {
    schedule: Arc<Mutex<Schedule<T>>>,
}

impl<T> Default for Rounds<T> {
    fn default() -> Rounds<T> {
        let schedule = Schedule { alone: false, running: false, waiting: Vec::new() };
        Rounds { schedule: Arc::new(Mutex::new(schedule)) }
    }
}

impl<T: Copy + Send + 'static> Rounds<T> {
    /// Returns the answer of a round of `ask` that begins after this call. All callers of one
    /// `Rounds` must ask the same of the same `whom`. Shared rounds run on `runtime`. Returns
    /// `None` if this member is being stopped.
    pub(crate) async fn join<C, F, A>(&self, runtime: &Handle, whom: &Arc<C>, ask: F) -> Option<T>
    where
        C: Send + Sync + 'static,
        F: Fn(Arc<C>) -> A + Copy + Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        match self.part(runtime, whom, ask) {
            Part::Alone(_alone) => Some(ask(whom.clone()).await),
            Part::Shared(receiver) => receiver.await.ok(),
        }
    }

    fn part<C, F, A>(&self, runtime: &Handle, whom: &Arc<C>, ask: F) -> Part<'_, T>
    where
        C: Send + Sync + 'static,
        F: Fn(Arc<C>) -> A + Copy + Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        let mut schedule = self.schedule.lock();
        if !schedule.alone && !schedule.running {
            schedule.alone = true;
            return Part::Alone(Alone { schedule: &self.schedule });
        }
        let (sender, receiver) = oneshot::channel();
        schedule.waiting.push(sender);
        let is_served = std::mem::replace(&mut schedule.running, true);
        drop(schedule);
        if !is_served {
            let schedule = self.schedule.clone();
            let whom = whom.clone();
            runtime.spawn(async move { run(&schedule, &whom, ask).await });
        }
        Part::Shared(receiver)
    }
}

/// A caller's way to an answer.
enum Part<'r, T> {
    /// The caller runs a round itself.
    Alone(Alone<'r, T>),
    /// A task runs the round.
    Shared(oneshot::Receiver<T>),
}

/// A round that a caller runs for itself. Dropping this ends it.
struct Alone<'r, T> {
    schedule: &'r Mutex<Schedule<T>>,
}

impl<T> Drop for Alone<'_, T> {
    fn drop(&mut self) {
        self.schedule.lock().alone = false;
    }
}

/// Runs rounds until no caller waits.
async fn run<T, C, F, A>(schedule: &Mutex<Schedule<T>>, whom: &Arc<C>, ask: F)
where
    T: Copy,
    F: Fn(Arc<C>) -> A,
    A: Future<Output = T>,
{
    loop {
        let waiting = {
            let mut schedule = schedule.lock();
            if schedule.waiting.is_empty() {
                schedule.running = false;
                return;
            }
            std::mem::take(&mut schedule.waiting)
        };
        let answer = ask(whom.clone()).await;
        let are_many = waiting.len() >= MANY;
        for sender in waiting {
            // A caller that has gone does not need the answer.
            let _ = sender.send(answer);
        }
        if are_many {
            tokio::time::sleep(GATHER).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::poll;
    use tokio::sync::Semaphore;

    use super::*;

    /// Numbers its rounds and keeps each open until it is let go.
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
        let mut alone = join();
        assert!(poll!(&mut alone).is_pending());
        let mut shared = join();
        assert!(poll!(&mut shared).is_pending());
        begun(&held, 2).await;
        let mut late = [join(), join()];
        for reader in &mut late {
            assert!(poll!(reader).is_pending());
        }
        held.go.add_permits(3);
        assert_eq!(alone.await, Some(1));
        assert_eq!(shared.await, Some(2));
        for reader in late {
            assert_eq!(reader.await, Some(3), "round 2 began before it asked");
        }
    }
}
