//! Finds the writes that reach the source cluster directly. A cutover would shut their clients out.
//!
//! Each member knows the revisions of the writes that it has forwarded. Once a second, every member asks all
//! for them. A copied revision is *direct* if it ends no lease, no member names it, and no member still waits
//! for a response that could. The result is not replicated: a member that has missed revisions begins again,
//! and assumes that one of them was direct.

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
use crate::copy::lease_copy::sample;
use crate::forwarding::notes::FORWARDED_AGE_MAX;
use crate::source::{ANSWER_WAIT, SourceCluster, revision_of};
use crate::steps::{failed, source_error};

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time for the response to a forwarded write on a member that does not tell its unanswered ones.
const ANSWER_GRACE: Duration = Duration::from_millis(500);
/// Time for which a caller waits until a revision is classified.
const CLASSIFY_WAIT: Duration = Duration::from_secs(6);
/// Number of direct revisions, and of expiries, that are remembered.
const REMEMBERED_MAX: usize = 1 << 16;
/// Shortest time for which a cutover looks for direct writes.
pub(crate) const OBSERVE_MIN: Duration = Duration::from_secs(2);
/// The owner while revisions are copied one by one.
const FOLLOWED: Owner = Owner::Source { has_copy: true };

/// The classified revisions.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// All revisions up to this one are classified or were missed.
    classified: i64,
    /// The time of the last revision that is direct or was missed. `None` if there is none.
    quiet_since: Option<Instant>,
    /// The last direct write: its revision, the time of its copy, and its prefix.
    last: Option<(i64, Instant, String)>,
    /// The last direct revisions.
    direct: VecDeque<i64>,
    /// The last revisions that ended a lease.
    expiries: VecDeque<i64>,
}

impl Ledger {
    pub(crate) fn last(&self) -> Option<DirectWrite> {
        self.last.as_ref().map(|(revision, time, prefix)| DirectWrite {
            revision: *revision,
            ago_ms: millis(time.elapsed()),
            prefix: prefix.clone(),
        })
    }

    /// Returns the time for which there was no direct write, or `None` if there never was one.
    pub(crate) fn quiet_time(&self) -> Option<Duration> {
        self.quiet_since.map(|since| since.elapsed())
    }

    /// Counts the writes after the revision `first` up to `last`, and the direct ones among them.
    pub(crate) fn count(&self, first: i64, last: i64) -> (i64, i64) {
        (
            (last - first - count_between(&self.expiries, first, last)).max(0),
            count_between(&self.direct, first, last),
        )
    }
}

fn count_between(revisions: &VecDeque<i64>, first: i64, last: i64) -> i64 {
    revisions.iter().map(|it| i64::from((first + 1..=last).contains(it))).sum()
}

fn remember(revisions: &mut VecDeque<i64>, revision: i64) {
    if revisions.len() == REMEMBERED_MAX {
        revisions.pop_front();
    }
    revisions.push_back(revision);
}

/// Classifies the copied revisions whenever this cluster follows. Never returns.
pub(crate) async fn run(migration: &Migration) {
    loop {
        migration.following.wait_for_owner(|owner| owner == FOLLOWED).await;
        if let Err(error) = classify(migration).await {
            tracing::debug!(%error, "lost track of which writes went directly to the source cluster; \
                starting over");
            sleep(limits::CHANGE_PAUSE).await;
        }
    }
}

/// Classifies revisions until this member has missed one, or the copy has ended.
async fn classify(migration: &Migration) -> Result<()> {
    let member = &migration.member;
    let ledger = &migration.notes.ledger;
    member.read_barrier().await?;
    let mut pending = Pending::after(member.store.current_revision());
    ledger.send_modify(|ledger| {
        ledger.classified = pending.newest;
        // The first revision is that of an empty store.
        ledger.quiet_since = (pending.newest > 1).then(Instant::now);
    });
    let mut last_round = Instant::now();
    while migration.following.owner() == FOLLOWED {
        if !pending.collect(migration) {
            return Ok(());
        }
        pending.sort_deletions(migration).await;
        let asked_at = Instant::now();
        // The first answer of an older member is the base of its count.
        if !pending.revisions.is_empty() || pending.counted.is_none() {
            let statuses = members::ask_all(member, StandingRequest::default()).await?;
            if last_round.elapsed() > FORWARDED_AGE_MAX / 2 {
                return Err(failed(
                    "polling the members took too long: they may no longer remember which writes they \
                     forwarded to the source cluster",
                ));
            }
            pending.remove_forwarded(&statuses);
            let waited = longest_wait(&statuses);
            ledger.send_modify(|ledger| pending.settle(ledger, asked_at, waited));
        }
        let oldest = pending.revisions.keys().next();
        let classified = oldest.map_or(pending.newest, |revision| revision - 1);
        ledger.send_modify(|ledger| ledger.classified = classified);
        migration.notes.sweep_renewals();
        last_round = asked_at;
        sleep(INTERVAL).await;
        // A member that is cut off gets its revisions late.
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
    waits.max().unwrap_or_default().saturating_add(ANSWER_GRACE)
}

/// Returns the lease of a key at `revision`, or `None` if that is compacted.
fn lease_at(store: &Store, key: &[u8], revision: i64) -> Option<i64> {
    let options = RangeOptions { revision, ..RangeOptions::default() };
    let pair = store.range(key, b"", &options).ok()?.kvs.pop()?;
    Some(KeyValue::decode(pair).ok()?.lease)
}

/// The copied revisions that are not classified.
struct Pending {
    /// Each with the time when it was collected, and its prefix.
    revisions: BTreeMap<i64, (Instant, String)>,
    /// The revisions that only deleted keys of one lease, each with the first key and its prefix.
    deletions: Vec<(i64, Bytes, String)>,
    /// The last collected revision.
    newest: i64,
    /// The number of forwarded writes that are accounted for, of members that tell only a number.
    counted: Option<u64>,
}

impl Pending {
    fn after(revision: i64) -> Pending {
        Pending {
            revisions: BTreeMap::new(),
            deletions: Vec::new(),
            newest: revision,
            counted: None,
        }
    }

    /// Takes the new revisions. Returns false if some are missing, because they came with a snapshot.
    fn collect(&mut self, migration: &Migration) -> bool {
        let now = Instant::now();
        let known = self.newest;
        let (arrivals, copied) = migration.following.take_arrivals(&migration.member.store);
        for arrival in arrivals.into_iter().filter(|it| it.revision > known) {
            if arrival.revision != self.newest + 1 {
                break;
            }
            self.newest = arrival.revision;
            match arrival.leased_key {
                Some(key) => self.deletions.push((self.newest, key, arrival.prefix)),
                None => drop(self.revisions.insert(self.newest, (now, arrival.prefix))),
            }
        }
        self.newest >= copied
    }

    /// Takes each deletion for a write if its lease lives on at the source cluster, or else for an expiry.
    async fn sort_deletions(&mut self, migration: &Migration) {
        let now = Instant::now();
        let deletions = std::mem::take(&mut self.deletions);
        if deletions.is_empty() {
            return;
        }
        let store = &migration.member.store;
        let leases: Vec<Option<i64>> = kvd_raft::let_others_run(|| {
            deletions.iter().map(|(revision, key, _)| lease_at(store, key, revision - 1)).collect()
        });
        let ids: HashSet<i64> = leases.iter().flatten().copied().collect();
        let asking = async { sample(&migration.source()?.client, Vec::from_iter(ids)).await };
        // Without an answer, an expiry is the likely cause.
        let samples = timeout(ANSWER_WAIT, asking).await.ok().and_then(Result::ok);
        let living: HashSet<i64> = samples
            .into_iter()
            .flatten()
            .filter(|it| it.answer.ttl > 0)
            .map(|it| it.answer.id)
            .collect();
        migration.notes.ledger.send_modify(|ledger| {
            for ((revision, _, prefix), lease) in deletions.into_iter().zip(leases) {
                if lease.is_some_and(|id| living.contains(&id)) {
                    drop(self.revisions.insert(revision, (now, prefix)))
                } else {
                    remember(&mut ledger.expiries, revision)
                }
            }
        });
    }

    fn remove_forwarded(&mut self, statuses: &[PolledMember]) {
        let mut total = 0;
        for answer in statuses.iter().filter_map(|it| it.answer.as_ref().ok()) {
            for revision in &answer.forwarded_revisions {
                self.revisions.remove(revision);
            }
            if answer.protocol_level == 0 {
                total += answer.passed_on;
            }
        }
        let mut counted = self.counted.map_or(total, |counted| counted.min(total));
        while counted < total && self.revisions.pop_first().is_some() {
            counted += 1;
        }
        self.counted = Some(counted);
    }

    /// Moves the revisions to `ledger` that were copied more than `waited` before the members were asked.
    fn settle(&mut self, ledger: &mut Ledger, asked_at: Instant, waited: Duration) {
        while let Some(oldest) = self.revisions.first_entry()
            && asked_at - oldest.get().0 >= waited
        {
            let (revision, (time, prefix)) = oldest.remove_entry();
            remember(&mut ledger.direct, revision);
            ledger.quiet_since = Some(time);
            ledger.last = Some((revision, time, prefix));
        }
    }
}

/// Waits until all revisions up to `revision` are classified.
///
/// Fails if that takes too long.
pub(crate) async fn wait_classified(migration: &Migration, revision: i64) -> Result<()> {
    let mut ledger = migration.notes.ledger.subscribe();
    let classified = ledger.wait_for(|ledger| ledger.classified >= revision);
    if timeout(CLASSIFY_WAIT, classified).await.is_ok() {
        Ok(())
    } else {
        Err(failed(format!(
            "cannot tell whether revision {revision} was written directly to the source cluster, \
             because the copy is behind: try again later"
        )))
    }
}

/// Waits until the last direct write is `quiet_for` old. Returns early, with its description, at a direct
/// write after the revision `first`.
///
/// Fails if the source cluster does not answer, or the copy is behind.
pub(crate) async fn wait_quiet(
    migration: &Migration,
    source: &SourceCluster,
    first: i64,
    quiet_for: Duration,
) -> Result<Option<String>> {
    let ledger = &migration.notes.ledger;
    let is_quiet = || ledger.borrow().quiet_time().is_none_or(|it| it >= quiet_for);
    loop {
        let was_quiet = is_quiet();
        if was_quiet {
            wait_classified(migration, revision_of(&source.client).await.map_err(source_error)?)
                .await?
        } else {
            sleep(INTERVAL / 4).await
        }
        let last = ledger.borrow().last();
        if let Some(DirectWrite { revision, prefix, .. }) = last.filter(|it| it.revision > first) {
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
