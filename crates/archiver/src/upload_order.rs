//! The order in which members upload.
//!
//! The member that uploaded last is the first. The others follow by ID, and the leader comes last, because it
//! has the most to do.
//!
//! A member uploads *changes* on schedule if every member before it is unreachable or has just failed to
//! upload. Otherwise it gives each of them a *turn* of several intervals, because they may be busy. *Full
//! backups and verifications* take too long for turns, so the first reachable member performs them.
//!
//! ```text
//! change                upload_delay()                interval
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

/// After this many intervals without an upload, the next member takes over.
const INTERVALS_PER_TURN: u32 = 3;
/// The minimum time that a member is given to upload before the next member takes over.
const TURN_MIN: Duration = Duration::from_secs(5);

impl Uploader {
    /// How long a change waits before its upload starts. The rest of the interval is left for the upload
    /// itself.
    pub(crate) fn upload_delay(&self) -> Duration {
        self.settings.interval * 3 / 5
    }

    /// Returns the voters that precede this member in the upload order, or `None` if this member is not a
    /// voter.
    pub(crate) fn preceding_uploaders(&self, state: &BackupState) -> Option<Vec<MemberId>> {
        let status = self.member.status();
        let mut order = status.voters.clone();
        order.sort_by_key(|id| (status.leader == Some(*id), *id != MemberId(state.member), *id));
        order.truncate(order.iter().position(|id| *id == self.member.member_id)?);
        Some(order)
    }

    /// Returns true if enough time has passed since `since` for each preceding member to have had its turn.
    pub(crate) fn have_turns_expired(&self, preceding: &[MemberId], since: Instant) -> bool {
        let turn_count = u32::try_from(preceding.len()).unwrap_or(u32::MAX);
        let turn_duration = (self.settings.interval * INTERVALS_PER_TURN).max(TURN_MIN);
        since.elapsed() >= turn_duration.saturating_mul(turn_count)
    }

    /// Returns true if each of these members is unreachable or has no backup configured.
    pub(crate) async fn lack_backup_settings(&self, members: &[MemberId]) -> bool {
        self.no_status_matches(members, |answer| answer.backup_settings.is_some()).await
    }

    /// Like [`Uploader::lack_backup_settings`], but a member to which the history is foreign is absent too.
    pub(crate) async fn are_all_absent(&self, members: &[MemberId]) -> bool {
        self.no_status_matches(members, |answer| answer.backup.is_some()).await
    }

    /// Returns true if none of these members can upload the next changes.
    pub(crate) async fn are_all_absent_or_stuck(&self, members: &[MemberId]) -> bool {
        self.no_status_matches(members, |answer| answer.backup.is_some() && !answer.backup_is_stuck)
            .await
    }

    async fn no_status_matches(
        &self,
        members: &[MemberId],
        predicate: impl Fn(&MemberStatus) -> bool,
    ) -> bool {
        if members.is_empty() {
            return true;
        }
        let statuses = members::statuses(&self.member).await.unwrap_or_default();
        !statuses
            .iter()
            .filter(|peer| members.contains(&MemberId(peer.member.id)))
            .any(|peer| peer.answer.as_ref().is_ok_and(&predicate))
    }
}
