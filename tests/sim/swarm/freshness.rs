//! Checks that a member which names a leader also receives its entries. Otherwise its watches would go silent
//! without an error.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvd_base::ids::LogIndex;

use super::liveness::is_configured;
use super::run::{MACHINES, Run, place};
use crate::control::StoreFault;
use crate::faults::Effect;

/// The value of [`Run::lag_max`] if all members have the same election timeout.
const LAG_MAX: Duration = Duration::from_secs(10);

/// The indexes that each machine has yet to apply, each with the time at which it was known to be committed.
pub type Backlogs = BTreeMap<usize, VecDeque<(LogIndex, Instant)>>;

impl Run {
    /// A member that has named a leader for this long must have applied what was committed this long ago.
    pub fn lag_max(&self) -> Duration {
        // A member names a silent leader for 2 election timeouts, and keeps a silent connection for 2.5.
        LAG_MAX + self.plan.settings.timers.arbiter_delay() * 5 / 2
    }

    /// Errors: a member lags without an excuse.
    pub fn check_freshness(&mut self) -> Result<()> {
        let now = Instant::now();
        let lag_max = self.lag_max();
        let committed = self.cluster.world.ledger.applied_index();
        for one in 0..MACHINES {
            let status = self.cluster.machines[one].status();
            let Some(status) = status.filter(|it| it.leader.is_some() && !self.may_lag(one)) else {
                self.backlogs.remove(&one);
                continue;
            };
            let backlog = self.backlogs.entry(one).or_default();
            backlog.push_back((committed, now));
            backlog.retain(|(index, _)| *index > status.applied_index);
            if let Some((index, since)) = backlog.front() {
                ensure!(
                    now - *since < lag_max,
                    "m{} has named a leader for {lag_max:?} without applying entry {index}",
                    place(one)
                );
            }
        }
        Ok(())
    }

    /// Reports whether a member is paused, has a faulty disk or a slow or lossy link, or awaits a snapshot.
    fn may_lag(&self, one: usize) -> bool {
        let effects = self.cluster.effects.iter();
        let mut faults = effects.filter(|it| it.machine == one && !is_configured(it));
        let is_impaired = faults.any(|it| match it.effect {
            Effect::Link(_, link) => !link.latency.is_zero() || link.loss > 0.0,
            _ => true,
        });
        is_impaired
            || self.cluster.machines[one].is_receiving_snapshot()
            || self.awaits_hung_store(one)
    }

    /// Reports whether a member needs a snapshot from a leader whose store hangs.
    fn awaits_hung_store(&self, one: usize) -> bool {
        let machines = &self.cluster.machines;
        self.cluster.effects.iter().any(|it| {
            matches!(it.effect, Effect::Store(StoreFault::Hung, _))
                && self.cluster.leader() == Some(it.machine)
                && machines[it.machine].status().map(|leader| leader.purged_index)
                    > machines[one].status().map(|member| member.last_index)
        })
    }
}
