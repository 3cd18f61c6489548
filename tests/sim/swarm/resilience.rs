//! Checks that a cluster which accepts writes under lasting faults accepts them again after a transient fault
//! or a `move-leader`. Unlike [`liveness`](super::liveness), this repairs no link.
//!
//! The exceptions are those of "When a majority waits" in `ARCHITECTURE.md`.

use anyhow::{Context, Result, ensure};
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::actions::Action;
use super::liveness::{BOUND, is_configured};
use super::plan::Event;
use super::run::{FOR_GOOD, Run};
use crate::checks::PROGRESS;
use crate::faults::{Effect, Kind};
use crate::member::ELECTION;
use crate::paths;

pub const MOVE_LEADER: Event = Event::Action(Action::MoveLeader);

/// The lasting faults. A firewall is listed twice, because it has the most ways to go wrong.
const LASTING: [Kind; 5] =
    [Kind::NoDials, Kind::NoDials, Kind::OneWay, Kind::OneFriend, Kind::Kill];

impl Run {
    /// Gives a healthy cluster two lasting faults and one transient event, and then heals it.
    pub async fn check_resilience(&mut self) -> Result<()> {
        let voters = self.voters();
        for _ in 0..2 {
            let kind = *LASTING.choose(&mut self.random).context("a fault")?;
            let victim = *voters.choose(&mut self.random).context("a voter")?;
            self.fault(kind, victim, FOR_GOOD)?;
        }
        if self.accepts_writes(&voters, PROGRESS).await? {
            let mut events = vec![MOVE_LEADER; 2];
            events.extend([Kind::Kill, Kind::Pause, Kind::Isolated].map(Event::Fault));
            // The health check expects slow syncs only if the plan has them.
            if self.plan.events.iter().any(|it| it.delays_syncs()) {
                events.push(Event::Fault(Kind::HungLog));
            } else {
                events.retain(|it| !it.delays_syncs());
            }
            let event = *events.choose(&mut self.random).context("an event")?;
            let victim = *voters.choose(&mut self.random).context("a voter")?;
            self.survive(event, victim).await?;
        }
        eprintln!("all are healed");
        self.cluster.end_effects(|it| !is_configured(it))
    }

    /// Plays a transient `event`, and leaves the lasting faults as they are.
    ///
    /// Errors: writes do not resume, or a member stops receiving them unawares.
    pub async fn survive(&mut self, event: Event, victim: usize) -> Result<()> {
        self.begin(event, victim, 4 * ELECTION).await?;
        self.during(sleep(self.lag_max() + ELECTION)).await?;
        let mut running = self.voters();
        running.retain(|one| self.cluster.machines[*one].is_on());
        if self.accepts_writes(&self.voters(), BOUND).await? {
            paths::reach(paths::RESUMED_WRITES);
            return Ok(());
        }
        let keeps_connections = [MOVE_LEADER, Event::Fault(Kind::HungLog)].contains(&event);
        ensure!(
            self.waits_for_member(&running) || !keeps_connections && self.is_firewalled(&running),
            "writes do not resume within {BOUND:?} after {}",
            event.name()
        );
        paths::reach(paths::EXCUSED_MAJORITY);
        Ok(())
    }

    /// Reports whether none of the `running` voters can dial a majority that would accept its log.
    fn is_firewalled(&self, running: &[usize]) -> bool {
        let last_entry = |one: usize| self.cluster.machines[one].last_entry().ok().flatten();
        running.iter().all(|candidate| {
            let supporters = running.iter().filter(|voter| {
                self.can_dial(*candidate, **voter) && last_entry(**voter) <= last_entry(*candidate)
            });
            2 * supporters.count() <= self.voters().len()
        })
    }

    /// Reports whether the machine `from` can open a connection to the machine `to`.
    pub fn can_dial(&self, from: usize, to: usize) -> bool {
        !self.cluster.effects.iter().any(|it| match it.effect {
            Effect::Link(end, link) if (it.machine, end) == (from, to) => {
                link.drops_dials || link.cut.is_some()
            }
            Effect::Link(end, link) => (it.machine, end) == (to, from) && link.cut.is_some(),
            _ => false,
        })
    }
}
