//! Compares the logical digest of this member with those of the others, every few seconds.
//!
//! Each member judges only itself. It asks all others for their digest at its own applied index, and counts
//! each digest as a vote. Members that are unreachable, or too far ahead or behind, abstain. Learners'
//! votes only break a tie.
//!
//! | If the member's digest has | then the member |
//! |---|---|
//! | fewer votes than another | stops, sets its store aside, and fetches the majority's |
//! | more votes than any other | continues |
//! | as many votes as another (a *tie*) | serves no data, checks its files, and raises CORRUPT if all pass |
//!
//! A store that 0.2.0 or earlier has compacted may lack a
//! [replaced key](kvd_mvcc::Store::has_kept_replaced_key), so a member that has kept one wins a tie.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::Member;
use kvd_api::pb::kvdpeerpb::integrity_client::IntegrityClient;
use kvd_api::pb::kvdpeerpb::{DigestReply, DigestRequest, StoreDigest};
use kvd_base::ids::{LogIndex, MemberId};
use kvd_base::tasks;
use kvd_mvcc::LogicalDigest;
use kvd_state::apply;
use kvd_state::datadir::damage::{Damage, DamageKind};
use kvd_state::error::Result;
use tokio::time::{sleep, timeout};

use super::Monitor;
use super::scrub::{Speed, finding, scrub};
use crate::cluster::corruption;
use crate::replica::context::MemberContext;
use crate::replica::off_thread::off_thread;

/// Delay before the first comparison. It doubles after each one, up to [`INTERVAL`].
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const INTERVAL: Duration = Duration::from_secs(4);
/// How long a member that is asked for its data's hash at a log index waits to apply that index. After that,
/// it replies without a hash.
const APPLY_WAIT: Duration = Duration::from_secs(1);
/// Normally a repair counts as successful once the member's data matches its peers'. If that comparison is
/// disabled, it counts as successful once the member has run for this long.
const PROBATION: Duration = Duration::from_secs(60);
/// CORRUPT is raised after this many comparisons in a row in which the members' data differs and no version
/// has a majority. One is not enough, because the deciding member may just have failed to reply.
const TIES_MAX: u32 = 3;

/// How the hash of this member's data compares with those of its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DigestVerdict {
    /// No comparison was possible, for example because no peer returned a hash of its data.
    Unknown,
    /// All hashes that were returned match. `is_complete` is true if every peer returned one.
    Same {
        is_complete: bool,
    },
    Majority,
    Minority,
    /// This member's hash and a different hash are each reported by equally many members. `is_checked` is
    /// true if every peer that replied has verified the checksums of its own files.
    Tie {
        is_checked: bool,
    },
}

/// The hash of one member's data, with the facts that decide how much it counts when members disagree.
#[derive(Clone, Copy, Debug)]
struct Vote {
    digest: StoreDigest,
    is_learner: bool,
    is_checked: bool,
    /// Whether a compaction on the member has kept a key that kvd 0.2.0 would have lost through a bug, which
    /// changes the hash.
    has_kept_replaced_key: bool,
}

/// Periodically compares a hash of this member's data with its peers'. Returns only when this member is in
/// the minority or finds damage in its files.
pub fn run(monitor: Arc<Monitor>) -> BoxFuture<'static, Damage> {
    Box::pin(async move {
        let member = &monitor.member;
        if member.config.scrub_interval.is_none() {
            sleep(PROBATION).await;
            monitor.confirm_repairs().await;
            return std::future::pending().await;
        }
        let mut pause = FIRST_PAUSE;
        let mut ties = 0;
        let mut agreed_index = LogIndex(0);
        loop {
            sleep(pause).await;
            pause = INTERVAL.min(2 * pause);
            let index = member.raft.applied_index();
            if index == agreed_index {
                continue;
            }
            let verdict = compare(member, index).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot compare this member's data with its peers");
                DigestVerdict::Unknown
            });
            let previous = std::mem::replace(&mut *monitor.verdict.lock(), verdict);
            // The data is in dispute if no hash has a majority. An existing dispute also outlasts one round
            // in which no comparison was possible.
            let is_tied = matches!(
                (previous, verdict),
                (_, DigestVerdict::Tie { .. })
                    | (DigestVerdict::Tie { .. }, DigestVerdict::Unknown)
            );
            member
                .tie
                .is_on
                .send_if_modified(|was_tied| std::mem::replace(was_tied, is_tied) != is_tied);
            ties = match verdict {
                DigestVerdict::Tie { is_checked: true } => ties + 1,
                _ => 0,
            };
            match verdict {
                DigestVerdict::Unknown => {}
                DigestVerdict::Same { is_complete: true } => agreed_index = index,
                DigestVerdict::Same { .. } | DigestVerdict::Majority => {}
                DigestVerdict::Minority => return concede(member, index).await,
                DigestVerdict::Tie { .. } => {
                    if let Err(error) = handle_tie(&monitor, ties).await {
                        match finding(&error) {
                            Some(damage) => return damage,
                            None => {
                                tracing::warn!(%error, "the members' data differs, and no majority agrees")
                            }
                        }
                    }
                }
            }
            if matches!(verdict, DigestVerdict::Same { .. } | DigestVerdict::Majority) {
                member.tie.is_checked.store(false, Ordering::Relaxed);
                monitor.confirm_repairs().await;
            }
        }
    })
}

/// Returns the damage of a member that was outvoted at the log entry `index`.
async fn concede(member: &MemberContext, index: LogIndex) -> Damage {
    // The repair keeps the store, but not the log. The member serves until this returns, hence the timeout.
    let flush = timeout(INTERVAL, off_thread(&member.store, |store| Ok(store.flush()?))).await;
    if !matches!(flush, Ok(Ok(()))) {
        tracing::warn!(?flush, "cannot flush the outvoted store, so it may lack its last writes");
    }
    Damage::new(
        DamageKind::Minority,
        format!("the members' data hashes differ after log entry {index}"),
    )
}

async fn handle_tie(monitor: &Arc<Monitor>, ties: u32) -> Result<()> {
    let member = &monitor.member;
    if !member.tie.is_checked.load(Ordering::Relaxed) {
        tracing::warn!(
            "the members' data differs, and no majority agrees: checking this member's files"
        );
        scrub(monitor, Speed::Full).await?;
        member.tie.is_checked.store(true, Ordering::Relaxed);
    }
    if ties >= TIES_MAX {
        let what = "the members' data hashes differ, and none has a majority";
        corruption::alarm(member, MemberId::NONE, what).await?;
    }
    Ok(())
}

async fn compare(member: &MemberContext, index: LogIndex) -> Result<DigestVerdict> {
    let members = apply::members(&member.store)?;
    let (own, others): (Vec<Member>, Vec<Member>) =
        members.into_iter().partition(|it| MemberId(it.id) == member.member_id);
    let Some(own) = own.first() else {
        return Ok(DigestVerdict::Unknown);
    };
    if others.is_empty() {
        return Ok(DigestVerdict::Unknown);
    }
    let asking = others.iter().map(|other| ask(member, other, index));
    let (reply, votes) = tokio::join!(answer(member, index), tasks::join_all(asking));
    let Some(own) = vote(own, reply?) else {
        return Ok(DigestVerdict::Unknown);
    };
    let verdict = verdict(own, &votes);
    if verdict == DigestVerdict::Minority {
        tracing::error!(index = index.0, ?own, others = ?votes, "this member's data hash is in the minority");
    }
    Ok(verdict)
}

async fn ask(member: &MemberContext, other: &Member, index: LogIndex) -> Option<Vote> {
    let peer = member.node.peer(MemberId(other.id))?;
    let address = Some(member.address(MemberId(other.id)));
    let asking = async {
        let mut client = IntegrityClient::new(peer.accepted().await?);
        client.digest(DigestRequest { address, index: index.0 }).await
    };
    let reply = timeout(APPLY_WAIT + member.config.election_timeout, asking).await;
    vote(other, reply.ok()?.ok()?.into_inner())
}

fn vote(member: &Member, reply: DigestReply) -> Option<Vote> {
    Some(Vote {
        digest: reply.digest?,
        is_learner: member.is_learner,
        is_checked: reply.is_checked,
        has_kept_replaced_key: reply.has_kept_replaced_key(),
    })
}

/// Returns a hash of this member's data as of log entry `index`. The reply has no hash if the member is too
/// far ahead of that entry or behind it. Fails if the store cannot be read.
pub async fn answer(member: &MemberContext, index: LogIndex) -> Result<DigestReply> {
    let digest = match timeout(APPLY_WAIT, member.raft.wait_applied(index)).await {
        Ok(Ok(())) => {
            off_thread(&member.store, move |store| Ok(store.logical_digest(index.0)?)).await?
        }
        _ => None,
    };
    Ok(DigestReply {
        digest: digest.map(|LogicalDigest { revision, compacted, keys, tables, history }| {
            StoreDigest { revision, compacted, keys, tables, history }
        }),
        is_checked: member.tie.is_checked.load(Ordering::Relaxed),
        has_kept_replaced_key: Some(member.store.has_kept_replaced_key()),
    })
}

/// Decides whether this member's data hash is in the majority. `None` stands for a peer without a usable
/// hash.
fn verdict(own: Vote, others: &[Option<Vote>]) -> DigestVerdict {
    let votes = || others.iter().flatten();
    let weight = |digest: StoreDigest| {
        let mut same = votes().chain([&own]).filter(|vote| vote.digest == digest);
        (
            same.clone().filter(|vote| !vote.is_learner).count(),
            same.clone().count(),
            same.any(|vote| vote.has_kept_replaced_key),
        )
    };
    let rivals = votes().filter(|vote| vote.digest != own.digest);
    match rivals.map(|vote| weight(vote.digest)).max() {
        None if votes().next().is_none() => DigestVerdict::Unknown,
        None => DigestVerdict::Same { is_complete: others.iter().all(Option::is_some) },
        Some(rival) if rival > weight(own.digest) => DigestVerdict::Minority,
        Some(rival) if rival < weight(own.digest) => DigestVerdict::Majority,
        Some(_) => DigestVerdict::Tie { is_checked: votes().all(|vote| vote.is_checked) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict for the first member. Each letter is a member's digest: capitals are voters, lower
    /// case are learners, and `-` abstains. `K` has kept a replaced key.
    fn judge(members: &str) -> DigestVerdict {
        let votes: Vec<_> = members
            .chars()
            .map(|letter| {
                (letter != '-').then(|| Vote {
                    digest: StoreDigest {
                        keys: letter.to_ascii_lowercase().into(),
                        ..StoreDigest::default()
                    },
                    is_learner: letter.is_lowercase(),
                    is_checked: true,
                    has_kept_replaced_key: letter == 'K',
                })
            })
            .collect();
        verdict(votes[0].expect("the member itself"), &votes[1..])
    }

    #[test]
    fn the_minority_is_wrong_and_silent_members_abstain() {
        let tie = DigestVerdict::Tie { is_checked: true };
        for (members, expected) in [
            ("AAA", DigestVerdict::Same { is_complete: true }),
            ("AA-", DigestVerdict::Same { is_complete: false }),
            ("A--", DigestVerdict::Unknown),
            ("ABB", DigestVerdict::Minority),
            ("AAB", DigestVerdict::Majority),
            ("AB-", tie),
            ("ABC", tie),
            ("AK-", DigestVerdict::Minority),
            ("AAK", DigestVerdict::Majority),
            ("AABB-", tie),
            ("ABB--", DigestVerdict::Minority),
            ("aB", DigestVerdict::Minority),
            ("Abb", DigestVerdict::Majority),
            ("ABb", DigestVerdict::Minority),
        ] {
            assert_eq!(judge(members), expected, "{members}");
        }
    }
}
