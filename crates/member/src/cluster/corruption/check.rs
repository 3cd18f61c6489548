//! Compares HashKV results between members: at startup, periodically, and after compactions.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::{AlarmRequest, AlarmType};
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_base::ids::MemberId;
use kvd_mvcc::HashKv;
use kvd_mvcc::Store;
use kvd_state::error::{Result, StartError};

use super::peers;
use super::tally::{HashVerdict, differing, suspect, verdict};
use crate::replica::context::MemberContext;
use crate::replica::off_thread::off_thread;

/// Compares this member's data with its peers' before it serves clients, ignoring peers that do not respond
/// or are at another revision. Fails with [`StartError::Inconsistent`] if a peer's data differs.
pub async fn initial(member: &MemberContext) -> Result<()> {
    let own_id = format!("{:x}", member.member_id);
    tracing::info!(local_member_id = own_id, "starting initial corruption check");
    let hash_here = hash(&member.store, 0).await?;
    let peers = peers::hashes(member, &hash_here).await?;
    let differing = differing(&hash_here, &peers);
    if differing.is_empty() {
        tracing::info!(
            local_member_id = own_id,
            revision = hash_here.revision,
            answered = peers.iter().filter(|peer| peer.answer.is_ok()).count(),
            "initial corruption checking passed; no corruption"
        );
        return Ok(());
    }
    let ids: Vec<String> = differing.iter().map(|id| format!("{id:x}")).collect();
    tracing::error!(
        local_member_id = own_id,
        revision = hash_here.revision,
        compact_revision = hash_here.compact_revision,
        hash = hash_here.hash,
        peers = ids.join(","),
        "found different hash values from remote peers"
    );
    Err(StartError::Inconsistent { member: member.member_id }.into())
}

/// On the leader, compares all members' hashes every `--corrupt-check-time`. Never returns.
pub fn periodic(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(interval) = member.config.corrupt_check_interval else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(interval).await;
            if !member.raft.is_leader() {
                continue;
            }
            if let Err(error) = check_all(&member).await {
                tracing::warn!(%error, "the corruption check failed");
            }
        }
    })
}

async fn check_all(member: &MemberContext) -> Result<()> {
    let first = hash(&member.store, 0).await?;
    let peers = peers::hashes(member, &first).await?;
    member.read_barrier().await?;
    let then = hash(&member.store, 0).await?;
    let changed = then.revision == first.revision
        && then.compact_revision == first.compact_revision
        && then.hash != first.hash;
    if changed {
        let what = "hashing its data twice at one revision gave different results".to_owned();
        return alarm(member, member.member_id, &what).await;
    }
    if let Some((id, what)) = suspect(&first, &then, &peers) {
        return alarm(member, id, &what).await;
    }
    let checked = peers.iter().filter(|peer| peer.answer.is_ok()).count();
    tracing::info!(
        number_of_peers_checked = checked,
        revision = first.revision,
        "finished peer corruption check"
    );
    Ok(())
}

/// On the leader, compares the hashes of recent compactions every `--compact-hash-check-time`. Never returns.
pub fn compaction(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(interval) = member.config.compact_hash_check_interval else {
            return std::future::pending().await;
        };
        let mut checked = 0;
        loop {
            tokio::time::sleep(interval).await;
            if !member.raft.is_leader() {
                continue;
            }
            if let Err(error) = check_compactions(&member, &mut checked).await {
                tracing::warn!(%error, "the compaction hash check failed");
            }
        }
    })
}

/// Compares the hashes of the newest compaction above revision `checked` that all members have hashed.
async fn check_compactions(member: &MemberContext, checked: &mut i64) -> Result<()> {
    let mut hashes = member.store.compaction_hashes();
    hashes.retain(|hash| hash.revision > *checked);
    for hash_here in hashes.iter().rev() {
        let peers = peers::hashes(member, hash_here).await?;
        if peers.is_empty() {
            continue;
        }
        match verdict(member.member_id, hash_here, &peers) {
            HashVerdict::Same => {
                tracing::info!(
                    revision = hash_here.revision,
                    number_of_peers_checked = peers.len(),
                    "successfully checked hash on whole cluster"
                );
                *checked = hash_here.revision;
                return Ok(());
            }
            HashVerdict::Unknown => {
                tracing::warn!(
                    revision = hash_here.revision,
                    "skipped revision in compaction hash check; was not able to check all peers"
                );
            }
            HashVerdict::Corrupt(members) => {
                let what =
                    format!("its hash at compaction {} is in the minority", hash_here.revision);
                for id in members {
                    alarm(member, id, &what).await?;
                }
                return Ok(());
            }
            HashVerdict::Undecided => {
                let what = format!(
                    "the members' hashes differ at compacted revision {}, and none has a majority",
                    hash_here.revision
                );
                return alarm(member, MemberId::NONE, &what).await;
            }
        }
    }
    Ok(())
}

async fn hash(store: &Store, revision: i64) -> Result<HashKv> {
    off_thread(store, move |store| Ok(store.hash_kv(revision)?)).await
}

/// Raises the CORRUPT alarm for member `id`, unless it is already active. `what` is logged as the reason.
pub(crate) async fn alarm(member: &MemberContext, id: MemberId, what: &str) -> Result<()> {
    let is_raised =
        member.alarms.active().iter().any(|alarm| {
            MemberId(alarm.member_id) == id && alarm.alarm == AlarmType::Corrupt as i32
        });
    if is_raised {
        return Ok(());
    }
    tracing::error!(
        member = format!("{id:x}"),
        what,
        "the members' data differs: raising CORRUPT, which stops writes; find out which member is \
         right, replace the others, and disarm the alarm"
    );
    let request = AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: id.0,
        alarm: AlarmType::Corrupt as i32,
    };
    member.propose(Request::Alarm(request.into())).await?;
    Ok(())
}
