//! The results of scrubs, comparisons and repairs, as health conditions and metrics.

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use kvd_api::health::{Condition, ConditionName, DATA_MISMATCH_REMEDY};
use kvd_base::amounts::{counted, size};
use kvd_base::clock::unix_seconds;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use kvd_mvcc::Store;
use kvd_state::apply;
use kvd_state::datadir::damage::{Checks, DamageKind};
use kvd_state::datadir::outvoted;
use kvd_state::datadir::spare::{self, Peer};
use kvd_state::error::Result;
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;

use super::compare::DigestVerdict;
use crate::replica::context::MemberContext;
use crate::replica::health::Reporter;
use crate::replica::off_thread::blocking;

/// How long the `damage` health condition stays bad after damage was found or repaired, in seconds.
const RECENT: i64 = 3600;
/// The periodic verification of all files is reported as overdue after `2 * --scrub-interval` plus this time.
const SCRUB_GRACE: Duration = Duration::from_secs(12 * 3600);
/// Minimum time between checks for a change in the members' URLs.
const SPARE_INTERVAL: Duration = Duration::from_secs(1);
/// Time between checks whether the operator has removed an outvoted store.
const OUTVOTED_INTERVAL: Duration = Duration::from_secs(1);

/// Collects the results of file verification, data comparisons with peers, and repairs, and reports them as
/// health conditions.
pub struct Monitor {
    pub(super) member: Arc<MemberContext>,
    pub(super) checks: Mutex<Checks>,
    pub(super) verdict: Mutex<DigestVerdict>,
    /// When all files were last verified (scrubbed), or when the process started if they have not been yet.
    pub(super) scrubbed: Mutex<Instant>,
    /// The size of the store that was set aside, or 0 if there is none.
    outvoted_bytes: Mutex<Result<u64>>,
}

impl Monitor {
    pub fn new(member: Arc<MemberContext>) -> Arc<Monitor> {
        let checks = Checks::load(&member.config);
        Arc::new(Monitor {
            checks: Mutex::new(checks),
            verdict: Mutex::new(DigestVerdict::Unknown),
            scrubbed: Mutex::new(Instant::now()),
            outvoted_bytes: Mutex::new(outvoted::size(&member.config)),
            member,
        })
    }

    /// Notices when the operator removes the store that was set aside. Never returns.
    pub fn watch_outvoted_store(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while !matches!(*self.outvoted_bytes.lock(), Ok(0)) {
                tokio::time::sleep(OUTVOTED_INTERVAL).await;
                let member = Arc::clone(&self.member);
                let bytes = blocking(move || outvoted::size(&member.config)).await;
                *self.outvoted_bytes.lock() = bytes;
            }
            std::future::pending().await
        })
    }

    fn outvoted_store(&self) -> Option<Condition> {
        let config = &self.member.config;
        let size = match &*self.outvoted_bytes.lock() {
            Ok(0) => return None,
            Ok(bytes) => size(*bytes),
            Err(error) => error.to_string(),
        };
        let cause = format!(
            "the data of {} differed from the majority's, and was set aside in {} ({size})",
            config.name,
            outvoted::path(config).display()
        );
        Some(Condition::bad(ConditionName::OutvotedStore, cause, outvoted::remedy(config) + "."))
    }

    /// Updates the record of damage found and repairs made, in memory and in the `member/checks` file, and
    /// returns it. `change` also receives the current Unix time in seconds. Blocks.
    pub(super) fn update(&self, change: impl FnOnce(&mut Checks, i64)) -> Checks {
        Checks::update(&self.member.config, |checks, now| {
            let mut in_memory = self.checks.lock();
            if checks.findings + checks.repairs <= in_memory.findings + in_memory.repairs {
                // The `member/checks` file may have been deleted, so continue from the in-memory counts of
                // damage and repairs unless the file's counts are higher.
                checks.clone_from(&in_memory);
            }
            change(checks, now);
            in_memory.clone_from(checks);
        })
    }

    /// Records that the last repair succeeded, so that a later repair starts without a backoff.
    pub(super) async fn confirm_repairs(self: &Arc<Self>) {
        if self.checks.lock().unconfirmed_repairs == 0 {
            return;
        }
        let monitor = Arc::clone(self);
        let confirm = move || Ok(monitor.update(|checks, _| checks.unconfirmed_repairs = 0));
        if let Err(error) = blocking(confirm).await {
            tracing::warn!(%error, "cannot record that the repair succeeded");
        }
    }

    fn lost_writes(&self) -> Option<Condition> {
        let time = self.checks.lock().started_from_copy?;
        let text = format!(
            "{} started at {} from files that were copied while it ran: acknowledged writes may be lost",
            self.member.config.name,
            date(time)
        );
        let remedy = "Restart the clients that have seen later revisions than the store now has. If you \
                      did not restore these files from a copy, the disk has lost writes: replace it.";
        Some(if (0..RECENT).contains(&(unix_seconds() - time)) {
            Condition::bad(ConditionName::Damage, text, remedy)
        } else {
            Condition::good_with_note(ConditionName::Damage, text)
        })
    }

    fn scrub(&self, interval: Duration) -> Condition {
        let name = &self.member.config.name;
        if self.scrubbed.lock().elapsed() > interval.saturating_mul(2).saturating_add(SCRUB_GRACE) {
            return Condition::bad(
                ConditionName::Scrub,
                format!("the scrub (file verification) of {name} is overdue"),
                "Search the member's log for \"scrub\".",
            );
        }
        match self.checks.lock().last_scrub {
            Some(time) => Condition::good_with_note(
                ConditionName::Scrub,
                format!("the last scrub of {name} ended at {}", date(time)),
            ),
            None => {
                Condition::unknown(ConditionName::Scrub, format!("{name} has not finished a scrub"))
            }
        }
    }

    fn comparison(&self) -> Condition {
        const NAME: ConditionName = ConditionName::SameData;
        let name = &self.member.config.name;
        match *self.verdict.lock() {
            DigestVerdict::Same { .. } | DigestVerdict::Majority => Condition::good(NAME),
            DigestVerdict::Unknown => Condition::unknown(
                NAME,
                format!("the data of {name} has not been compared with that of another member"),
            ),
            DigestVerdict::Minority | DigestVerdict::Tie { .. } => Condition::bad(
                NAME,
                format!("the data of {name} differs from that of other members"),
                DATA_MISMATCH_REMEDY,
            ),
        }
    }

    /// Reports the most recent damage as a health condition. It gives only the kind of damage, because the
    /// details may contain user names.
    fn damage(&self) -> Condition {
        let name = &self.member.config.name;
        let checks = self.checks.lock();
        let Some((found, kind)) = checks.last_finding else {
            return Condition::good(ConditionName::Damage);
        };
        let repair = checks.last_repair.filter(|repaired| *repaired >= found);
        let text = format!(
            "{name} found at {} that {kind}{}; its damage record so far: {} and {}",
            date(found),
            repair.map_or_else(String::new, |time| format!(", and repaired it at {}", date(time))),
            counted(checks.findings, "finding"),
            counted(checks.repairs, "repair"),
        );
        // An outvoted store has its own condition, and is no sign of bad hardware.
        if kind != DamageKind::Minority
            && (0..RECENT).contains(&(unix_seconds() - repair.unwrap_or(found)))
        {
            Condition::bad(
                ConditionName::Damage,
                text,
                "No manual repair is needed. Check the member's disk and memory, and replace them if \
                 this happens again. The line \"found damage\" in its log has the details.",
            )
        } else {
            Condition::good_with_note(ConditionName::Damage, text)
        }
    }
}

impl Reporter for Monitor {
    fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::from_iter(self.lost_writes());
        if conditions.is_empty() || self.checks.lock().last_finding.is_some() {
            conditions.push(self.damage());
        }
        conditions.extend(self.outvoted_store());
        if let Some(interval) = self.member.config.scrub_interval {
            conditions.push(self.scrub(interval));
            let has_peers = !peers(&self.member.store, self.member.member_id).is_empty();
            conditions.extend(has_peers.then(|| self.comparison()));
        }
        conditions
    }

    fn collect_metrics(&self) {
        set_metrics(&self.member.metrics, &self.checks.lock());
    }
}

pub(super) fn set_metrics(metrics: &Metrics, checks: &Checks) {
    for (counter, count) in
        [(&metrics.damage_findings, checks.findings), (&metrics.repairs, checks.repairs)]
    {
        counter.inc_by(count.saturating_sub(counter.get()));
    }
    metrics.last_scrub.set(checks.last_scrub.unwrap_or(0));
    metrics.last_finding.set(checks.last_finding.map_or(0, |(time, _)| time));
}

/// Keeps the other members' URLs and the incarnation up to date in the `member/spare` file, so that a repair
/// has them even if the store is unreadable. Never returns.
pub fn keep_spare(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut status = member.raft.subscribe();
        let mut saved = None;
        loop {
            let incarnation = apply::incarnation(&member.store, member.member_id);
            let current = (peers(&member.store, member.member_id), incarnation);
            if knows_its_peers(&member) {
                if saved.as_ref() != Some(&current) {
                    let saving = Arc::clone(&member);
                    match tasks::spawn_blocking(move || save_spare(&saving)).await {
                        Ok(Ok(())) => saved = Some(current),
                        failure => {
                            tracing::debug!(
                                ?failure,
                                "cannot save the members' URLs for use in a repair; trying again"
                            )
                        }
                    }
                }
                tokio::time::sleep(SPARE_INTERVAL).await;
            }
            if status.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    })
}

/// Rewrites `member/spare`, the file with the other members' URLs, if it is missing, damaged or outdated.
/// Blocks, and fails on an I/O error.
pub(super) fn save_spare(member: &MemberContext) -> Result<()> {
    if knows_its_peers(member) {
        let peers = peers(&member.store, member.member_id);
        let incarnation = apply::incarnation(&member.store, member.member_id);
        spare::update(&member.config.member_dir(), peers, incarnation)
    } else {
        Ok(())
    }
}

/// Returns false while the store's member list is known to be incomplete: before it includes this member, and
/// while a founder replays the time when it was alone. A member that really is alone also leads.
fn knows_its_peers(member: &MemberContext) -> bool {
    let members = apply::members(&member.store).unwrap_or_default();
    members.iter().any(|record| record.id == member.member_id.0)
        && (members.len() > 1 || member.status().leader == Some(member.member_id))
}

fn peers(store: &Store, own_id: MemberId) -> Vec<Peer> {
    let members = apply::members(store).unwrap_or_default();
    let others = members.into_iter().filter(|it| MemberId(it.id) != own_id);
    others.map(|it| Peer { id: it.id, urls: it.peer_ur_ls }).collect()
}

fn date(seconds: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs());
    humantime::format_rfc3339_seconds(time).to_string()
}
