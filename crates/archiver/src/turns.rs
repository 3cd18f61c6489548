//! The order in which members upload.
//!
//! The member that uploaded last is the first. The others follow by ID, and the leader comes last, because it
//! has the most to do.
//!
//! - *Changes*: a member uploads for those before it in time if each of them is silent, or has just failed to
//!   upload. If they answer and nothing happens, it waits some intervals, because they may be busy.
//! - *Full backups and verifications* take long. The first member that answers makes them.
//!
//! ```text
//! change                pace()                       interval
//!   ├─────────────────────┼──────────────────────────────┤
//!                         an upload begins, also by      it has ended, if the destination
//!                         the next member                answers in time
//! ```

use std::time::Duration;

use kvd_api::member_status::MemberStatus;
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_base::ids::MemberId;
use kvd_member::cluster::members;
use tokio::time::Instant;

use crate::uploader::Uploader;

/// Intervals without an upload after which it is the turn of the next member.
const TURN: u32 = 3;
/// Shortest time of a turn.
const TURN_MIN: Duration = Duration::from_secs(5);

impl Uploader {
    /// The age at which a change is uploaded.
    pub(crate) fn pace(&self) -> Duration {
        self.settings.interval * 3 / 5
    }

    /// Returns the voters whose turn is before that of this member, or `None` if it has no vote.
    pub(crate) fn before(&self, state: &BackupState) -> Option<Vec<MemberId>> {
        let status = self.member.status();
        let mut order = status.voters.clone();
        order.sort_by_key(|id| (status.leader == Some(*id), *id != MemberId(state.member), *id));
        order.truncate(order.iter().position(|id| *id == self.member.member_id)?);
        Some(order)
    }

    /// Returns true if the members before this one had enough time since `since`.
    pub(crate) fn had_their_turns(&self, before: &[MemberId], since: Instant) -> bool {
        let turns = u32::try_from(before.len()).unwrap_or(u32::MAX);
        let turn = (self.settings.interval * TURN).max(TURN_MIN);
        since.elapsed() >= turn.saturating_mul(turns)
    }

    /// Returns true if none of these members answers and takes part in the backup.
    pub(crate) async fn are_away(&self, members: &[MemberId]) -> bool {
        self.is_none(members, |answer| answer.backup.is_some()).await
    }

    /// Returns true if none of these members can upload the next changes.
    pub(crate) async fn cannot_upload(&self, members: &[MemberId]) -> bool {
        self.is_none(members, |answer| answer.backup.is_some() && !answer.backup_is_stuck).await
    }

    async fn is_none(&self, members: &[MemberId], wanted: impl Fn(&MemberStatus) -> bool) -> bool {
        if members.is_empty() {
            return true;
        }
        let statuses = members::statuses(&self.member).await.unwrap_or_default();
        !statuses
            .iter()
            .filter(|peer| members.contains(&MemberId(peer.member.id)))
            .any(|peer| peer.answer.as_ref().is_ok_and(&wanted))
    }
}
