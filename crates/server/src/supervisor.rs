//! Runs the background tasks of a member, and decides what the end of one means.
//!
//! | Task of | Runs | If it panics or returns |
//! |---|---|---|
//! | the core | from the start to the stop | the member stops, or it would look healthy and not work |
//! | a feature | in its phase | it restarts with back-off, and its health condition is bad |
//!
//! A feature never stops the member, because its bug would stop one member after the other.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_api::health::Condition;
use kvd_member::replica::health::Reporter;
use kvd_state::datadir::damage::Damage;
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// First pause before a restart. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Longest pause before a restart.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time for which a restarted task must run until its condition is good again.
const RECOVERY: Duration = Duration::from_secs(600);

/// The reason why a member must stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A fault, with its description.
    Failed(String),
    /// The member has found damage. Its next start repairs it.
    Damaged(Damage),
    /// The member was removed from the cluster.
    Removed,
}

/// Owns the background tasks of a member.
pub(crate) struct Supervisor {
    /// The member's name, for conditions.
    name: String,
    metrics: Arc<Metrics>,
    ending: SetOnce<Ending>,
    tasks: Mutex<JoinSet<()>>,
    /// The tasks of features, each with true from a failure until it has recovered.
    failures: Mutex<BTreeMap<&'static str, bool>>,
}

impl Supervisor {
    pub(crate) fn new(name: String, metrics: Arc<Metrics>) -> Arc<Supervisor> {
        Arc::new(Supervisor {
            name,
            metrics,
            ending: SetOnce::new(),
            tasks: Mutex::default(),
            failures: Mutex::default(),
        })
    }

    /// Tells the member to stop. The first reason counts.
    pub(crate) fn end(&self, ending: Ending) {
        let _later_reason = self.ending.set(ending);
    }

    /// Waits until the member must stop. Returns the reason.
    pub(crate) async fn ended(&self) -> Ending {
        self.ending.wait().await.clone()
    }

    /// Returns the reason why the member must stop, if there is one.
    pub(crate) fn ending(&self) -> Option<Ending> {
        self.ending.get().cloned()
    }

    /// Starts a task of the core.
    pub(crate) fn start_core(self: &Arc<Self>, name: &'static str, task: BoxFuture<'static, ()>) {
        let supervisor = Arc::clone(self);
        self.tasks.lock().spawn(FutureExt::boxed(async move {
            let failure = run_to_failure(task).await;
            supervisor.end(Ending::Failed(format!("the task {name} {failure}")));
        }));
    }

    /// Starts a task of a feature. `make` returns the task for each start.
    pub(crate) fn start_feature(
        self: &Arc<Self>,
        name: &'static str,
        make: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        self.failures.lock().insert(name, false);
        let restarts = self.metrics.task_restarts.with_label_values(&[name]);
        let supervisor = Arc::clone(self);
        self.tasks.lock().spawn(FutureExt::boxed(async move {
            let mut pause = PAUSE_MIN;
            loop {
                let mut running = run_to_failure(make()).boxed();
                let failure = match timeout(RECOVERY, &mut running).await {
                    Ok(failure) => failure,
                    Err(_) => {
                        supervisor.failures.lock().insert(name, false);
                        pause = PAUSE_MIN;
                        running.await
                    }
                };
                tracing::error!(task = name, failure, ?pause, "a task failed; restarting it");
                supervisor.failures.lock().insert(name, true);
                sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
                restarts.inc();
            }
        }));
    }

    /// Aborts all tasks.
    pub(crate) fn stop(&self) {
        self.tasks.lock().abort_all();
    }
}

impl Reporter for Supervisor {
    /// The cause leaves out the message of a panic, which may hold data that the reader must not see.
    fn conditions(&self) -> Vec<Condition> {
        self.failures.lock().iter().map(|(task, has_failed)| {
            Condition::checked(
                &format!("{task}_task"),
                has_failed.then(|| {
                    format!(
                        "the task {task} of {} has failed, and is restarted",
                        self.name
                    )
                }),
                "This is a bug in kvd. Report it with the lines \"a task failed\" of the member's log.",
            )
        }).collect()
    }
}

/// Runs a task that should never end. Returns a description of its end.
async fn run_to_failure(task: BoxFuture<'static, ()>) -> String {
    match AssertUnwindSafe(task).catch_unwind().await {
        Ok(()) => "ended".to_owned(),
        Err(panic) => format!("panicked: {}", message(&*panic)),
    }
}

fn message(panic: &dyn Any) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or(panic.downcast_ref::<&str>().copied()).unwrap_or("without a message")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use kvd_api::health::State;
    use kvd_telemetry::metrics::Level;

    use super::*;

    fn supervisor() -> Arc<Supervisor> {
        Supervisor::new("m0".to_owned(), Arc::new(Metrics::new(Level::Basic, "0")))
    }

    #[tokio::test]
    async fn a_task_of_the_core_that_panics_or_returns_stops_the_member() {
        let panics = async { panic!("no lease {}", 7) }.boxed();
        for (task, failure) in [(panics, "panicked: no lease 7"), (async {}.boxed(), "ended")] {
            let supervisor = supervisor();
            supervisor.start_core("expiry", task);
            let expected = Ending::Failed(format!("the task expiry {failure}"));
            assert_eq!(supervisor.ended().await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_of_a_feature_restarts_with_back_off_and_is_bad_until_it_has_recovered() {
        let supervisor = supervisor();
        let starts = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&starts);
        supervisor.start_feature("backup", move || {
            let before = counted.fetch_add(1, Ordering::Relaxed);
            Box::pin(async move {
                assert!(before >= 3, "a planted bug");
                std::future::pending().await
            })
        });
        let observe = || (starts.load(Ordering::Relaxed), supervisor.conditions()[0].state());
        // The starts are after 0, 1, 3 and 7 seconds.
        sleep(Duration::from_secs(6)).await;
        assert_eq!(observe(), (3, State::Bad));
        sleep(RECOVERY).await;
        assert_eq!(observe(), (4, State::Bad));
        sleep(Duration::from_secs(2)).await;
        assert_eq!(observe(), (4, State::Good));
        assert!(!supervisor.ending.initialized());
    }
}
