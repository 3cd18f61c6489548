//! Refuses writes while the store or a disk is full, and raises the NOSPACE alarm.
//!
//! [`crate::datadir::space`] measures the disks, and this module decides. A write is refused before it is
//! proposed, because applying it must not depend on a member's own disk.
//!
//! A full disk of a follower stops no writes while the other voters are a quorum without it.
//!
//! Source: etcd `server/storage/quota.go`, `server/etcdserver/api/v3rpc/quota.go`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::{AlarmRequest, AlarmType};
use kvd_api::pb::kvdcommandpb::command;
use kvd_raft::Role;

use crate::datadir::space::Room;
use crate::error::Result;
use crate::replica::context::MemberContext;

/// Time between two looks at the disks.
const INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a disk must be nearly full before this task raises the alarm. A received snapshot
/// takes the room of two stores for a while.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time between two warnings.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

impl MemberContext {
    /// Refuses a request that would add `cost` bytes to a full store or disk, and raises the
    /// NOSPACE alarm. A request that costs nothing always passes.
    ///
    /// Errors: [`WireError::NoSpace`]; those of [`MemberContext::propose`].
    pub async fn check_quota(&self, cost: u64) -> Result<()> {
        // The cluster that this one follows has a quota of its own.
        if cost == 0 || self.following.is_active() {
            return Ok(());
        }
        if let Some(room) = self.space.lacks(cost, || self.store.waiting_bytes())
            && !self.can_be_spared()
        {
            self.raise_no_space(&room).await?;
            return Err(WireError::NoSpace.into());
        }
        let Ok(quota) = u64::try_from(self.config.quota()) else {
            return Ok(());
        };
        if self.store.size().saturating_add(cost) < quota {
            return Ok(());
        }
        if !self.alarms.is_active(AlarmType::Nospace) {
            let size = self.store.size();
            tracing::warn!(quota, size, "the store is full: raising NOSPACE");
            self.activate_no_space().await?;
        }
        Err(WireError::NoSpace.into())
    }

    /// Refuses a request of `cost` bytes while an alarm is active. Applying it would refuse it too,
    /// but only after it has filled the log. As in etcd, the caller checks the form of the request
    /// first.
    ///
    /// Errors: [`WireError::CorruptCluster`], [`WireError::NoSpace`].
    pub fn check_alarms(&self, cost: u64) -> Result<()> {
        if cost == 0 || self.following.is_active() {
            return Ok(());
        }
        if self.alarms.is_active(AlarmType::Corrupt) {
            return Err(WireError::CorruptCluster.into());
        }
        if self.alarms.is_active(AlarmType::Nospace) {
            return Err(WireError::NoSpace.into());
        }
        Ok(())
    }

    /// Returns true if this member follows and the other voters are a quorum without it.
    fn can_be_spared(&self) -> bool {
        let status = self.status();
        let others = status.voters.iter().filter(|id| **id != self.member_id);
        let connected = others.filter(|id| self.node.connected_since(**id).is_some());
        status.role != Role::Leader && connected.count() > status.voters.len() / 2
    }

    /// Raises the NOSPACE alarm because of a disk that is nearly full, unless it is active.
    ///
    /// Errors: those of [`MemberContext::propose`].
    async fn raise_no_space(&self, room: &Room) -> Result<()> {
        if self.alarms.is_active(AlarmType::Nospace) {
            return Ok(());
        }
        tracing::warn!(
            disk = %room.path.display(),
            free = room.free,
            reserve = room.reserve,
            "the disk is nearly full: raising NOSPACE. Free some space, or delete keys; then `kvctl \
             compact`, `kvctl defrag` and `kvctl alarm disarm`"
        );
        self.activate_no_space().await
    }

    async fn activate_no_space(&self) -> Result<()> {
        let alarm = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: self.member_id,
            alarm: AlarmType::Nospace as i32,
        };
        self.propose(command::Request::Alarm(alarm)).await.map(drop)
    }
}

/// Watches the disks until the task is cancelled. Raises the alarm when one gets full although no
/// client writes to this member, unless the cluster can go on without it.
pub(crate) async fn run(member: Arc<MemberContext>) {
    let mut ticks = kvd_raft::ticks::ticks(INTERVAL);
    let mut last_logged: Option<Instant> = None;
    let mut since: Option<Instant> = None;
    loop {
        ticks.tick().await;
        let Some(room) = member.space.look(member.store.waiting_bytes()) else {
            member.space.hold();
            since = None;
            continue;
        };
        if since.get_or_insert_with(Instant::now).elapsed() < PATIENCE {
            continue;
        }
        if !member.can_be_spared() {
            if let Err(error) = member.raise_no_space(&room).await {
                tracing::debug!(%error, "the NOSPACE alarm could not be raised; trying again");
            }
        } else if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            last_logged = Some(Instant::now());
            tracing::warn!(
                disk = %room.path.display(),
                free = room.free,
                reserve = room.reserve,
                "the disk is nearly full: this member will stop, and the others go on without it. \
                 Free some space or enlarge the disk"
            );
        }
    }
}
