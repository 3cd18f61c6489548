//! Seeded loads from several connections on a simulated log with jitter and stalls.
//!
//! Every write also checks that it leaves the queue after the earlier writes of its connection. With
//! [`WhenLate::Proceed`], the window is plainly first come, first served, which is the baseline.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::*;

const CONNECTIONS: usize = 4;
/// The log applies 200 writes per second.
const TIME_PER_WRITE: Duration = Duration::from_millis(5);

fn seeds() -> impl Iterator<Item = u64> {
    let first = kvd_base::seed::seed();
    (0..2).map(move |offset| first.wrapping_add(offset))
}

/// A member that is short of CPU.
#[derive(Clone)]
struct Model {
    window: Arc<WriteWindow>,
    when_late: WhenLate,
    /// The time for the disk and the network, before jitter.
    latency: Duration,
    log: Arc<Mutex<Log>>,
}

struct Log {
    random: StdRng,
    idle_at: Instant,
    arrivals: usize,
    last_admitted: [usize; CONNECTIONS],
}

impl Model {
    fn new(seed: u64, when_late: WhenLate) -> Model {
        let mut random = StdRng::seed_from_u64(seed);
        let latency = Duration::from_millis(random.random_range(1..100));
        let window = WriteWindow::new();
        window.is_cpu_busy.set(Arc::new(true.into())).unwrap();
        let log =
            Log { random, idle_at: Instant::now(), arrivals: 0, last_admitted: [0; CONNECTIONS] };
        Model { window, when_late, latency, log: Arc::new(Mutex::new(log)) }
    }

    fn jitter(&self, time: Duration) -> Duration {
        time.mul_f64(self.log.lock().random.random_range(0.5..1.5))
    }

    /// Keeps the log busy for `time` after its earlier work, and returns when that ends.
    fn occupy(&self, time: Duration) -> Instant {
        let mut log = self.log.lock();
        log.idle_at = log.idle_at.max(Instant::now()) + time;
        log.idle_at
    }

    /// Returns true if a put is applied within `limit`.
    async fn put(self, limit: Duration) -> bool {
        let start = Instant::now();
        self.log.lock().arrivals += 1;
        let number = self.log.lock().arrivals;
        let connection = number % CONNECTIONS;
        let client = ClientId::of(connection as u64 % 2, connection as u64);
        let request = put();
        let write =
            Write { client, when_late: self.when_late, ..write(&request, 10_000, Some(limit)) };
        let entry = self.window.enter(write, 7 * SECOND, SECOND / 2);
        let Ok(Ok(permit)) = timeout(limit, entry).await else { return false };
        let previous = std::mem::replace(&mut self.log.lock().last_admitted[connection], number);
        assert!(previous < number, "write {previous} passed write {number}");
        sleep_until(self.occupy(self.jitter(TIME_PER_WRITE)) + self.jitter(self.latency)).await;
        permit.finish();
        start.elapsed() <= limit
    }

    /// Starts `rate` puts per second, with timeouts between 3 and 9 s.
    async fn offer(&self, rate: u32, seconds: u32) -> JoinSet<bool> {
        let mut puts = JoinSet::new();
        let mut due = Instant::now();
        for _ in 0..rate * seconds {
            due += self.jitter(SECOND / rate);
            sleep_until(due).await;
            puts.spawn(self.clone().put(self.jitter(6 * SECOND)));
        }
        puts
    }
}

async fn count_failures(puts: JoinSet<bool>) -> usize {
    puts.join_all().await.into_iter().filter(|is_timely| !is_timely).count()
}

#[tokio::test(start_paused = true)]
async fn a_comfortable_load_with_stalls_loses_nothing() {
    for seed in seeds() {
        for when_late in [WhenLate::Proceed, WhenLate::Refuse] {
            let model = Model::new(seed, when_late);
            for _ in 0..3 {
                model.occupy(model.jitter(SECOND));
                assert_eq!(count_failures(model.offer(140, 6).await).await, 0, "seed {seed}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_needs_most_of_its_deadline_loses_nothing() {
    for seed in seeds() {
        // The baseline measures how long the burst takes, which becomes 90% of the shorter timeout.
        let mut limit = 7 * SECOND;
        for when_late in [WhenLate::Proceed, WhenLate::Refuse] {
            let model = Model { latency: Duration::ZERO, ..Model::new(seed, when_late) };
            let start = Instant::now();
            let count = model.log.lock().random.random_range(400..1200_u32);
            let puts = (0..count).map(|number| model.clone().put(limit * (1 + number % 3)));
            assert_eq!(count_failures(puts.collect()).await, 0, "seed {seed}");
            limit = start.elapsed().div_f64(0.9);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failures_end_after_a_stall_although_the_queue_stays_long() {
    for seed in seeds() {
        let model = Model::new(seed, WhenLate::Refuse);
        let start = Instant::now();
        // Each put takes 3.3 s of its 5 s.
        let workers =
            JoinSet::from_iter(vec![model.clone(); 660].into_iter().map(|model| async move {
                let mut last_failure = None;
                while start.elapsed() < 50 * SECOND {
                    if !model.clone().put(5 * SECOND).await {
                        last_failure = Some(start.elapsed().as_secs());
                    }
                }
                last_failure
            }));
        sleep(15 * SECOND).await;
        model.occupy(2 * SECOND);
        let last_failure = workers.join_all().await.into_iter().flatten().max();
        assert!(matches!(last_failure, Some(15..27)), "seed {seed}: {last_failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_surge_uses_most_of_the_capacity_and_its_failures_end_with_it() {
    for (seed, rate) in seeds().zip([300, 600].into_iter().cycle()) {
        let model = Model::new(seed, WhenLate::Refuse);
        let onset = model.offer(rate, 18).await;
        let surge = model.offer(rate, 10).await;
        let rest = model.offer(rate, 7).await;
        let recovery = model.offer(100, 12).await;
        assert_eq!(count_failures(model.offer(100, 5).await).await, 0, "seed {seed}");
        let timely = surge.len() - count_failures(surge).await;
        assert!(timely > 1700, "seed {seed}: {timely} writes were in time, of a capacity of 2,000");
        join_all([onset, rest, recovery].map(JoinSet::join_all)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_is_only_slow_answers_every_write() {
    for seed in seeds() {
        let model = Model { latency: SECOND, ..Model::new(seed, WhenLate::Refuse) };
        assert_eq!(count_failures(model.offer(150, 20).await).await, 0, "seed {seed}");
    }
}
