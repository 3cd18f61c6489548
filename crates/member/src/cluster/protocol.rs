//! Raises the cluster's protocol level once all members support it.
//!
//! A new cluster gets the newest level. Any other cluster, such as a restored one, gets the last release's
//! level at once, which still allows a rollback. It keeps serving at a lower level while a member is missing.
//!
//! An upgrade is *finalized* when the cluster has the newest level, after which older releases cannot run in
//! it. Each member measures the wait before automatic finalization from its own start, so the wait needs no
//! stored time and starts over after a rollback.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::health::member_name;
use kvd_api::member_status::PolledMember;
use kvd_api::pb::kvdcommandpb::SetProtocolLevel;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdpb::UpgradeStatus;
use kvd_api::{PREVIOUS_PROTOCOL_LEVEL, PROTOCOL_LEVEL};
use kvd_mvcc::Store;
use kvd_state::apply;
use kvd_state::error::{Error, Result};
use tokio::time::{Instant, sleep};

use super::members;
use crate::replica::context::MemberContext;

/// Time between checks of whether a member can raise the protocol level without an operator.
const RAISE_INTERVAL: Duration = Duration::from_millis(200);
/// How long a follower that reaches all members leaves it to the leader to raise the protocol level.
const LEADER_GRACE: Duration = Duration::from_secs(1);
/// Longest time between checks of whether an upgrade is due to be finalized.
const FINALIZE_INTERVAL: Duration = Duration::from_secs(60);

/// Raises the cluster's protocol level at the start, and when an upgrade is due to be finalized. Never
/// returns.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        tokio::join!(raise_at_once(&member), finalize_when_due(&member));
        std::future::pending().await
    })
}

/// Waits for a leader, then returns true if the cluster is being bootstrapped right now.
///
/// An empty data directory does not prove that, because this member may have started late or lost its disk.
/// So the member must also have won the election, or find that no key has been written.
async fn is_new_cluster(member: &MemberContext) -> bool {
    let mut status = member.raft.subscribe();
    if status.wait_for(|status| status.leader.is_some()).await.is_err() || !member.is_founder {
        return false;
    }
    member.raft.is_leader()
        || member.read_barrier().await.is_ok() && member.store.current_revision() <= 1
}

/// Raises the cluster to the highest level that needs no finalizing. Returns once the cluster has that level.
async fn raise_at_once(member: &MemberContext) {
    let mut level =
        if is_new_cluster(member).await { PROTOCOL_LEVEL } else { PREVIOUS_PROTOCOL_LEVEL };
    let mut complete_since = Instant::now();
    while !member.has_level(level) {
        if member.first_readiness.is_pending() || !member.unreached_members().is_empty() {
            complete_since = Instant::now();
        }
        // Needed for 0.11.0, which as leader leaves a restored cluster at level 0 for a day.
        let is_overdue = complete_since.elapsed() >= LEADER_GRACE;
        // The probes tell whether a poll can succeed, so a missing member causes no polling.
        let can_raise = (member.raft.is_leader() || is_overdue)
            && member.node.all_peers_support(PREVIOUS_PROTOCOL_LEVEL);
        if (can_raise || level > PREVIOUS_PROTOCOL_LEVEL)
            && let Ok(statuses) = members::ask_all(member, Default::default()).await
        {
            // A founder that runs the last release keeps the level low, which allows a rollback.
            if statuses
                .iter()
                .flat_map(|status| &status.answer)
                .any(|answer| answer.protocol_level < level)
            {
                level = PREVIOUS_PROTOCOL_LEVEL;
            }
            if can_raise && let Err(error) = raise(member, &statuses, level).await {
                tracing::debug!(%error, "cannot raise the protocol level; trying again");
            }
        }
        sleep(RAISE_INTERVAL).await;
    }
}

fn is_finalized(store: &Store) -> bool {
    apply::protocol_level(store) >= PROTOCOL_LEVEL
}

/// On the leader, finalizes an upgrade by raising the cluster's protocol level (feature version), once every
/// member has been running for its auto-finalize delay.
async fn finalize_when_due(member: &MemberContext) {
    let Some(wait) = member.config.auto_finalize_after else {
        return;
    };
    sleep(wait).await;
    while !is_finalized(&member.store) {
        if member.raft.is_leader()
            && let Ok(statuses) = members::ask_all(member, Default::default()).await
            && longest_wait(&statuses) == Some(0)
            && let Err(error) = raise(member, &statuses, PROTOCOL_LEVEL).await
        {
            tracing::warn!(%error, "cannot finalize the upgrade; trying again");
        }
        sleep(wait.clamp(RAISE_INTERVAL, FINALIZE_INTERVAL)).await;
    }
}

/// Returns the seconds until every member's delay for finalizing an upgrade has passed. Returns `None` if a
/// member is unreachable, runs an older release, or has automatic finalization disabled.
fn longest_wait(statuses: &[PolledMember]) -> Option<u64> {
    supporters(statuses, PROTOCOL_LEVEL).ok()?;
    let mut answers = statuses.iter().flat_map(|it| &it.answer);
    answers.try_fold(0, |longest, it| Some(it.finalizes_in_seconds?.max(longest)))
}

/// Reports whether the upgrade is finalized, and if not, what it waits for. Fails without a quorum, because
/// the other members may already have finalized it.
pub async fn upgrade_status(member: &MemberContext) -> Result<UpgradeStatus> {
    if !is_finalized(&member.store) {
        member.read_barrier().await?;
    }
    let protocol_level = apply::protocol_level(&member.store);
    let mut status = UpgradeStatus {
        finalized: protocol_level >= PROTOCOL_LEVEL,
        protocol_level,
        ..UpgradeStatus::default()
    };
    if !status.finalized {
        let statuses = members::ask_all(member, Default::default()).await?;
        status.finalizes_in_seconds = longest_wait(&statuses);
        if let Err(obstacle) = supporters(&statuses, PROTOCOL_LEVEL) {
            status.obstacle = obstacle.to_string();
        }
    }
    Ok(status)
}

/// Finalizes the upgrade if necessary. Fails with [`Error::Refused`], naming the member that prevents it.
pub async fn finalize(member: &MemberContext) -> Result<()> {
    member.read_barrier().await?;
    // Loop, because the proposal has no effect if a member joined after `ask_all` collected the versions.
    while !is_finalized(&member.store) {
        let statuses = members::ask_all(member, Default::default()).await?;
        raise(member, &statuses, PROTOCOL_LEVEL).await?;
    }
    Ok(())
}

/// Proposes the protocol level `level`. Logs that older releases can no longer join, unless the cluster is
/// being founded.
async fn raise(member: &MemberContext, statuses: &[PolledMember], level: u32) -> Result<()> {
    let members = supporters(statuses, level)?;
    member.propose(Request::SetProtocolLevel(SetProtocolLevel { level, members })).await?;
    if member.has_level(level) && !member.is_founder {
        tracing::info!(
            protocol_level = level,
            "raised the protocol level; kvd releases with a lower level can no longer join"
        );
    }
    Ok(())
}

/// Returns the IDs of all members if each has confirmed that it supports protocol level `level`. Otherwise
/// fails with an error that names a member that has not.
fn supporters(statuses: &[PolledMember], level: u32) -> Result<Vec<u64>> {
    statuses
        .iter()
        .map(|status| {
            let name = member_name(&status.member);
            match &status.answer {
                Ok(answer) if answer.protocol_level >= level => Ok(status.member.id),
                Ok(answer) => Err(format!(
                    "member {name:?} supports level {}; update kvd on it",
                    answer.protocol_level
                )),
                Err(reason) => {
                    Err(format!("member {name:?} did not answer ({reason}); start or remove it"))
                }
            }
        })
        .collect::<Result<_, _>>()
        .map_err(Error::Refused)
}

#[cfg(test)]
mod tests {
    use kvd_api::member_status::MemberStatus;
    use kvd_api::pb::etcdserverpb::Member;

    use super::*;

    fn status(id: u64, level: Option<u32>) -> PolledMember {
        let answer =
            level.map(|protocol_level| MemberStatus { protocol_level, ..MemberStatus::default() });
        PolledMember {
            small_answers_to: None,
            member: Member { id, name: format!("m{id}"), ..Member::default() },
            answer: answer.ok_or_else(|| "cannot connect".to_owned()),
            lacks_vote: false,
            asked: Default::default(),
        }
    }

    #[test]
    fn a_level_needs_the_answer_of_every_member() {
        let with = |level| supporters(&[status(1, Some(2)), status(2, level)], 1);
        assert_eq!(with(Some(1)).expect("both support it"), [1, 2]);
        let refusal = |level| with(level).expect_err("m2 is in the way").to_string();
        assert_eq!(refusal(Some(0)), "member \"m2\" supports level 0; update kvd on it");
        assert_eq!(
            refusal(None),
            "member \"m2\" did not answer (cannot connect); start or remove it"
        );
    }
}
