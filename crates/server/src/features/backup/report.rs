//! The state of the continuous backup, for `/v1/backup` and the metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::feature::Backup;
use crate::error::Result;
use crate::replica::clock::unix_seconds;
use crate::replica::context::MemberContext;
use crate::state::apply;

/// Time between two warnings about the same fault.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The last events of the backup on this member.
pub(super) struct Status {
    started: Instant,
    failure: Mutex<Option<Failure>>,
    /// The number of the state that lacks changes, and when this member saw that.
    lacking: Mutex<Option<(u64, Instant)>>,
    /// The number of the state after which this member could upload nothing, or 0.
    stuck: AtomicU64,
}

struct Failure {
    text: String,
    action: &'static str,
    seconds: i64,
    logged_at: Instant,
}

impl Default for Status {
    fn default() -> Status {
        Status {
            started: Instant::now(),
            failure: Mutex::default(),
            lacking: Mutex::default(),
            stuck: AtomicU64::new(0),
        }
    }
}

impl Status {
    /// Notes if the state with this number lacks changes.
    pub(super) fn note_changes(&self, has_changed: bool, number: u64) {
        let mut lacking = self.lacking.lock();
        let same = lacking.filter(|(noted, _)| *noted == number);
        *lacking = has_changed.then(|| same.unwrap_or((number, Instant::now())));
    }

    /// Notes that this member cannot upload what follows `state`, so that another one does.
    pub(super) fn note_stuck(&self, state: &BackupState) {
        self.stuck.store(state.number, Ordering::Relaxed);
    }

    /// Returns true if this member could upload nothing after `state`.
    pub(crate) fn is_stuck(&self, state: &BackupState) -> bool {
        state.number > 0 && self.stuck.load(Ordering::Relaxed) == state.number
    }

    /// Notes the outcome of an action.
    pub(super) fn note(&self, member: &MemberContext, action: &'static str, done: Result<()>) {
        let mut failure = self.failure.lock();
        let same = failure.take_if(|failure| failure.action == action);
        let Err(error) = done else {
            if same.is_some() {
                tracing::info!(action, "the backup works again");
            }
            return;
        };
        member.metrics.backup_failures.inc();
        let text = error.to_string();
        let logged_at = same
            .map(|same| same.logged_at)
            .filter(|at| at.elapsed() < LOG_INTERVAL);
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
}

impl Backup {
    /// Returns the age in seconds of the oldest change that may be missing in the backup.
    pub(super) fn age(&self, state: &BackupState) -> i64 {
        let member = &self.member;
        let elapsed = |since: Instant| i64::try_from(since.elapsed().as_secs()).unwrap_or(i64::MAX);
        if state.number == 0 {
            return elapsed(self.status.started);
        }
        if !member.store.has_changed(state.revision, state.index) {
            return 0;
        }
        // A change of leases or users has no revision, and so no time. Other times are wrong if a clock was.
        let lacking = self.status.lacking.lock();
        let lacking = lacking.map_or(0, |(_, since)| elapsed(since));
        let written = member.store.time_after(state.revision);
        let written = written.map_or(0, |written| unix_seconds().saturating_sub(written));
        lacking.max(written)
    }

    /// Sets the metrics of the backup.
    pub(super) fn set_gauges(&self) {
        let member = &self.member;
        let metrics = &member.metrics;
        if self.settings.is_none() {
            return;
        }
        metrics.backup_enabled.set(1);
        let Ok(state) = apply::backup(&member.store) else {
            return; // uploads fail for the same reason, and are counted
        };
        metrics.backup_age.set(self.age(&state));
        metrics.backup_proved.set(state.proved);
        let is_verified = state.proved > 0 && state.proof_failure.is_empty();
        metrics.backup_proof_ok.set(i64::from(is_verified));
    }

    /// Returns the JSON of `/v1/backup`. Times are seconds since 1970.
    pub fn report(&self) -> Value {
        let member = &self.member;
        let Some(settings) = &self.settings else {
            return json!({ "enabled": false });
        };
        let state = apply::backup(&member.store).unwrap_or_default();
        let unless_zero = |seconds: i64| Some(seconds).filter(|seconds| *seconds > 0);
        let failure = self.status.failure.lock();
        let failure = failure.as_ref().map(|failure| {
        json!({ "action": failure.action, "error": failure.text, "time": failure.seconds })
    });
        json!({
            "enabled": true,
            "to": settings.to.to_string(),
            "history": Some(&state.history).filter(|name| !name.is_empty()),
            "waits_for_take_over": !member.owns_data(),
            "age_seconds": self.age(&state),
            "is_complete": state.number > 0 && !member.store.has_changed(state.revision, state.index),
            "newest": unless_zero(state.uploaded).map(|time| json!({
                "time": time,
                "revision": state.revision,
                "member": format!("{:x}", state.member),
            })),
            "full_copy": unless_zero(state.full_uploaded).map(|time| json!({
                "time": time,
                "revision": state.full_revision,
                "bytes": state.full_bytes,
            })),
            "restorable_since": unless_zero(state.oldest),
            "proof": unless_zero(state.proved).map(|time| json!({
                "time": time,
                "revision": state.proved_revision,
                "ok": state.proof_failure.is_empty(),
                "error": Some(&state.proof_failure).filter(|text| !text.is_empty()),
            })),
            "failure": failure,
        })
    }
}
