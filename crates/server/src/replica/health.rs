//! The list of this member's health conditions. Metrics, `kvctl doctor` and the web UI show it.
//!
//! The rules for figures that etcd has, too, are in [`kvd_api::health`]. Each feature adds its own
//! conditions as a [`Reporter`].

use std::sync::{Arc, Weak};

use kvd_api::health::{Condition, Figures, WATCH_LAG};
use kvd_api::pb::kvdpeerpb::StandingReply;
use parking_lot::RwLock;

use super::clock::unix_seconds;
use super::context::MemberContext;
use super::status::status;
use crate::error::Result;
use crate::state::apply;

/// A part above the core that adds to the member's reports. No method may block.
pub(crate) trait Reporter: Send + Sync {
    /// Returns its health conditions. A feature that is off has none.
    fn conditions(&self) -> Vec<Condition>;

    /// Sets its gauges.
    fn collect_metrics(&self) {}

    /// Fills its fields in this member's answer to other members.
    fn add_standing(&self, _reply: &mut StandingReply) {}
}

/// The reporters of a member. They are weak, because they hold the member.
#[derive(Default)]
pub(crate) struct Reporters(RwLock<Vec<Weak<dyn Reporter>>>);

impl Reporters {
    pub(crate) fn add(&self, reporter: &Arc<impl Reporter + 'static>) {
        let reporter = Arc::downgrade(reporter);
        self.0.write().push(reporter);
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn Reporter>> {
        self.0.read().iter().filter_map(Weak::upgrade).collect()
    }
}

impl MemberContext {
    /// Returns all health conditions of this member. A name may occur several times, once for each finding.
    pub fn conditions(&self) -> Vec<Condition> {
        let mut conditions = self.judge_figures().unwrap_or_else(|error| {
            vec![Condition::bad(
                "store",
                format!(
                    "the records of {} cannot be read: {error}",
                    self.config.name
                ),
                "Stop the member, and check its data directory with `kvutl check`.",
            )]
        });
        conditions.push(self.disk_space());
        conditions.extend(self.certificate_files());
        conditions.extend(
            self.reporters
                .all()
                .iter()
                .flat_map(|reporter| reporter.conditions()),
        );
        conditions
    }

    fn judge_figures(&self) -> Result<Vec<Condition>> {
        let lags = self.store.watch_lag().watchers;
        let lagging = lags.iter().find(|(revisions, _)| *revisions == WATCH_LAG);
        let (now, expiries) = (unix_seconds(), self.metrics.certificate_expiries());
        let figures = Figures {
            name: &self.config.name,
            status: &status(self)?,
            members: &apply::members(&self.store)?,
            alarms: Some(&self.active_alarms()),
            lagging_watchers: lagging.map(|(_, watchers)| watchers.unsigned_abs()),
            syncs: self.metrics.sync_buckets(),
            round_trips: self.metrics.round_trip_buckets(),
            certificates: expiries
                .into_iter()
                .map(|(port, end)| (port, end - now))
                .collect(),
        };
        Ok(figures.conditions())
    }

    fn disk_space(&self) -> Condition {
        let name = &self.config.name;
        match self.space.is_nearly_full() {
            Ok(is_full) => Condition::checked(
                "disk_space",
                is_full.then(|| format!("a disk of {name} is nearly full")),
                "Free some space on it, or enlarge it. The member's log names the disk.",
            ),
            Err(error) => {
                Condition::unknown("disk_space", format!("the free space is unknown: {error}"))
            }
        }
    }

    /// Returns a condition for each kind of port that has certificates.
    fn certificate_files(&self) -> Vec<Condition> {
        let condition = |(port, is_failing): (String, i64)| {
            let name = &self.config.name;
            let cause = format!(
                "{name} cannot use the changed TLS files of its {port} port, and keeps the old ones"
            );
            Condition::checked(
                &format!("{port}_certificates"),
                (is_failing > 0).then_some(cause),
                "Correct the files. The member's log has the reason.",
            )
        };
        self.metrics
            .failing_reloads()
            .into_iter()
            .map(condition)
            .collect()
    }
}
