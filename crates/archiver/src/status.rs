//! The facts about the backup that only this member knows: its last audit, and its last failure.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_api::pb::kvdpeerpb::BackupFailure;
use kvd_backup::{Audit, RestorableRange};
use kvd_base::clock::unix_seconds;
use kvd_state::error::Result;
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;

use crate::mismatch::Mismatch;

/// Time between two warnings about the same fault.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The time between two full backups. An audit holds for one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Epoch {
    history: String,
    full: (i64, i64, u64),
}

impl Epoch {
    pub(crate) fn of(state: &BackupState) -> Epoch {
        Epoch {
            history: state.history.clone(),
            full: (state.full_uploaded, state.full_revision, state.full_bytes),
        }
    }
}

/// The outcome of an audit.
pub(crate) struct Finding {
    pub(crate) epoch: Epoch,
    pub(crate) audit: kvd_backup::Result<Audit>,
    /// True if a new full backup is the remedy.
    pub(crate) needs_full: bool,
    /// True if that full backup must begin a history, because a clone's uploads have hidden the last one.
    pub(crate) needs_history: bool,
}

/// The verdict on whether the last upload can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Restorability {
    /// No audit has checked this history, or none since a command failed.
    Unknown,
    Restorable,
    /// It cannot be restored, or the destination cannot be read.
    Broken {
        cause: String,
        since: Instant,
    },
}

/// The end of a history in the destination.
pub(crate) struct End {
    pub(crate) history: String,
    /// The last revision, or 0 if it is not known.
    pub(crate) revision: i64,
    pub(crate) state: EndState,
}

/// The use of an [`End`] for a recovery.
#[derive(Clone, Copy)]
pub(crate) enum EndState {
    /// It restores this cluster's log up to `index`.
    Restorable {
        index: u64,
    },
    Unreadable,
    /// Another cluster has written it, so log indexes cannot be compared.
    Diverged,
}

impl End {
    pub(crate) fn new(history: &str, revision: i64, state: EndState) -> End {
        End { history: history.to_owned(), revision, state }
    }
}

/// A failed action.
#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) text: String,
    pub(crate) action: &'static str,
    pub(crate) seconds: i64,
    logged_at: Instant,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: {}", self.action, self.text)
    }
}

impl From<Failure> for BackupFailure {
    fn from(failure: Failure) -> BackupFailure {
        BackupFailure {
            action: failure.action.to_owned(),
            error: failure.text,
            seconds: failure.seconds,
        }
    }
}

/// The last events of the backup on this member.
pub(crate) struct Status {
    /// The start of the task.
    started: Mutex<Instant>,
    failure: Mutex<Option<Failure>>,
    /// The log index of the state that lacks changes, and when this member saw that.
    lacking: Mutex<Option<(u64, Instant)>>,
    /// The number of the state after which this member could upload nothing, or 0.
    stuck: AtomicU64,
    /// The histories of earlier clusters that this new one may have to restore, with their descriptions.
    pub(crate) predecessors: Mutex<Vec<(String, String)>>,
    /// The parent histories with writes that this forced cluster lacks, with their first and last revision.
    pub(crate) lost_writes: Mutex<Vec<(String, i64, i64)>>,
    /// The ends that may have the newest state. Empty while this member has a leader.
    pub(crate) ends: Mutex<Vec<End>>,
    /// The difference between the members that explains why objects seem to be missing.
    pub(crate) mismatch: Mutex<Option<Mismatch>>,
    /// The last audit, and the time since which audits have had this verdict.
    finding: Mutex<Option<(Finding, Instant)>>,
    /// True from the failure of an operator's command until the next audit.
    is_audit_due: AtomicBool,
}

impl Default for Status {
    fn default() -> Status {
        Status {
            started: Mutex::new(Instant::now()),
            failure: Mutex::default(),
            lacking: Mutex::default(),
            stuck: AtomicU64::new(0),
            lost_writes: Mutex::default(),
            predecessors: Mutex::default(),
            ends: Mutex::default(),
            mismatch: Mutex::default(),
            finding: Mutex::default(),
            is_audit_due: AtomicBool::new(false),
        }
    }
}

impl Finding {
    fn problem(&self) -> Option<String> {
        match &self.audit {
            Ok(audit) => audit.problem.clone(),
            Err(error) => Some(error.to_string()),
        }
    }
}

impl Status {
    /// Notes the start of the task.
    pub(crate) fn note_start(&self) {
        *self.started.lock() = Instant::now();
        *self.finding.lock() = None;
    }

    pub(crate) fn started(&self) -> Instant {
        *self.started.lock()
    }

    /// Notes if the state that ends at this log index lacks changes.
    pub(crate) fn note_changes(&self, has_changed: bool, index: u64) {
        let mut lacking = self.lacking.lock();
        let same = lacking.filter(|(noted, _)| *noted == index);
        *lacking = has_changed.then(|| same.unwrap_or((index, Instant::now())));
    }

    /// The time since which this member has seen changes that the backup lacks.
    pub(crate) fn lacking_since(&self) -> Option<Instant> {
        self.lacking.lock().map(|(_, since)| since)
    }

    /// Notes that this member cannot upload what follows `state`, so that another one does.
    pub(crate) fn note_stuck(&self, state: &BackupState) {
        self.stuck.store(state.number, Ordering::Relaxed);
    }

    /// Returns true if this member could upload nothing after `state`.
    pub(crate) fn is_stuck(&self, state: &BackupState) -> bool {
        state.number > 0 && self.stuck.load(Ordering::Relaxed) == state.number
    }

    /// Notes the outcome of an action.
    pub(crate) fn note(&self, metrics: &Metrics, action: &'static str, result: &Result<()>) {
        let mut failure = self.failure.lock();
        let same = failure.take_if(|failure| failure.action == action);
        let Err(error) = result else {
            if same.is_some() {
                tracing::info!(action, "the backup works again");
            }
            return;
        };
        metrics.backup_failures.inc();
        let text = error.to_string();
        let logged_at = same.map(|same| same.logged_at).filter(|at| at.elapsed() < LOG_INTERVAL);
        if logged_at.is_none() {
            tracing::warn!(action, error = text, "the backup failed; trying again");
        }
        *failure = Some(Failure {
            text,
            action,
            seconds: unix_seconds(),
            logged_at: logged_at.unwrap_or_else(Instant::now),
        });
    }

    /// Returns true if the destination restores `revision`, although no quorum can note that.
    pub(crate) fn has_unnoted(&self, revision: i64) -> bool {
        let ends = self.ends.lock();
        ends.iter()
            .any(|end| matches!(end.state, EndState::Restorable { .. }) && end.revision >= revision)
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.lock().clone()
    }

    /// Asks for an audit now, because the last one may no longer hold.
    pub(crate) fn request_audit(&self) {
        self.is_audit_due.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_audit_due(&self) -> bool {
        self.is_audit_due.load(Ordering::Relaxed)
    }

    /// Notes the outcome of an audit.
    pub(crate) fn note_audit(&self, finding: Finding) {
        let mut last = self.finding.lock();
        if finding.needs_full && !last.as_ref().is_some_and(|(last, _)| last.needs_full) {
            let cause = finding.problem().unwrap_or_else(|| "the key has changed".to_owned());
            tracing::warn!(cause, "a new full backup is needed");
        }
        let same =
            last.take().filter(|(last, _)| last.problem().is_some() == finding.problem().is_some());
        *last = Some((finding, same.map_or_else(Instant::now, |(_, since)| since)));
        self.is_audit_due.store(false, Ordering::Relaxed);
    }

    /// Tells if the backup that `state` describes can be restored.
    pub(crate) fn verdict(&self, state: &BackupState) -> Restorability {
        let finding = self.finding.lock();
        match finding.as_ref().filter(|(finding, _)| finding.epoch.history == state.history) {
            Some((finding, since)) => match finding.problem() {
                Some(cause) => Restorability::Broken { cause, since: *since },
                None if self.is_audit_due() => Restorability::Unknown,
                None => Restorability::Restorable,
            },
            None if state.number > 0 => Restorability::Unknown,
            None => Restorability::Broken {
                cause: "the first full backup has not started".to_owned(),
                since: self.started(),
            },
        }
    }

    /// Returns true if the last audit could list the destination, but found objects missing or unusable.
    pub(crate) fn lacks_objects(&self) -> bool {
        let finding = self.finding.lock();
        finding.as_ref().is_some_and(|(it, _)| it.audit.is_ok() && it.problem().is_some())
    }

    /// Returns the last audit if it is of the epoch of `state`.
    pub(crate) fn current_audit(&self, state: &BackupState) -> Option<Audit> {
        let finding = self.finding.lock();
        let (finding, _) =
            finding.as_ref().filter(|(finding, _)| finding.epoch == Epoch::of(state))?;
        finding.audit.clone().ok()
    }

    /// Returns true if the last audit asks for a full backup, and none has come since.
    pub(crate) fn needs_full(&self, state: &BackupState) -> bool {
        let finding = self.finding.lock();
        finding
            .as_ref()
            .is_some_and(|(finding, _)| finding.needs_full && finding.epoch == Epoch::of(state))
    }

    /// Returns true if the last audit asks for another history, and no full backup has come since.
    pub(crate) fn needs_history(&self, state: &BackupState) -> bool {
        let finding = self.finding.lock();
        finding
            .as_ref()
            .is_some_and(|(finding, _)| finding.needs_history && finding.epoch == Epoch::of(state))
    }

    /// Returns the restorable ranges: those of the last audit, with the deltas that have continued them
    /// since.
    pub(crate) fn ranges(&self, state: &BackupState) -> Vec<RestorableRange> {
        let finding = self.finding.lock();
        let Some((Finding { epoch, audit: Ok(audit), .. }, _)) =
            finding.as_ref().filter(|(finding, _)| finding.epoch.history == state.history)
        else {
            return Vec::new();
        };
        let mut ranges = audit.ranges.clone();
        let is_continued = audit.problem.is_none() && *epoch == Epoch::of(state);
        if let Some(last) =
            ranges.last_mut().filter(|last| is_continued && last.last < state.revision)
        {
            (last.last, last.until) = (state.revision, state.seconds);
        }
        ranges
    }
}
