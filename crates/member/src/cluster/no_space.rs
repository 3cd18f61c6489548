//! Raises the NOSPACE alarm if a disk or the index fills up even though no client writes to this member, and
//! disarms it when there is room again.
//!
//! A member disarms only its own alarm, and the leader also those of removed members. There is room again
//! once, for 2 s, the store and the index are below 90% of their limits and each disk has 1.25 times its
//! reserve free.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::AlarmType;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::{Alarm, Shortage};
use kvd_base::ids::MemberId;
use kvd_os::cgroup::Cgroups;
use kvd_state::apply;
use kvd_state::error::Result;
use kvd_telemetry::metrics::cached_anonymous_memory;

use crate::limits::{DISARM_RESERVE_PERCENT, MEMORY_PERCENT, WAL_SEGMENT_BYTES};
use crate::replica::context::MemberContext;
use crate::replica::footprint::{Footprint, Pressure, lease_bytes};
use crate::replica::full::Full;
use crate::replica::off_thread::off_thread;

const INTERVAL: Duration = Duration::from_millis(500);
/// How long a disk must stay nearly full before this task raises the alarm. Receiving a snapshot briefly
/// needs space for two stores.
const ALARM_DELAY: Duration = Duration::from_secs(5);
/// Minimum time between warnings about a nearly full disk.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long enough space must stay free before the NOSPACE alarm is disarmed.
const SETTLING: Duration = Duration::from_secs(2);
/// NOSPACE is disarmed only while the store and the in-memory key index are below this percentage of their
/// limits.
const ROOM_PERCENT: u64 = 90;
/// Some deleted keys stay in the in-memory key index until after the next write, which NOSPACE refuses. So
/// that the alarm can be disarmed, they count towards the index's size only up to this percentage of its
/// limit.
const EXCUSED_PERCENT: u64 = 80;
/// After measuring the key index's memory use, which visits every key, the next measurement waits this many
/// times as long as that took.
const INDEX_PAUSE: u32 = 20;
/// How long the process must stay near `--memory-limit` before a health condition says so. A large
/// response may use all of it for a moment.
const PRESSURE_REPORT_DELAY: Duration = Duration::from_secs(10);
/// A memory limit this high means that there is none, because the size of the machine is unknown.
const UNLIMITED_MEMORY: u64 = u64::MAX / 2;

/// Checks free disk space and the key index's memory use every `INTERVAL`, and raises or disarms NOSPACE.
/// Never returns.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if cached_anonymous_memory().is_none() {
            tracing::info!(
                "the system does not report the memory of this process, so the member estimates it"
            );
        }
        let mut ticks = kvd_raft::ticks::ticks(INTERVAL);
        let mut monitor = Monitor { cgroups: Cgroups::of_this_process(), ..Monitor::default() };
        loop {
            ticks.tick().await;
            member.end_overdraft_if_within_quota();
            monitor.free_compaction(&member);
            let disks = monitor.check_disks(&member).await;
            let index = monitor.check_index(&member).await;
            let disarmed = monitor.disarm_if_room(&member).await;
            if let Err(error) = disks.and(index).and(disarmed) {
                tracing::debug!(%error, "cannot check free space or update the NOSPACE alarm; trying again");
            }
        }
    })
}

#[derive(Default)]
struct Monitor {
    disk_full_since: Option<Instant>,
    last_logged: Option<Instant>,
    /// The key index's size in memory. While the whole process is well below the index's limit, this holds
    /// an upper bound from the process's size instead, which is cheaper to measure.
    index_bytes: u64,
    index_due: Option<Instant>,
    footprint: Footprint,
    cgroups: Cgroups,
    process_tight_since: Option<Instant>,
    /// `(revision, bytes)`: while the store is compacted at `revision`, up to `bytes` of deleted keys do not
    /// count against the key index's memory limit.
    excused: (i64, u64),
    room_since: Option<Instant>,
    /// The revision of the last compaction for which snapshot transfers were cancelled. It ensures that they
    /// are cancelled only once per compaction.
    cancelled_for: i64,
}

impl Monitor {
    /// If space is running out, cancels the snapshot transfers that block the pending compaction. This
    /// happens once per compaction, because transfers that start later do not block it.
    fn free_compaction(&mut self, member: &MemberContext) {
        let compacted = member.store.compacted_revision();
        if self.cancelled_for != compacted && is_compaction_urgent(member) {
            self.cancelled_for = compacted;
            member.node.cancel_transfers();
        }
    }

    async fn check_disks(&mut self, member: &MemberContext) -> Result<()> {
        let Some(room) = member.space.measure(member.store.waiting_bytes()) else {
            member.space.hold();
            self.disk_full_since = None;
            return Ok(());
        };
        let since = self.disk_full_since.get_or_insert_with(Instant::now);
        if since.elapsed() < ALARM_DELAY {
            return Ok(());
        }
        if !member.can_be_spared() {
            return member.raise_no_space(&Full::Disk(room), 0).await;
        }
        if (self.last_logged).is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.last_logged = Some(Instant::now());
            tracing::warn!(
                disk = %room.path.display(),
                free = room.free,
                reserve = room.reserve,
                "the disk is nearly full: this member will stop, and the others will continue without it. \
                 Free some space or enlarge the disk"
            );
        }
        Ok(())
    }

    /// Raises NOSPACE if the index exceeds its memory limit. Measuring the index visits every key, so that is
    /// skipped while the whole process is known to be below the limit.
    async fn check_index(&mut self, member: &MemberContext) -> Result<()> {
        if member.config.memory_limit >= UNLIMITED_MEMORY {
            return Ok(());
        }
        let bytes_max = member.config.index_bytes_max();
        // A follower counts memory for its leases that it has not allocated.
        let upper_bound = cached_anonymous_memory().map(|bytes| bytes + lease_bytes(&member.store));
        if let Some(bytes) = upper_bound.filter(|bytes| has_margin(*bytes, bytes_max)) {
            self.index_bytes = bytes;
        } else if self.index_due.is_none_or(|due| Instant::now() >= due) {
            let is_behind = member.can_be_spared() && member.store.is_compacting();
            let bytes = self.measure_index(member, bytes_max).await?;
            if bytes > bytes_max && self.index_bytes <= bytes_max {
                // Catch up before raising the alarm: a lagging follower may hold keys that later compactions
                // remove.
                let compacted = member.store.compacted_revision();
                member.read_barrier().await?;
                if is_behind || member.store.compacted_revision() != compacted {
                    return Ok(());
                }
            }
            self.index_bytes = bytes;
        }
        *member.requests.memory.lock() = (self.footprint, self.pressures(member));
        let is_full = self.index_bytes > bytes_max;
        member.requests.index_is_full.store(is_full, Ordering::Relaxed);
        if is_full { member.raise_no_space(&Full::Index, 0).await } else { Ok(()) }
    }

    fn pressures(&mut self, member: &MemberContext) -> Vec<Pressure> {
        let process_bytes = member.budget.process_bytes();
        let pressure = self.process_pressure(member.config.memory_limit, process_bytes);
        self.process_tight_since =
            pressure.map(|_| self.process_tight_since.unwrap_or_else(Instant::now));
        let mut pressures = Vec::new();
        if !has_margin(self.index_bytes, member.config.index_bytes_max()) {
            pressures.push(Pressure::StoredData);
        }
        if self.process_tight_since.is_some_and(|since| since.elapsed() >= PRESSURE_REPORT_DELAY) {
            pressures.extend(pressure);
        }
        pressures
    }

    /// Returns `None` if both the process and its container have enough memory left.
    fn process_pressure(&self, memory_limit: u64, process_bytes: u64) -> Option<Pressure> {
        if !has_margin(process_bytes, memory_limit) {
            return Some(Pressure::Process { bytes: process_bytes });
        }
        let charges = self.cgroups.memory_usage()?;
        // A low `--memory-limit` may be meant to leave room for other processes in the container.
        let allowed = (charges.limit / 100 * MEMORY_PERCENT).max(memory_limit.min(charges.limit));
        (!has_margin(charges.total(), allowed)).then_some(Pressure::Container(charges))
    }

    /// Returns the memory of the stored data in bytes, as counted against the index's limit.
    ///
    /// Keys that were deleted at exactly the compacted revision stay until the next compaction. That needs a
    /// new write, which NOSPACE would refuse. So enough of those keys are ignored to let the alarm be
    /// disarmed.
    async fn measure_index(&mut self, member: &MemberContext, bytes_max: u64) -> Result<u64> {
        let store = &member.store;
        let started = Instant::now();
        let compacted = store.compacted_revision();
        let is_compacted = !store.is_compacting();
        let leases = Arc::clone(&member.leases);
        self.footprint =
            off_thread(store, move |store| Ok(Footprint::measure(store, &leases))).await?;
        self.index_due = Some(Instant::now() + started.elapsed() * INDEX_PAUSE);
        // Caches and unflushed writes are taken to fill half of the memory that stored data may not use.
        let cache_bytes = (member.config.memory_limit - bytes_max) / 2;
        member.budget.set_estimate(self.footprint.total_bytes() + cache_bytes);
        let bytes = self.footprint.counted_bytes(member.config.memory_limit);
        if is_compacted && store.current_revision() == compacted {
            let excess = bytes.saturating_sub(bytes_max / 100 * EXCUSED_PERCENT);
            self.excused = (compacted, excess);
        }
        Ok(match self.excused {
            (revision, excess) if revision == compacted => {
                bytes - excess.min(self.footprint.deleted_keys)
            }
            _ => bytes,
        })
    }

    async fn disarm_if_room(&mut self, member: &MemberContext) -> Result<()> {
        if self.needless_alarm(member).is_none() {
            self.room_since = None;
            return Ok(());
        }
        if self.room_since.get_or_insert_with(Instant::now).elapsed() < SETTLING {
            return Ok(());
        }
        // Catch up first: an operator may just have raised the alarm by hand, and that alarm must stay.
        member.read_barrier().await?;
        let Some(member_id) = self.needless_alarm(member) else {
            return Ok(());
        };
        let alarm = Alarm {
            action: AlarmAction::Deactivate as i32,
            member_id: member_id.0,
            alarm: AlarmType::Nospace as i32,
            shortage: None,
        };
        member.propose(Request::Alarm(alarm)).await?;
        let member_id = format!("{member_id:x}");
        let size = member.store.size();
        tracing::info!(member_id, size, "space is available again: disarmed NOSPACE");
        Ok(())
    }

    /// Returns the member ID of a NOSPACE alarm whose cause is gone and that this member may disarm.
    fn needless_alarm(&self, member: &MemberContext) -> Option<MemberId> {
        let alarms = member.alarms.list(AlarmType::Nospace);
        let mut ids = alarms.iter().map(|it| MemberId(it.member_id)).filter(|id| {
            *id == member.member_id
                || (member.raft.is_leader() && apply::is_removed(&member.store, *id))
        });
        ids.find(|id| {
            member.config.disarms_no_space
                && apply::shortage(&member.store, *id).is_some_and(|it| self.has_room(member, it))
        })
    }

    fn has_room(&self, member: &MemberContext, shortage: Shortage) -> bool {
        // A store well below its quota can raise NOSPACE by refusing one large write. Disarm the alarm only
        // if that write would fit now, unless a compaction has happened since.
        let size = if member.store.compacted_revision() > shortage.compacted_revision {
            member.store.size()
        } else {
            member.store.size().saturating_add(shortage.refused_bytes)
        };
        let quota = u64::try_from(member.config.quota()).unwrap_or(u64::MAX);
        has_margin(member.counted_bytes(size), quota)
            && has_margin(self.index_bytes, member.config.index_bytes_max())
            && self.disk_full_since.is_none()
            && (member.space.has_less_than(DISARM_RESERVE_PERCENT)).is_ok_and(|is_short| !is_short)
    }
}

/// Returns true if a compaction is under way, and the store or its disk will soon be full without it.
fn is_compaction_urgent(member: &MemberContext) -> bool {
    let store = &member.store;
    member.needs_compaction_now()
        || store.is_compacting()
            && (member.space).is_near_reserve(store.waiting_bytes() + WAL_SEGMENT_BYTES)
}

fn has_margin(bytes: u64, limit: u64) -> bool {
    bytes < limit / 100 * ROOM_PERCENT
}
