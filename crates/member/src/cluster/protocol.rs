//! Raises the cluster's protocol level, if all members support it: at its founding, when a command needs it,
//! and to finalize an upgrade.
//!
//! An upgrade is *finalized* when the cluster has the newest level, which releases below it refuse. Each
//! member counts the wait from its own start. So the wait needs no stored time, and begins again after a
//! rollback.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::health::member_name;
use kvd_api::pb::kvdcommandpb::SetProtocolLevel;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdpb::UpgradeStatus;
use kvd_api::standing::Standing;
use kvd_api::{PROTOCOL_LEVEL, ROLLBACK_LEVEL};
use kvd_mvcc::Store;
use kvd_state::apply;
use kvd_state::error::{Error, Result};
use tokio::time::sleep;

use super::members;
use crate::replica::context::MemberContext;

/// Time between two questions to the founders.
const FOUNDING_INTERVAL: Duration = Duration::from_millis(200);
/// Longest time between two checks if an upgrade is due to be finalized.
const FINALIZE_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the task is aborted.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        tokio::join!(
            start_at_newest(&member),
            finalize_when_due(&member),
            serve_requests(Arc::clone(&member))
        );
    })
}

/// Waits for a leader. Returns true if the cluster begins with this start of the member.
///
/// A first member that comes late, or has lost its disk, also starts as a founder. But its empty log wins no
/// election, and it finds the writes of the others.
async fn is_new_cluster(member: &MemberContext) -> bool {
    let mut status = member.raft.subscribe();
    if !member.level_requests.is_founder || status.wait_for(|it| it.leader.is_some()).await.is_err()
    {
        return false;
    }
    member.raft.is_leader()
        || member.read_barrier().await.is_ok() && member.store.current_revision() <= 1
}

/// Gives a new cluster the newest level once all founders answer, so that no feature needs all of them later.
/// An older founder keeps the level down, because its upgrade must leave a way back.
async fn start_at_newest(member: &MemberContext) {
    if !is_new_cluster(member).await {
        return;
    }
    let mut level = PROTOCOL_LEVEL;
    while apply::protocol_level(&member.store) < level {
        let standings = members::ask_all(member, Default::default()).await.unwrap_or_default();
        let answers = standings.iter().flat_map(|it| &it.answer);
        level = answers.map(|it| it.protocol_level).fold(level, u32::min);
        if level < ROLLBACK_LEVEL {
            return;
        }
        if member.raft.is_leader()
            && !standings.is_empty()
            && let Err(error) = propose_level(member, &standings, level).await
        {
            tracing::debug!(%error, "the new cluster is below the newest protocol level; trying again");
        }
        sleep(FOUNDING_INTERVAL).await;
    }
}

fn is_finalized(store: &Store) -> bool {
    apply::protocol_level(store) >= PROTOCOL_LEVEL
}

/// Has the leader finalize the upgrade once the wait of every member is over.
async fn finalize_when_due(member: &MemberContext) {
    let Some(wait) = member.config.auto_finalize_after else {
        return;
    };
    sleep(wait).await;
    while !is_finalized(&member.store) {
        if member.raft.is_leader()
            && let Ok(standings) = members::ask_all(member, Default::default()).await
            && longest_wait(&standings) == Some(0)
            && let Err(error) = raise(member, &standings, PROTOCOL_LEVEL).await
        {
            tracing::warn!(%error, "cannot finalize the upgrade; trying again");
        }
        sleep(wait.clamp(FOUNDING_INTERVAL, FINALIZE_INTERVAL)).await;
    }
}

/// Returns the seconds until all members agree to finalize. `None` if one is silent, is older or never
/// agrees.
fn longest_wait(standings: &[Standing]) -> Option<u64> {
    supporters(standings, PROTOCOL_LEVEL).ok()?;
    let mut answers = standings.iter().flat_map(|it| &it.answer);
    answers.try_fold(0, |longest, it| Some(it.finalizes_in_seconds?.max(longest)))
}

/// Returns the state of the upgrade.
///
/// Errors: there is no quorum, so the others may have finalized it.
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
        let standings = members::ask_all(member, Default::default()).await?;
        status.finalizes_in_seconds = longest_wait(&standings);
        if let Err(obstacle) = supporters(&standings, PROTOCOL_LEVEL) {
            status.obstacle = obstacle.to_string();
        }
    }
    Ok(status)
}

/// Finalizes the upgrade, unless it is finalized.
///
/// Errors: [`Error::Refused`] with the member that is in the way.
pub async fn finalize(member: &MemberContext) -> Result<()> {
    member.read_barrier().await?;
    // The command has no effect if a member was added since the question.
    while !is_finalized(&member.store) {
        let standings = members::ask_all(member, Default::default()).await?;
        raise(member, &standings, PROTOCOL_LEVEL).await?;
    }
    Ok(())
}

/// Serves this member's requests for a higher level. Never returns.
async fn serve_requests(member: Arc<MemberContext>) {
    let mut requests = member.level_requests.wanted.subscribe();
    loop {
        let level = *requests.borrow_and_update();
        if level > apply::protocol_level(&member.store) {
            let raised = match members::standings(&member).await {
                // A feature of a new cluster may ask before `start_at_newest` has finished.
                Ok(standings) if member.level_requests.is_founder => {
                    propose_level(&member, &standings, level).await
                }
                Ok(standings) => raise(&member, &standings, level).await,
                Err(error) => Err(error),
            };
            *member.level_requests.obstacle.lock() = raised.err().map(|error| error.to_string());
        }
        // `member` has the sender, so this cannot fail.
        let _ = requests.changed().await;
    }
}

async fn propose_level(member: &MemberContext, standings: &[Standing], level: u32) -> Result<()> {
    let members = supporters(standings, level)?;
    member.propose(Request::SetProtocolLevel(SetProtocolLevel { level, members })).await?;
    Ok(())
}

/// Raises the level of an upgraded cluster, and logs that this rules out a rollback.
async fn raise(member: &MemberContext, standings: &[Standing], level: u32) -> Result<()> {
    propose_level(member, standings, level).await?;
    if apply::protocol_level(&member.store) >= level {
        tracing::info!(
            protocol_level = level,
            "raised the protocol level; kvd releases with a lower level can no longer join"
        );
    }
    Ok(())
}

/// Returns the IDs of all members if each has confirmed `level`.
///
/// Errors: [`Error::Refused`] with the first member that has not.
fn supporters(standings: &[Standing], level: u32) -> Result<Vec<u64>> {
    standings
        .iter()
        .map(|standing| {
            let name = member_name(&standing.member);
            match &standing.answer {
                Ok(answer) if answer.protocol_level >= level => Ok(standing.member.id),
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
    use kvd_api::pb::etcdserverpb::Member;
    use kvd_api::standing::MemberStatus;

    use super::*;

    fn standing(id: u64, level: Option<u32>) -> Standing {
        let answer =
            level.map(|protocol_level| MemberStatus { protocol_level, ..MemberStatus::default() });
        Standing {
            member: Member { id, name: format!("m{id}"), ..Member::default() },
            answer: answer.ok_or_else(|| "cannot connect".to_owned()),
            lacks_vote: false,
            asked: Default::default(),
        }
    }

    #[test]
    fn a_level_needs_the_answer_of_every_member() {
        let with = |level| supporters(&[standing(1, Some(2)), standing(2, level)], 1);
        assert_eq!(with(Some(1)).expect("both support it"), [1, 2]);
        let refusal = |level| with(level).expect_err("m2 is in the way").to_string();
        assert_eq!(refusal(Some(0)), "member \"m2\" supports level 0; update kvd on it");
        assert_eq!(
            refusal(None),
            "member \"m2\" did not answer (cannot connect); start or remove it"
        );
    }
}
