//! Runs a member's background tasks, and decides what happens when one of them exits.
//!
//! | Task | If it panics or returns |
//! |---|---|
//! | a core task | the member stops, because it would otherwise look healthy but not work |
//! | a feature's task | it restarts with backoff, and its health condition is bad |
//!
//! A feature never stops the member, because the same bug would then stop every member in turn. Its condition
//! stays bad until the restarted task has run for ten minutes.
//!
//! A panic in a consensus or storage task stops the member too. Before it stops, the member transfers
//! leadership if consensus is still running. Any other panic fails only its own request or thread, and marks
//! the `panics` condition as bad.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_api::health::{Condition, ConditionName};
use kvd_member::replica::health::Reporter;
use kvd_state::datadir::damage::Damage;
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Pause before a failed feature task is first restarted. It doubles with each failure, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a restarted task must run before its health condition is good again.
const RECOVERY: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// An unrecoverable error, with a message for the operator.
    Failed(String),
    /// The member has found damage. Its next start repairs it.
    Damaged(Damage),
    Removed,
}

/// Owns the background tasks of a member.
pub(crate) struct Supervisor {
    /// The member's name, for the text of health conditions.
    name: String,
    metrics: Arc<Metrics>,
    ending: SetOnce<Ending>,
    tasks: Mutex<JoinSet<()>>,
    /// Each feature task's condition, and whether it has failed and not yet run for [`RECOVERY`] since.
    failures: Mutex<BTreeMap<&'static str, (ConditionName, bool)>>,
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

    /// Tells the member to stop. Only the first reason is kept.
    pub(crate) fn end(&self, ending: Ending) {
        let _later_reason = self.ending.set(ending);
    }

    /// Waits until a task or the store reports that the member must stop.
    pub(crate) async fn ended(&self) -> Ending {
        self.ending.wait().await.clone()
    }

    pub(crate) fn ending(&self) -> Option<Ending> {
        self.ending.get().cloned()
    }

    /// Starts a task that the member cannot work without. If it panics or returns, the member stops.
    pub(crate) fn start_core(self: &Arc<Self>, name: &'static str, task: BoxFuture<'static, ()>) {
        let supervisor = Arc::clone(self);
        self.tasks.lock().spawn(FutureExt::boxed(async move {
            let failure = run_to_failure(task).await;
            supervisor.end(Ending::Failed(format!("the task {name} {failure}")));
        }));
    }

    /// Starts a task that is restarted with backoff if it panics or returns. `make` creates it for each
    /// start.
    pub(crate) fn start_feature(
        self: &Arc<Self>,
        name: &'static str,
        condition: ConditionName,
        make: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        self.failures.lock().insert(name, (condition, false));
        let restarts = self.metrics.task_restarts.with_label_values(&[name]);
        let supervisor = Arc::clone(self);
        self.tasks.lock().spawn(FutureExt::boxed(async move {
            let mut pause = PAUSE_MIN;
            loop {
                let mut running = run_to_failure(make()).boxed();
                let failure = match timeout(RECOVERY, &mut running).await {
                    Ok(failure) => failure,
                    Err(_) => {
                        supervisor.failures.lock().insert(name, (condition, false));
                        pause = PAUSE_MIN;
                        running.await
                    }
                };
                tracing::error!(task = name, failure, ?pause, "a task failed; restarting it");
                supervisor.failures.lock().insert(name, (condition, true));
                sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
                restarts.inc();
            }
        }));
    }

    pub(crate) fn stop(&self) {
        self.tasks.lock().abort_all();
    }
}

impl Reporter for Supervisor {
    /// Omits the panic's message, which may contain data that the reader is not allowed to see.
    fn conditions(&self) -> Vec<Condition> {
        self.failures.lock().iter().map(|(task, (condition, has_failed))| {
            Condition::from_problem(
                *condition,
                has_failed.then(|| {
                    format!(
                        "the task {task} of {} has failed and is being restarted",
                        self.name
                    )
                }),
                "This is a bug in kvd. Report it with the \"a task failed\" lines from the member's log.",
            )
        }).collect()
    }
}

/// Runs a task that should never finish. If it does, returns whether it ended or panicked, as text.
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
    use kvd_telemetry::metrics::DetailLevel;

    use super::*;

    fn supervisor() -> Arc<Supervisor> {
        Supervisor::new("m0".to_owned(), Arc::new(Metrics::new(DetailLevel::Basic, "0")))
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
        supervisor.start_feature("backup", ConditionName::BackupTask, move || {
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
