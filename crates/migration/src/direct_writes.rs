//! Detects writes that clients send directly to the source cluster. After a cutover, those clients could no
//! longer write.
//!
//! Each member remembers the revisions of the writes that it forwarded, and collects the other members' lists
//! once a second. A copied revision is *direct* if it is not a lease expiry, no member forwarded it, and no
//! forwarded write that could explain it is in flight. The result is not replicated: a member that has missed
//! revisions starts over, and assumes that one of them was direct.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use kvd_api::follow::{DirectWrite, millis};
use kvd_api::member_status::PolledMember;
use kvd_api::pb::kvdpeerpb::StandingRequest;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_base::escape;
use kvd_member::cluster::members;
use kvd_member::limits;
use kvd_mvcc::{RangeOptions, Store};
use kvd_state::apply::Owner;
use kvd_state::error::Result;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::Migration;
use crate::copy::lease_copy::sample_leases;
use crate::forwarding::local_state::FORWARDED_WRITE_AGE_MAX;
use crate::source::{RESPONSE_TIMEOUT, SourceCluster, revision_of};
use crate::steps::{failed, source_error};

/// Interval between checks of newly copied revisions for writes that bypassed this cluster.
const CLASSIFY_INTERVAL: Duration = Duration::from_secs(1);
/// Extra time allowed for the response to a forwarded write, beyond the waits that the members report.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// How long a caller waits for this member to determine whether a revision was a forwarded or a direct write.
const CLASSIFY_TIMEOUT: Duration = Duration::from_secs(6);
/// The limit applies separately to the revisions of direct writes and to those of lease expiries.
const REMEMBERED_REVISIONS_MAX: usize = 1 << 16;
/// Shortest time for which a cutover looks for direct writes.
pub(crate) const OBSERVATION_TIME_MIN: Duration = Duration::from_secs(2);
/// The state in which direct writes are tracked: the source owns the data, and the initial copy is complete.
const OWNER_WHILE_FOLLOWING: Owner = Owner::Source { has_copy: true };

/// What this member knows about writes that bypassed this cluster.
#[derive(Debug, Default)]
pub(crate) struct DirectWriteLog {
    /// The revision up to which this member has finished checking for direct writes.
    classified_revision: i64,
    /// When this member last saw a direct write, or missed revisions that could contain one. `None` if
    /// neither has happened.
    quiet_since: Option<Instant>,
    /// The last direct write: its revision, when it was copied, and its key prefix.
    last: Option<(i64, Instant, String)>,
    /// The most recent revisions that were written directly to the source.
    direct_revisions: VecDeque<i64>,
    /// The most recent revisions caused by an expired or revoked lease.
    expiry_revisions: VecDeque<i64>,
}

impl DirectWriteLog {
    pub(crate) fn last(&self) -> Option<DirectWrite> {
        self.last.as_ref().map(|(revision, time, prefix)| DirectWrite {
            revision: *revision,
            ago_ms: millis(time.elapsed()),
            prefix: prefix.clone(),
        })
    }

    /// Returns the time since the last known or possible direct write, or `None` if there has been none.
    pub(crate) fn quiet_time(&self) -> Option<Duration> {
        self.quiet_since.map(|since| since.elapsed())
    }

    /// Returns the total number of writes and the number of direct writes in the revisions
    /// `first + 1..=last`.
    pub(crate) fn count(&self, first: i64, last: i64) -> (i64, i64) {
        (
            (last - first - count_between(&self.expiry_revisions, first, last)).max(0),
            count_between(&self.direct_revisions, first, last),
        )
    }
}

fn count_between(revisions: &VecDeque<i64>, first: i64, last: i64) -> i64 {
    revisions.iter().map(|it| i64::from((first + 1..=last).contains(it))).sum()
}

fn push_bounded(revisions: &mut VecDeque<i64>, revision: i64) {
    if revisions.len() == REMEMBERED_REVISIONS_MAX {
        revisions.pop_front();
    }
    revisions.push_back(revision);
}

/// Checks the copied revisions for direct writes whenever this cluster is following the source. Never
/// returns.
pub(crate) async fn run(migration: &Migration) {
    loop {
        migration.following.wait_for_owner(|owner| owner == OWNER_WHILE_FOLLOWING).await;
        if let Err(error) = classify(migration).await {
            tracing::debug!(%error, "lost track of which writes went directly to the source cluster; \
                starting over");
            sleep(limits::CHANGE_PAUSE).await;
        }
    }
}

/// Classifies each copied revision as a forwarded write, a direct write or a lease expiry. Returns when this
/// member misses a revision, or the cluster stops following the source.
async fn classify(migration: &Migration) -> Result<()> {
    let member = &migration.member;
    let direct_write_log = &migration.local_state.direct_write_log;
    member.read_barrier().await?;
    let mut unclassified = UnclassifiedRevisions::after(member.store.current_revision());
    direct_write_log.send_modify(|direct_write_log| {
        direct_write_log.classified_revision = unclassified.newest_revision;
        // Assume that the revisions so far include a direct write, unless the store is empty (revision 1).
        direct_write_log.quiet_since = (unclassified.newest_revision > 1).then(Instant::now);
    });
    let mut last_round_at = Instant::now();
    while migration.following.owner() == OWNER_WHILE_FOLLOWING {
        if !unclassified.collect(migration) {
            return Ok(());
        }
        unclassified.classify_deletions(migration).await;
        let polled_at = Instant::now();
        if !unclassified.revisions.is_empty() {
            let statuses = members::ask_all(member, StandingRequest::default()).await?;
            if last_round_at.elapsed() > FORWARDED_WRITE_AGE_MAX / 2 {
                return Err(failed(
                    "polling the members took too long: they may no longer remember which writes they \
                     forwarded to the source cluster",
                ));
            }
            unclassified.remove_forwarded(&statuses);
            let longest_response_wait = longest_wait(&statuses);
            direct_write_log.send_modify(|direct_write_log| {
                unclassified.record_direct_writes(
                    direct_write_log,
                    polled_at,
                    longest_response_wait,
                )
            });
        }
        let oldest_pending = unclassified.revisions.keys().next();
        let classified_revision =
            oldest_pending.map_or(unclassified.newest_revision, |revision| revision - 1);
        direct_write_log.send_modify(|direct_write_log| {
            direct_write_log.classified_revision = classified_revision
        });
        migration.local_state.sweep_renewals();
        last_round_at = polled_at;
        sleep(CLASSIFY_INTERVAL).await;
        // Fail if this member is partitioned, because it would then see revisions too late to classify them.
        member.read_barrier().await?;
    }
    Ok(())
}

/// Returns the longest time for which a member may have waited for the response to a forwarded write.
fn longest_wait(statuses: &[PolledMember]) -> Duration {
    let waits = statuses.iter().map(|it| match &it.answer {
        Ok(answer) => Duration::from_millis(answer.unanswered_ms),
        Err(_) => limits::MEMBER_STATUS_TIMEOUT,
    });
    waits.max().unwrap_or_default().saturating_add(RESPONSE_GRACE)
}

/// Returns the lease of a key at `revision`, or `None` if the key did not exist or the revision cannot be
/// read.
fn lease_at(store: &Store, key: &[u8], revision: i64) -> Option<i64> {
    let options = RangeOptions { revision, ..RangeOptions::default() };
    let pair = store.range(key, b"", &options).ok()?.kvs.pop()?;
    Some(KeyValue::decode(pair).ok()?.lease)
}

/// The copied revisions that are not yet known to be forwarded writes, direct writes or lease expiries.
struct UnclassifiedRevisions {
    /// Maps each revision to the time when it was collected, and its key prefix.
    revisions: BTreeMap<i64, (Instant, String)>,
    /// The revisions that may be lease expiries, because they only deleted keys of a single lease. Each item
    /// is the revision, its first deleted key, and that key's prefix.
    deletions: Vec<(i64, Bytes, String)>,
    /// The last collected revision.
    newest_revision: i64,
}

impl UnclassifiedRevisions {
    fn after(revision: i64) -> UnclassifiedRevisions {
        UnclassifiedRevisions {
            revisions: BTreeMap::new(),
            deletions: Vec::new(),
            newest_revision: revision,
        }
    }

    /// Adds the revisions that were copied since the last call. Returns false if some were missed because
    /// they arrived in a snapshot.
    fn collect(&mut self, migration: &Migration) -> bool {
        let now = Instant::now();
        let previous_newest = self.newest_revision;
        let (arrivals, copied_revision) =
            migration.following.take_arrivals(&migration.member.store);
        for arrival in arrivals.into_iter().filter(|it| it.revision > previous_newest) {
            if arrival.revision != self.newest_revision + 1 {
                break;
            }
            self.newest_revision = arrival.revision;
            match arrival.leased_key {
                Some(key) => self.deletions.push((self.newest_revision, key, arrival.prefix)),
                None => drop(self.revisions.insert(self.newest_revision, (now, arrival.prefix))),
            }
        }
        self.newest_revision >= copied_revision
    }

    /// Classifies each deletion of leased keys: it is a client's write if the lease still exists at the
    /// source, and otherwise an expiry.
    async fn classify_deletions(&mut self, migration: &Migration) {
        let now = Instant::now();
        let deletions = std::mem::take(&mut self.deletions);
        if deletions.is_empty() {
            return;
        }
        let store = &migration.member.store;
        let lease_ids: Vec<Option<i64>> = kvd_raft::run_blocking_in_place(|| {
            deletions.iter().map(|(revision, key, _)| lease_at(store, key, revision - 1)).collect()
        });
        let ids: HashSet<i64> = lease_ids.iter().flatten().copied().collect();
        let request =
            async { sample_leases(&migration.source()?.client, Vec::from_iter(ids)).await };
        // If the source does not answer, treat the deletions as lease expiries, the likelier cause.
        let samples = timeout(RESPONSE_TIMEOUT, request).await.ok().and_then(Result::ok);
        let live_leases: HashSet<i64> = samples
            .into_iter()
            .flatten()
            .filter(|it| it.answer.ttl > 0)
            .map(|it| it.answer.id)
            .collect();
        migration.local_state.direct_write_log.send_modify(|direct_write_log| {
            for ((revision, _, prefix), lease) in deletions.into_iter().zip(lease_ids) {
                if lease.is_some_and(|id| live_leases.contains(&id)) {
                    drop(self.revisions.insert(revision, (now, prefix)))
                } else {
                    push_bounded(&mut direct_write_log.expiry_revisions, revision)
                }
            }
        });
    }

    fn remove_forwarded(&mut self, statuses: &[PolledMember]) {
        for answer in statuses.iter().filter_map(|it| it.answer.as_ref().ok()) {
            for revision in &answer.forwarded_revisions {
                self.revisions.remove(revision);
            }
        }
    }

    /// Records pending revisions as direct writes if they were copied at least `longest_response_wait` before
    /// the members were polled. A newer revision stays pending, because it could belong to a forwarded write
    /// whose response has not arrived.
    fn record_direct_writes(
        &mut self,
        direct_write_log: &mut DirectWriteLog,
        polled_at: Instant,
        longest_response_wait: Duration,
    ) {
        while let Some(oldest_pending) = self.revisions.first_entry()
            && polled_at - oldest_pending.get().0 >= longest_response_wait
        {
            let (revision, (time, prefix)) = oldest_pending.remove_entry();
            push_bounded(&mut direct_write_log.direct_revisions, revision);
            direct_write_log.quiet_since = Some(time);
            direct_write_log.last = Some((revision, time, prefix));
        }
    }
}

/// Waits until all revisions up to `revision` have been checked for direct writes.
///
/// Fails after [`CLASSIFY_TIMEOUT`].
pub(crate) async fn wait_classified(migration: &Migration, revision: i64) -> Result<()> {
    let mut direct_write_log = migration.local_state.direct_write_log.subscribe();
    let wait_for_progress = direct_write_log.wait_for(|log| log.classified_revision >= revision);
    if timeout(CLASSIFY_TIMEOUT, wait_for_progress).await.is_ok() {
        Ok(())
    } else {
        Err(failed(format!(
            "cannot tell whether revision {revision} was written directly to the source cluster, \
             because the copy is behind: try again later"
        )))
    }
}

/// Waits until there has been no direct write for `quiet_for`. Returns early with a description of the write
/// if a direct write occurs after `start_revision`.
///
/// Fails if the source cluster does not answer, or the copy is behind.
pub(crate) async fn wait_until_quiet(
    migration: &Migration,
    source: &SourceCluster,
    start_revision: i64,
    quiet_for: Duration,
) -> Result<Option<String>> {
    let direct_write_log = &migration.local_state.direct_write_log;
    let is_quiet = || direct_write_log.borrow().quiet_time().is_none_or(|it| it >= quiet_for);
    loop {
        let was_quiet = is_quiet();
        if was_quiet {
            wait_classified(migration, revision_of(&source.client).await.map_err(source_error)?)
                .await?
        } else {
            sleep(CLASSIFY_INTERVAL / 4).await
        }
        let last_direct_write = direct_write_log.borrow().last();
        if let Some(DirectWrite { revision, prefix, .. }) =
            last_direct_write.filter(|it| it.revision > start_revision)
        {
            let prefix = escape::line(&prefix);
            return Ok(Some(format!(
                "a write to {prefix} (revision {revision}) did not come through this cluster"
            )));
        }
        if was_quiet && is_quiet() {
            return Ok(None);
        }
    }
}
