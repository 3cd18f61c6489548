//! Compares the copy with the old cluster, by the hash of the whole history.
//!
//! That reads everything on both sides. So a follower of the old cluster is asked, and the pause until the
//! next comparison grows with the time that one takes.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use kvd_mvcc::HashKv;
use tokio::time::sleep;

use super::compaction::follow_compaction;
use super::old_cluster::{OldCluster, revision_of};
use super::steps::failed;
use crate::error::{Error, Result};
use crate::member::context::MemberContext;
use crate::member::off_thread::off_thread;

/// Time limit for the hash of the old cluster.
const HASH_WAIT: Duration = Duration::from_secs(600);
/// Most tries, if a compaction comes in between.
const TRIES: usize = 5;
/// Time until the first comparison, and the shortest time between two.
const FIRST: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_secs(600);
/// Part of the time that comparisons may take.
const SHARE: u32 = 100;

/// Compares again and again while this cluster follows. Never returns.
pub(super) async fn regularly(core: &MemberContext, old: &OldCluster) {
    let mut pause = FIRST;
    loop {
        sleep(pause).await;
        if core.following.state().phase() != Phase::Following {
            continue;
        }
        let started = Instant::now();
        match compare(core, old).await {
            Err(error) => tracing::warn!(%error, "the copy of the other cluster is not confirmed"),
            Ok(()) => tracing::debug!("the copy equals the other cluster"),
        }
        pause = INTERVAL_MIN.max(started.elapsed() * SHARE);
    }
}

/// Compares the whole history with that of the old cluster. A difference stays in the notes of this member.
///
/// Errors: [`Error::Follow`] names the first revision that differs, or the reason why nothing can be
/// compared.
pub(super) async fn compare(core: &MemberContext, old: &OldCluster) -> Result<()> {
    let (client, member) = follower(old).await?;
    for _ in 0..TRIES {
        follow_compaction(core, client).await?;
        // The question also makes the member apply what the copy has.
        let revision = core
            .store
            .current_revision()
            .min(revision_of(client).await?);
        match is_equal(core, client, member, revision).await? {
            None => {}
            Some(true) => {
                core.passed_on.difference.lock().clear();
                return Ok(());
            }
            Some(false) => {
                let (equal, first) = narrow(core, client, member, revision).await?;
                let difference = format!(
                    "the copy differs from the old cluster between the revisions {equal} and {first}: begin \
                     again with empty data directories"
                );
                tracing::error!("{difference}");
                difference.clone_into(&mut core.passed_on.difference.lock());
                return Err(failed(difference));
            }
        }
    }
    Err(failed(
        "the hashes could not be compared, because the old cluster was just compacted: try again after its \
         next write",
    ))
}

/// Compares the history up to `revision`. Returns `None` if the two sides are compacted differently, or the
/// old one has not reached the revision.
async fn is_equal(
    core: &MemberContext,
    client: &Client,
    member: &str,
    revision: i64,
) -> Result<Option<bool>> {
    let theirs = match client
        .with_timeout(HASH_WAIT)
        .hash_kv(member, revision)
        .await
    {
        Err(error) if error.wire().is_some() => return Ok(None),
        answer => answer?,
    };
    // If the last compaction was at this revision, some releases of etcd tell the hash of that.
    let hashing = off_thread(&core.store, move |store| {
        Ok([store.hash_history(revision)?, store.hash_kv(revision)?])
    });
    let copied = match hashing.await {
        Err(Error::Store(kvd_mvcc::Error::Compacted { .. })) => return Ok(None),
        copied => copied?,
    };
    let is_comparable = |copied: &HashKv| copied.compact_revision == theirs.compact_revision;
    let copied = copied.into_iter().find(is_comparable);
    Ok(copied.map(|copied| copied.hash == theirs.hash))
}

/// Looks for the first revision that differs. `first` does. Returns the last one that is known to be equal,
/// and the first one that is known to differ. They are further apart if a compaction comes in between.
async fn narrow(
    core: &MemberContext,
    client: &Client,
    member: &str,
    mut first: i64,
) -> Result<(i64, i64)> {
    let mut equal = core.store.compacted_revision().max(0);
    while equal + 1 < first {
        let middle = equal + (first - equal) / 2;
        match is_equal(core, client, member, middle).await? {
            Some(true) => equal = middle,
            Some(false) => first = middle,
            None => break,
        }
    }
    Ok((equal, first))
}

/// Returns a member of the old cluster that answers, with its endpoint: if possible not the leader.
async fn follower(old: &OldCluster) -> Result<(&Client, &str)> {
    let questions = old.members.iter().map(|member| async move {
        let endpoint = member.endpoints().next()?;
        revision_of(member).await.ok()?;
        let status = member.status(endpoint).await.ok()?;
        Some((
            status.header?.member_id == status.leader,
            (member, endpoint),
        ))
    });
    let answers = join_all(questions).await.into_iter().flatten();
    let best = answers.min_by_key(|(is_leader, _)| *is_leader);
    Ok(best
        .ok_or_else(|| failed("no member of the old cluster answers"))?
        .1)
}
