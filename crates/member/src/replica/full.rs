//! Refuses writes if the store, a disk or the memory for the index is full, and raises the alarm NOSPACE.
//!
//! A write is refused before it is proposed, because applying it must not depend on a member's own disk. The
//! alarm stops writes on all members, so a follower does not raise it for a temporary or local reason:
//!
//! - Its disk is full, but the other voters are a quorum without it.
//! - It replays old entries, and its files hold records that later compactions remove.
//!
//! No member raises the alarm for history that a compaction is about to remove. A compaction may have to wait
//! a long time for a snapshot or full backup to be read, so the store may grow to [`OVERDRAFT`] times its
//! quota meanwhile. At 1.7 times the quota, or under the alarm, slow clients and transfers to peers are
//! cancelled.
//!
//! The index, with [all that counts](super::footprint) like it, may use
//! `max(--memory-limit - 128 MiB, --memory-limit / 2)`.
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
use super::off_thread::wait_for_store;
use crate::admission::refusal::Overload;
use crate::limits;

/// How often a write above the quota checks whether the compaction has finished.
const COMPACTION_CHECK: Duration = Duration::from_millis(20);
/// While a compaction is pending, the store may grow to this many times its quota.
const OVERDRAFT: u64 = 2;
/// A pending compaction becomes urgent once the store reaches this percentage of `OVERDRAFT * quota`.
const OVERDRAFT_PERCENT: u64 = 85;

/// Which resource is exhausted when NOSPACE is raised.
pub(crate) enum Full {
    Store,
    Disk(Room),
    Index,
}

impl MemberContext {
    /// Raises NOSPACE and fails with [`WireError::NoSpace`] if this member has no room for `cost` more bytes.
    ///
    /// Fails with [`WireError::TooManyRequests`] if a follower is above its quota only until a slow
    /// compaction finishes. Also fails if catching up with the leader or proposing the alarm fails.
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

    pub(crate) fn is_over_quota(&self) -> bool {
        self.passes_quota(self.store.size(), 0)
    }

    /// Returns how much of the store's `size` counts against the quota. Tombstones are excluded, or they
    /// could keep a store full forever: removing the newest ones needs another write, which a full store
    /// refuses. Tokens are excluded, so that logins cannot stop writes. Their space is not released at once,
    /// so their peak counts.
    #[inline]
    pub(crate) fn counted_bytes(&self, size: u64) -> u64 {
        let token_bytes = self.auth.tokens.stored.peak_len() as u64 * limits::TOKEN_DISK_BYTES;
        size.saturating_sub(self.store.tombstone_bytes() + token_bytes)
    }

    #[inline]
    fn passes_quota(&self, size: u64, cost: u64) -> bool {
        let size = self.counted_bytes(size);
        u64::try_from(self.config.quota()).is_ok_and(|quota| size.saturating_add(cost) >= quota)
    }

    /// Returns true if a write of `cost` bytes may exceed the quota because a compaction is expected to
    /// shrink the store. The store may then grow to [`OVERDRAFT`] times its quota.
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

    /// A store may exceed its quota while it waits for a compaction. This ends that exception once the store
    /// is within the quota again.
    pub(crate) fn end_overdraft_if_within_quota(&self) {
        if !self.is_over_quota() {
            self.requests.is_overdrawn.store(false, Ordering::Relaxed);
        }
    }

    /// Decides whether a store that appears to exceed its quota is really full. On a follower, or if a
    /// compaction is expected to shrink the store, this first catches up and waits for the compaction.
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
            // Records that a compaction has removed count against the quota until the next flush.
            wait_for_store(&self.store, |store| Ok(store.flush()?)).await?;
        }
        Ok(is_full())
    }

    /// Returns true if this member is not the leader, and the connected voters form a quorum without it.
    pub(crate) fn can_be_spared(&self) -> bool {
        let status = self.status();
        let others = status.voters.iter().filter(|id| **id != self.member_id);
        let working = others.filter(|id| self.node.is_working(**id));
        status.role != Role::Leader && working.count() > status.voters.len() / 2
    }

    /// Proposes the NOSPACE alarm unless it is already active. `refused_bytes` is the size of the write that
    /// did not fit, or 0.
    pub(crate) async fn raise_no_space(&self, full: &Full, refused_bytes: u64) -> Result<()> {
        if self.alarms.is_active(AlarmType::Nospace) {
            return Ok(());
        }
        let mut remedy = no_space_remedy();
        if let Full::Disk(_) = full {
            remedy.insert_str(0, &self.audit.advice_for_full_disk().unwrap_or_default());
        }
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
            Full::Index => {
                let (footprint, _) = *self.requests.memory.lock();
                tracing::warn!(
                    key_bytes = footprint.keys,
                    lease_bytes = footprint.leases,
                    revision_detail_bytes = footprint.revision_details,
                    index_bytes_max = self.config.index_bytes_max(),
                    memory_limit = self.config.memory_limit,
                    remedy,
                    "the index has reached its memory limit: raising NOSPACE. Add memory, or make the store \
                     smaller. Leases count as part of the index until they expire or are revoked"
                );
            }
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
        self.propose(command::Request::Alarm(alarm)).await?;
        Ok(())
    }
}
