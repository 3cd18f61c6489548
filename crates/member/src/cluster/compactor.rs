//! Automatic compaction, by age or by number of revisions.
//!
//! Only the leader compacts. Followers also record revisions, because they may lead later. Source:
//! etcd `server/etcdserver/api/v3compactor`.
//!
//! Periodic compaction samples the revision at every tick, a tenth of the period, and compacts once per
//! period. A revision therefore lasts for up to two periods. That is too long for a tenant whose quota on
//! history is full, so compaction then runs at every tick. It still keeps a whole period of history.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::quota::QuotaResource;
use kvd_state::apply;
use kvd_state::config::AutoCompaction;
use kvd_state::error::Error;
use tokio::time::Instant;

use crate::replica::context::MemberContext;
use crate::replica::raft_view::RaftView;
use crate::replica::upstream::UpstreamLink;

const HOUR: Duration = Duration::from_secs(3600);
/// How often compaction by revision count runs. etcd: `revInterval`.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);

/// Runs the compactions that `--auto-compaction-mode` and its retention call for. Never returns.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        match member.config.auto_compaction {
            AutoCompaction::Off => std::future::pending().await,
            AutoCompaction::Periodic(period) => periodic(&member, period).await,
            AutoCompaction::Revision(keep) => by_revision(&member, keep).await,
        }
    })
}

/// How often periodic compaction runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    /// Once per period, or once per hour if the period is longer.
    Regular,
    /// Differs from etcd, which has no quotas on history.
    EveryTick,
}

/// Samples the store's revision at regular ticks, to find the revision that is `period` old.
struct Schedule {
    revisions: VecDeque<i64>,
    kept: usize,
    period: Duration,
    wait: Duration,
    last_revision: i64,
    last_success: Instant,
    /// The time of the first sample. No sample is a period old until a period has passed since.
    started: Instant,
}

impl Schedule {
    fn new(period: Duration, now: Instant) -> Schedule {
        let tick = Schedule::tick(period);
        let kept = usize::try_from(period.as_nanos() / tick.as_nanos().max(1)).unwrap_or(0) + 1;
        Schedule {
            revisions: VecDeque::new(),
            kept,
            period,
            // The first compaction waits a whole period, later ones at most an hour.
            wait: period,
            last_revision: 0,
            last_success: now,
            started: now,
        }
    }

    fn tick(period: Duration) -> Duration {
        period.min(HOUR) / 10
    }

    fn note(&mut self, revision: i64) {
        self.revisions.push_back(revision);
        if self.revisions.len() > self.kept {
            self.revisions.pop_front();
        }
    }

    fn due(&mut self, now: Instant, pace: Pace) -> Option<i64> {
        let revision = *self.revisions.front()?;
        let has_waited = match pace {
            Pace::Regular => now.duration_since(self.last_success) >= self.wait,
            Pace::EveryTick => now.duration_since(self.started) >= self.period,
        };
        if !has_waited || revision == self.last_revision {
            return None;
        }
        self.wait = self.period.min(HOUR);
        Some(revision)
    }

    fn done(&mut self, revision: i64, now: Instant) {
        self.last_revision = revision;
        self.last_success = now;
    }
}

async fn periodic(member: &MemberContext, period: Duration) {
    let mut schedule = Schedule::new(period, Instant::now());
    loop {
        schedule.note(member.store.current_revision());
        tokio::time::sleep(Schedule::tick(period)).await;
        if !compacts(&member.raft, &member.upstream) {
            continue;
        }
        let Some(revision) = schedule.due(Instant::now(), pace(member)) else {
            continue;
        };
        if compact(member, revision).await {
            schedule.done(revision, Instant::now());
        }
    }
}

/// Speeds compaction up while an enforced quota on history is nearly full. A large write can be refused well
/// below the limit, so a refusal counts too, until the history that caused it has been compacted.
fn pace(member: &MemberContext) -> Pace {
    let full_at = member.metrics.history_full_at.load(Ordering::Relaxed);
    if full_at > member.store.compacted_revision().max(0) {
        return Pace::EveryTick;
    }
    let quotas = apply::quotas(&member.store).unwrap_or_else(|error| {
        tracing::warn!(%error, "auto compaction cannot read the quotas");
        Vec::new()
    });
    let is_nearly_full = quotas
        .iter()
        .filter(|quota| !quota.is_warn_only())
        .flat_map(|quota| quota.levels())
        .any(|level| level.resource == QuotaResource::History && level.is_nearly_full());
    if is_nearly_full { Pace::EveryTick } else { Pace::Regular }
}

async fn by_revision(member: &MemberContext, keep: i64) {
    let mut last = 0;
    loop {
        tokio::time::sleep(REVISION_INTERVAL).await;
        let revision = member.store.current_revision().saturating_sub(keep);
        if !compacts(&member.raft, &member.upstream) || revision <= 0 || revision == last {
            continue;
        }
        if compact(member, revision).await {
            last = revision;
        }
    }
}

/// Returns true if this member should run automatic compactions: it is the leader, and no migration is
/// forwarding writes. During such a migration, the source cluster's compactions are copied instead.
fn compacts(raft: &RaftView, upstream: &UpstreamLink) -> bool {
    raft.is_leader() && upstream.is_data_ours()
}

/// Compacts up to `revision`. Returns true on success, or if the revision was already compacted.
async fn compact(member: &MemberContext, revision: i64) -> bool {
    let request = Request::Compaction(CompactionRequest { revision, physical: false });
    match member.propose(request).await {
        Ok(_) => {
            tracing::info!(revision, "completed auto compaction");
            true
        }
        Err(Error::Store(kvd_mvcc::Error::Compacted { .. })) => true,
        Err(error) => {
            tracing::warn!(revision, %error, "auto compaction failed; trying again");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_periodic_compaction_waits_a_whole_period() {
        let start = Instant::now();
        let period = Duration::from_secs(600);
        let mut schedule = Schedule::new(period, start);
        let mut now = start;
        for revision in 2..=11 {
            schedule.note(revision);
            now += Schedule::tick(period);
            let due = schedule.due(now, Pace::Regular);
            assert_eq!(due.is_some(), revision == 11, "after {revision} ticks: {due:?}");
        }
    }

    #[test]
    fn a_periodic_compaction_takes_the_revision_that_is_one_period_old() {
        let start = Instant::now();
        let period = Duration::from_secs(600);
        let mut schedule = Schedule::new(period, start);
        for tick in 1..=30 {
            schedule.note(tick);
        }
        assert_eq!(schedule.due(start + 3 * period, Pace::Regular), Some(20));
    }

    #[test]
    fn a_full_quota_compacts_at_every_tick_but_keeps_a_whole_period() {
        // The last period is no multiple of its tick.
        for period in [20, 3600, 7300].map(Duration::from_secs) {
            let start = Instant::now();
            let tick = Schedule::tick(period);
            let mut schedule = Schedule::new(period, start);
            // Revision N is the current one N - 1 ticks after the start.
            for ticks in 1..=60 {
                schedule.note(ticks.into());
                let now = start + ticks * tick;
                let Some(revision) = schedule.due(now, Pace::EveryTick) else {
                    assert!(ticks * tick <= period + tick, "no compaction after {ticks} ticks");
                    continue;
                };
                let age = (ticks + 1 - u32::try_from(revision).expect("a sample")) * tick;
                assert!(period <= age && age <= period + tick, "{age:?} of {period:?}");
                schedule.done(revision, now);
            }
        }
    }
}
