//! Lets concurrent callers share one request, called a *round*. Callers that arrive during a round share the
//! next one, because the result of an earlier request might be stale. After a round with many callers, the
//! next one waits briefly for more.
//!
//! On a fast network, one shared round runs at a time. Between distant members, that would add half a round
//! trip to the average read, so shared rounds overlap. Clocks decide only when a round begins.
//!
//! A caller that finds no round in progress runs one itself, which saves waking a task. Other callers must
//! not depend on that round: its caller may be a stream whose client is not reading, and which is not polled
//! until the client does. So a separate task runs the rounds of all other callers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// If at least this many callers shared a request, the next request waits briefly so that more callers can
/// share it. That saves a quarter of the CPU time when 100 clients read.
const MANY: usize = 16;

/// How long a shared request is delayed under load, so that more callers can join it. tokio's timers may add
/// up to a millisecond to this.
const GATHER_DELAY: Duration = Duration::from_micros(500);

/// Maximum number of shared rounds in flight. They are spread evenly over a round trip.
const OVERLAP: u32 = 4;

/// With a shorter round trip, overlapping would cost more CPU time than it is worth.
const DISTANT: Duration = Duration::from_millis(8);

/// A round that takes this many round trips is waiting for a CPU or a quorum, so more rounds would not help.
const SLOW_ROUND_TRIPS: u32 = 3;

/// The network over which rounds travel.
pub(crate) trait Network: Send + Sync + 'static {
    /// Returns the shortest time in which a round can be answered, or zero if that is unknown.
    fn round_trip(&self) -> Duration;
}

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
        C: Network,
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
        C: Network,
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

/// Runs rounds until no caller is waiting.
async fn run<T, C, F, A>(schedule: &Mutex<Schedule<T>>, context: &Arc<C>, ask: F)
where
    T: Copy,
    C: Network,
    F: Fn(Arc<C>) -> A,
    A: Future<Output = T>,
{
    let mut in_flight = FuturesUnordered::new();
    let mut last_duration = Duration::ZERO;
    loop {
        let waiting = {
            let mut schedule = schedule.lock();
            debug_assert!(schedule.running, "a second task could start rounds");
            if schedule.waiting.is_empty() && in_flight.is_empty() {
                schedule.running = false;
                return;
            }
            std::mem::take(&mut schedule.waiting)
        };
        let round_trip = context.round_trip();
        let is_distant = round_trip >= DISTANT;
        if !is_distant && in_flight.is_empty() {
            serve(waiting, ask(context.clone())).await;
            continue;
        }
        if !waiting.is_empty() {
            in_flight.push(serve(waiting, ask(context.clone())));
        }
        let next_start = Instant::now() + round_trip / OVERLAP;
        while !in_flight.is_empty() {
            let may_overlap = is_distant
                && last_duration < round_trip * SLOW_ROUND_TRIPS
                && in_flight.len() < OVERLAP as usize;
            tokio::select! {
                biased;
                Some(duration) = in_flight.next() => last_duration = duration,
                () = sleep_until(next_start), if may_overlap => break,
            }
        }
    }
}

/// Runs one round, and sends its result to the `waiting` callers. Returns how long that took.
async fn serve<T: Copy>(
    waiting: Vec<oneshot::Sender<T>>,
    round: impl Future<Output = T>,
) -> Duration {
    let start = Instant::now();
    let result = round.await;
    let are_many = waiting.len() >= MANY;
    for sender in waiting {
        // The caller may have stopped waiting.
        let _ = sender.send(result);
    }
    if are_many {
        sleep(GATHER_DELAY).await;
    }
    start.elapsed()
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

    impl Network for Held {
        fn round_trip(&self) -> Duration {
            Duration::ZERO
        }
    }

    /// A network on which each round takes `duration`.
    struct Link {
        round_trip: Duration,
        duration: Duration,
        rounds: AtomicU32,
    }

    impl Network for Link {
        fn round_trip(&self) -> Duration {
            self.round_trip
        }
    }

    /// Reads once per millisecond for 8 s. Returns the mean wait in rounds, and the number of rounds.
    async fn read_steadily(round_trip_ms: u64, duration_ms: u64) -> (f64, u32) {
        let duration = Duration::from_millis(duration_ms);
        let round_trip = Duration::from_millis(round_trip_ms);
        let link = Arc::new(Link { round_trip, duration, rounds: AtomicU32::new(0) });
        let rounds = Rounds::default();
        let runtime = Handle::current();
        let mut reads = FuturesUnordered::from_iter((0..8_000).map(async |number| {
            sleep(Duration::from_millis(number)).await;
            let arrival = Instant::now();
            let start = rounds.join(&runtime, &link, |link| async move {
                let start = Instant::now();
                link.rounds.fetch_add(1, Ordering::SeqCst);
                sleep(link.duration).await;
                start
            });
            assert!(start.await >= Some(arrival), "the round began before its caller arrived");
            arrival.elapsed()
        }));
        let mut total = Duration::ZERO;
        while let Some(wait) = tokio::task::unconstrained(reads.next()).await {
            total += wait;
        }
        (total.div_duration_f64(duration * 8_000), link.rounds.load(Ordering::SeqCst))
    }

    #[tokio::test(start_paused = true)]
    async fn distant_readers_wait_for_little_more_than_one_round_trip() {
        let (wait, rounds) = read_steadily(80, 80).await;
        assert!(wait < 1.15 && rounds <= 402, "{wait} round trips, {rounds} rounds");
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_network_or_slow_rounds_do_not_multiply_the_rounds() {
        for (round_trip_ms, duration_ms) in [(4, 4), (1, 40), (80, 400)] {
            let (_, rounds) = read_steadily(round_trip_ms, duration_ms).await;
            assert!(u64::from(rounds) <= 8_000 / duration_ms + 5, "{rounds} of {duration_ms} ms");
        }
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
