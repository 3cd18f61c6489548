//! Refuses writes if the store, a disk or the memory for the index is full, and raises the alarm NOSPACE.
//!
//! A write is refused before it is proposed, because applying it must not depend on a member's own disk. The
//! alarm stops the writes of all members, so a follower does not raise it for a passing or local reason:
//!
//! - Its disk is full, but the other voters are a quorum without it.
//! - It replays old entries, and its files hold records that later compactions remove.
//!
//! No member raises it for history that a compaction is about to remove. A compaction may wait long for a
//! snapshot or a full backup to be read, so the store may take [`OVERDRAFT`] times its quota until it ends.
//! Slow clients and transfers to other members give way at 1.7 times the quota, or under the alarm.
//!
//! The index may take `--memory-limit` less 128 MiB, and at least half of that limit.
//!
//! Source: etcd `server/storage/quota.go`, `server/etcdserver/api/v3rpc/quota.go`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvd_api::error::WireError;
use kvd_api::health::no_space_remedy;
use kvd_api::pb::etcdserverpb::AlarmType;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::kvdcommandpb::{Alarm, Shortage, command};
use kvd_raft::Role;
use kvd_state::datadir::space::Room;
use kvd_state::error::Result;
use tokio::time::{Instant, sleep};

use super::context::MemberContext;
use super::off_thread::off_thread;
use crate::admission::refusal::Overload;
use crate::limits;

/// Time between two checks if a compaction has ended.
const COMPACTION_CHECK: Duration = Duration::from_millis(20);
/// Size of a store that waits for a compaction, relative to its quota.
const OVERDRAFT: u64 = 2;
/// Part of the overdraft at which it is nearly used up.
const OVERDRAFT_PERCENT: u64 = 85;

/// The resource that is used up.
pub(crate) enum Full {
    Store,
    Disk(Room),
    Index,
}

impl MemberContext {
    /// Refuses a request of `cost` bytes for which this member has no room, and raises the alarm.
    ///
    /// Errors: [`WireError::NoSpace`]; [`WireError::TooManyRequests`] if a follower cannot tell, because it
    /// is behind with a compaction; those of [`MemberContext::propose`] and [`MemberContext::read_barrier`].
    pub(super) async fn check_quota(&self, cost: u64) -> Result<()> {
        let full = if let Some(room) = self.space.lacks(cost, || self.store.waiting_bytes())
            && !self.can_be_spared()
        {
            Full::Disk(room)
        } else if self.requests.index_is_full.load(Ordering::Relaxed) {
            Full::Index
        } else if self.passes_quota(self.store.size(), cost)
            && Box::pin(self.stays_full(cost)).await?
        {
            Full::Store
        } else {
            return Ok(());
        };
        Box::pin(self.raise_no_space(&full, cost)).await?;
        Err(WireError::NoSpace.into())
    }

    /// Returns true if the store's files have reached the quota.
    pub(crate) fn is_over_quota(&self) -> bool {
        self.passes_quota(self.store.size(), 0)
    }

    /// Returns the part of the store's `size` that the quota counts. Tombstones do not count, because only a
    /// compaction after the next write removes the last ones, and a full store takes no writes.
    #[inline]
    pub(crate) fn counted_bytes(&self, size: u64) -> u64 {
        size.saturating_sub(self.store.tombstone_bytes())
    }

    #[inline]
    fn passes_quota(&self, size: u64, cost: u64) -> bool {
        let size = self.counted_bytes(size);
        u64::try_from(self.config.quota()).is_ok_and(|quota| size.saturating_add(cost) >= quota)
    }

    /// Returns true if the store has passed its quota during a compaction, and is within its overdraft.
    fn may_overdraw(&self, cost: u64) -> bool {
        let is_overdrawn = &self.requests.is_overdrawn;
        if self.store.is_compacting() {
            is_overdrawn.store(true, Ordering::Relaxed);
        }
        is_overdrawn.load(Ordering::Relaxed)
            && !self.passes_quota(self.store.size() / OVERDRAFT, cost)
    }

    /// Returns true if a compaction is under way, and writes have stopped or soon will without it.
    pub fn needs_compaction_now(&self) -> bool {
        let size = self.store.size() * 100 / (OVERDRAFT * OVERDRAFT_PERCENT);
        (self.passes_quota(size, 0) || self.alarms.is_active(AlarmType::Nospace))
            && self.store.is_compacting()
    }

    /// Ends the overdraft if the store is within its quota again.
    pub(crate) fn end_overdraft_if_within_quota(&self) {
        if !self.is_over_quota() {
            self.requests.is_overdrawn.store(false, Ordering::Relaxed);
        }
    }

    /// Returns false if this member follows or is overdrawn, and its data is within the quota once it has
    /// caught up.
    async fn stays_full(&self, cost: u64) -> Result<bool> {
        let may_overdraw = self.may_overdraw(cost);
        let is_overdrawn = self.requests.is_overdrawn.load(Ordering::Relaxed);
        if self.raft.is_leader() && !is_overdrawn || self.alarms.is_active(AlarmType::Nospace) {
            return Ok(true);
        }
        if may_overdraw && self.store.is_compacting() {
            return Ok(false);
        }
        let is_full = || self.passes_quota(self.store.size_in_use(), cost);
        let deadline = Instant::now() + limits::REQUEST_TIMEOUT_BASE;
        if is_full() {
            self.read_barrier().await?;
        }
        while is_full() && self.store.is_compacting() {
            if Instant::now() > deadline {
                if self.raft.is_leader() {
                    return Ok(true);
                }
                return Err(Overload::Compaction.into_error().into());
            }
            sleep(COMPACTION_CHECK).await;
        }
        if is_full() {
            // Removed records count until they are flushed.
            off_thread(&self.store, |store| Ok(store.flush()?)).await?;
        }
        Ok(is_full())
    }

    /// Returns true if this member follows and the other voters are a quorum without it.
    pub(crate) fn can_be_spared(&self) -> bool {
        let status = self.status();
        let others = status.voters.iter().filter(|id| **id != self.member_id);
        let connected = others.filter(|id| self.node.connected_since(**id).is_some());
        status.role != Role::Leader && connected.count() > status.voters.len() / 2
    }

    /// Raises the alarm, unless it is active.
    ///
    /// Errors: those of [`MemberContext::propose`].
    pub(crate) async fn raise_no_space(&self, full: &Full, refused_bytes: u64) -> Result<()> {
        if self.alarms.is_active(AlarmType::Nospace) {
            return Ok(());
        }
        let remedy = no_space_remedy();
        match full {
            Full::Store => {
                let quota = self.config.quota();
                let size = self.store.size();
                tracing::warn!(quota, size, remedy, "the store is full: raising NOSPACE");
            }
            Full::Disk(room) => tracing::warn!(
                disk = %room.path.display(),
                free = room.free,
                reserve = room.reserve,
                remedy,
                "the disk is nearly full: raising NOSPACE. Free some space, or make the store smaller"
            ),
            Full::Index => tracing::warn!(
                index_bytes_max = self.config.index_bytes_max(),
                memory_limit = self.config.memory_limit,
                remedy,
                "the index fills the memory: raising NOSPACE. Add memory, or make the store smaller"
            ),
        }
        let alarm = Alarm {
            action: AlarmAction::Activate as i32,
            member_id: self.member_id.0,
            alarm: AlarmType::Nospace as i32,
            shortage: Some(Shortage {
                refused_bytes,
                compacted_revision: self.store.compacted_revision(),
            }),
        };
        self.propose(command::Request::Alarm(alarm)).await.map(drop)
    }
}
