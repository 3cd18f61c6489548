//! Bounded pools of threads for the blocking work that clients cause.
//!
//! A pool grows on demand, and shrinks to one thread when it is idle. If the system refuses another thread,
//! the job waits for an existing one. A job goes to the thread that worked last, so that few threads hold
//! memory. tokio's pools instead use their threads in turn, and panic if they cannot start the first.
//!
//! Until a pool is [started](Pool::start), its jobs run on the blocking threads of the caller's runtime. The
//! simulation relies on that: there, work on a member's files must end when the member is killed.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::Duration;

use kvd_base::tasks;
use kvd_state::error::{Error, Result};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::Plan;
use crate::limits;

/// The time that a thread waits for a job before it exits.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// Unix nice value of low-priority threads. It gives them a third of the CPU time of a normal thread.
const NICENESS: i32 = 5;

pub(crate) static LONG_READS: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::start_with_low_priority(Plan::current().long_reads));
pub(crate) static CODEC_JOBS: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::start_with_low_priority(Plan::current().codec_jobs));
/// Has normal priority, because a lower one would also yield to other processes and delay new clients.
pub(crate) static HANDSHAKES: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::new("handshakes", Plan::current().codec_jobs, None));
pub(crate) static DISK_READS: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::new("disk-reads", Plan::current().disk_reads, None));
pub(crate) static PASSWORDS: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::new("passwords", Plan::current().password_hashes, None));
/// Runs the scans of the whole store, and one defragmentation.
pub(crate) static MAINTENANCE: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::new("maintenance", limits::HASHES_AT_ONCE as usize + 1, None));
pub(crate) static STORE_WAITS: LazyLock<Arc<Pool>> =
    LazyLock::new(|| Pool::new("store-waits", limits::STORE_WAITS_AT_ONCE, None));

/// Gives each pool its first thread.
pub(super) fn start_all() {
    for pool in
        [&LONG_READS, &CODEC_JOBS, &HANDSHAKES, &DISK_READS, &PASSWORDS, &MAINTENANCE, &STORE_WAITS]
    {
        pool.start();
    }
}

pub(crate) type Job = Box<dyn FnOnce() + Send>;

pub(crate) struct Pool {
    name: &'static str,
    threads_max: usize,
    niceness: Option<i32>,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    /// Callers limit its length, for example with a semaphore.
    jobs: VecDeque<Job>,
    threads: usize,
    /// The condition variable of each idle thread. The thread that worked last is at the end.
    idle: Vec<Arc<Condvar>>,
    has_warned: bool,
}

impl Pool {
    fn new(name: &'static str, threads_max: usize, niceness: Option<i32>) -> Arc<Pool> {
        Arc::new(Pool { name, threads_max, niceness, state: Mutex::default() })
    }

    /// The simulation shares these threads between its members, and recognises them by their name.
    fn start_with_low_priority(threads_max: usize) -> Arc<Pool> {
        let pool = Pool::new("long-reads", threads_max, Some(NICENESS));
        pool.start();
        pool
    }

    pub(crate) fn threads_max(&self) -> usize {
        self.threads_max
    }

    /// Starts the first thread, if there is none and the system allows it.
    fn start(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.threads == 0 {
            self.add_thread(&mut state);
        }
    }

    /// Runs `work` and returns its result. Work that has not started is skipped if the caller gives up.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        let runtime = Handle::current();
        self.spawn(Box::new(move || {
            // The work, or a value that it drops, may spawn a task.
            let _context = runtime.enter();
            if !sender.is_closed() {
                let _gone = sender.send(work());
            }
        }));
        receiver
            .await
            .map_err(|_| Error::Internal("work on another thread did not finish".into()))?
    }

    /// Runs `job` as soon as a thread is free.
    pub(crate) fn spawn(self: &Arc<Self>, job: Job) {
        let mut state = self.state.lock();
        if state.threads == 0 {
            drop(state);
            tasks::spawn_blocking(job);
            return;
        }
        state.jobs.push_back(job);
        if let Some(wake) = state.idle.pop() {
            drop(state);
            wake.notify_one();
        } else if state.threads < self.threads_max {
            self.add_thread(&mut state);
        }
    }

    fn add_thread(self: &Arc<Self>, state: &mut PoolState) {
        let pool = Arc::clone(self);
        match thread::Builder::new().name(self.name.into()).spawn(move || pool.serve()) {
            Ok(_) => state.threads += 1,
            Err(error) => self.warn_once(state, &error),
        }
    }

    fn warn_once(&self, state: &mut PoolState, error: &io::Error) {
        if !std::mem::replace(&mut state.has_warned, true) {
            tracing::warn!(
                %error,
                pool = self.name,
                "cannot start another thread, so requests may be slower: raise the thread limit \
                 (pids.max, TasksMax, ulimit -u)"
            );
        }
    }

    fn serve(self: &Arc<Self>) {
        if let Some(Err(error)) = self.niceness.map(kvd_os::set_thread_niceness) {
            tracing::debug!(%error, pool = self.name, "cannot lower the CPU priority of a thread");
        }
        let wake = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        let mut has_worked = false;
        loop {
            while let Some(job) = state.jobs.pop_front() {
                has_worked = true;
                // The panic hook logs a panic, and the caller sees its channel close.
                let _panicked =
                    MutexGuard::unlocked(&mut state, || catch_unwind(AssertUnwindSafe(job)));
            }
            state.idle.push(Arc::clone(&wake));
            if state.threads == 1 && !has_worked {
                wake.wait(&mut state);
            } else {
                wake.wait_for(&mut state, IDLE_TIME);
            }
            // A thread that is still listed was not woken for a job.
            if let Some(position) = state.idle.iter().position(|it| Arc::ptr_eq(it, &wake)) {
                state.idle.remove(position);
                // The allocator frees a thread's pages when it exits, so the last thread seeks a successor.
                if state.threads == 1 && has_worked {
                    self.add_thread(&mut state);
                }
                if state.threads > 1 {
                    state.threads -= 1;
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn a_pool_grows_to_its_limit_and_no_further() {
        let pool = Pool::new("test", 3, None);
        pool.start();
        let barrier = Arc::new(Barrier::new(3));
        let jobs = (0..30).map(|_| {
            let barrier = Arc::clone(&barrier);
            pool.run(move || {
                barrier.wait();
                Ok(thread::current().id())
            })
        });
        let threads: Result<HashSet<_>> = tasks::join_all(jobs).await.into_iter().collect();
        assert_eq!(threads.expect("all jobs succeed").len(), 3);
    }

    #[tokio::test]
    async fn a_panic_fails_only_its_own_job() {
        let pool = Pool::new("test", 1, None);
        pool.start();
        assert!(pool.run::<()>(|| panic!("on purpose")).await.is_err());
        assert_eq!(pool.run(|| Ok(7)).await.expect("the thread has survived"), 7);
    }
}
