//! The threads that serve connections: one for each core of the machine, each with a runtime, and that of
//! consensus while it has time for them.
//!
//! A put that arrives on another thread than that of consensus wakes several threads in turn before it is
//! answered, which costs more than the put itself. So connections share the thread of consensus while the
//! [`Load`] is low, and move away when it grows.
//!
//! The thread of consensus may hang in a sync. So another thread accepts connections, and they go to that of
//! consensus only at a moment when it waits for work. Probes then get their responses while a disk stalls.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kvd_raft::longest_poll;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;

use super::load::Load;

/// Time limit for blocking work after the stop.
const SHUTDOWN: Duration = Duration::from_millis(500);

/// The threads that serve connections. Dropping it stops them.
pub struct Workers {
    runtimes: Arc<Runtimes>,
    threads: Vec<JoinHandle<()>>,
    stop: CancellationToken,
}

impl Workers {
    /// Starts `count` threads, or one for each core that the process may use. `consensus_runtime` serves the
    /// connections while it has time for them.
    ///
    /// Fails if a thread or a runtime cannot be created.
    pub fn start(count: Option<usize>, consensus_runtime: Option<Handle>) -> io::Result<Workers> {
        let count = match count {
            Some(count) => count.clamp(1, 1024),
            None => std::thread::available_parallelism().map_or(1, usize::from),
        };
        let stop = CancellationToken::new();
        let mut threads = Vec::new();
        let mut handles = Vec::new();
        for index in 0..count {
            let stop = stop.clone();
            let (sender, receiver) = sync_channel(1);
            let thread =
                std::thread::Builder::new().name(format!("clients-{index}")).spawn(move || {
                    let runtime = Builder::new_current_thread().enable_all().build();
                    let handle = runtime.as_ref().map(|runtime| runtime.handle().clone());
                    let sent = sender.send(
                        handle.map_err(|error| io::Error::new(error.kind(), error.to_string())),
                    );
                    if let (Ok(runtime), Ok(())) = (runtime, sent) {
                        drive(runtime, &stop);
                    }
                })?;
            threads.push(thread);
            handles.push(receiver.recv().map_err(io::Error::other)??);
        }
        Ok(Workers { runtimes: Arc::new(Runtimes::new(handles, consensus_runtime)), threads, stop })
    }

    /// Serves connections on a runtime that runs and outlives this.
    pub fn of(runtime: Handle) -> Workers {
        Workers {
            runtimes: Arc::new(Runtimes::new(vec![runtime], None)),
            threads: Vec::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Returns the number of threads that this has started, or 1 for a runtime that ran before.
    pub fn count(&self) -> usize {
        self.runtimes.handles.len()
    }

    pub(super) fn runtimes(&self) -> Arc<Runtimes> {
        Arc::clone(&self.runtimes)
    }
}

fn drive(runtime: Runtime, stop: &CancellationToken) {
    runtime.block_on(stop.cancelled());
    runtime.shutdown_timeout(SHUTDOWN);
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.stop.cancel();
        for thread in self.threads.drain(..) {
            // The panic hook has logged a panic.
            let _panicked = thread.join();
        }
    }
}

/// The kind of thread that serves a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ThreadKind {
    /// Beside consensus.
    Consensus,
    /// On a thread for connections.
    Own,
}

/// The runtimes of the threads, as connections see them.
pub(super) struct Runtimes {
    handles: Vec<Handle>,
    next: AtomicUsize,
    /// The thread of consensus.
    consensus_runtime: Option<Handle>,
    load: Load,
}

impl Runtimes {
    fn new(handles: Vec<Handle>, consensus_runtime: Option<Handle>) -> Runtimes {
        Runtimes { handles, next: AtomicUsize::new(0), consensus_runtime, load: Load::new() }
    }

    /// Returns the runtime that accepts connections.
    pub(super) fn acceptor(&self) -> &Handle {
        &self.handles[0]
    }

    /// Serves a connection until it ends.
    pub(super) fn serve(
        self: &Arc<Runtimes>,
        connection: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(Box::pin(connection), self.place(ThreadKind::Own));
    }

    /// Returns the place for a connection that is at `current`.
    fn place(&self, current: ThreadKind) -> ThreadKind {
        match &self.consensus_runtime {
            Some(consensus_runtime)
                if self.load.is_low()
                    && (current == ThreadKind::Consensus || waits_for_work(consensus_runtime)) =>
            {
                ThreadKind::Consensus
            }
            _ => ThreadKind::Own,
        }
    }

    fn spawn(self: &Arc<Runtimes>, connection: Served, place: ThreadKind) {
        let runtime = match (&self.consensus_runtime, place) {
            (Some(runtime), ThreadKind::Consensus) => runtime,
            _ => {
                let index = self.next.fetch_add(1, Ordering::Relaxed);
                &self.handles[index % self.handles.len()]
            }
        };
        runtime.spawn(MigratingConnection {
            connection: Some(connection),
            place,
            runtimes: Arc::clone(self),
        });
    }
}

fn waits_for_work(runtime: &Handle) -> bool {
    let metrics = runtime.metrics();
    (0..metrics.num_workers()).any(|thread| metrics.worker_park_unpark_count(thread) % 2 == 1)
}

/// A connection that is being served.
type Served = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Serves a connection, and passes it on when its place is elsewhere.
struct MigratingConnection {
    /// `None` after it has moved.
    connection: Option<Served>,
    place: ThreadKind,
    runtimes: Arc<Runtimes>,
}

impl Future for MigratingConnection {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut poll_began = None;
        if let (Some(consensus_runtime), ThreadKind::Consensus) =
            (&self.runtimes.consensus_runtime, self.place)
        {
            self.runtimes.load.observe(consensus_runtime, *poll_began.insert(Instant::now()));
        }
        let place = self.runtimes.place(self.place);
        if place != self.place
            && let Some(connection) = self.connection.take()
        {
            self.runtimes.spawn(connection, place);
        }
        match (&mut self.connection, poll_began) {
            (Some(connection), Some(now)) => {
                longest_poll::measure(now, || connection.as_mut().poll(context))
            }
            (Some(connection), None) => connection.as_mut().poll(context),
            (None, _) => Poll::Ready(()),
        }
    }
}
