//! Audits the destination, so that the status tells what is there and not what was sent, and cleans it up.
//!
//! Every member audits with its own credentials and keys. The member whose turn it is also removes expired
//! objects, whether uploads succeed or not, and repairs a broken backup with a new full one. If the cluster
//! is quiet, it uploads an empty delta when a clone or a restored copy could take the history for abandoned.
//!
//! Clouds bill every page of a listing. So the audit of a long history lists only the deltas of the newest
//! chain, and takes the older ones from the previous audit. All are listed every [`WHOLE_LISTING_AUDITS`]
//! audits, and before a problem is reported or an object is removed.

use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Ancestors, Audit, Auditor, Catalog, Head, Retention};
use kvd_base::clock::unix_seconds;
use kvd_state::apply;
use kvd_state::error::Result;

use crate::schedule::UPLOAD_CHANGES;
use crate::status::{Epoch, Finding};
use crate::uploader::{Uploader, head};

/// Time between two audits, in upload intervals, and its limits.
const INTERVALS: u32 = 6;
const PERIOD_MIN: Duration = Duration::from_secs(2);
const PERIOD_MAX: Duration = Duration::from_secs(60);
/// The period is at least this much for each segment, because a listing costs a request for 1,000 objects.
const PERIOD_PER_SEGMENT: Duration = Duration::from_millis(3);
/// Number of audits after which the older deltas are listed again.
const WHOLE_LISTING_AUDITS: u32 = 120;
/// With fewer old segments than this, one listing of everything takes the fewest requests.
const OLD_SEGMENTS_MIN: usize = 3000;
/// Time for which a destination may list an object late. It doubles with each repair that does not help.
const LISTING_DELAY: Duration = Duration::from_secs(10);
const DOUBLINGS_MAX: u32 = 8;
/// Time between two listings of the parents of a forced cluster, in audits.
const PARENT_AUDITS: u32 = 60;
/// Time between two warnings that objects cannot be removed.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// A head that could not be restored.
#[derive(Clone, Copy)]
struct Suspicion {
    head: Head,
    since: Instant,
}

/// The memory of the audits of one history.
struct Monitor<'a> {
    uploader: &'a Uploader,
    auditor: Auditor,
    /// The epoch of the last audit, and the time of the next one.
    epoch: Option<Epoch>,
    next: Instant,
    /// The catalog of the last audit and the log index from which the next one lists the deltas, unless it
    /// must list them all.
    reusable: Option<(Catalog, u64)>,
    /// Number of audits since the last one that listed everything.
    partial_listings: u32,
    has_cleanup_failed: bool,
    suspicion: Option<Suspicion>,
    /// The number of full backups in a row that have not repaired the backup.
    failed_repairs: u32,
    /// The time of the newest object, and when a listing first had it.
    newest: Option<(i64, Instant)>,
    ancestors: Ancestors,
    next_parent_listing: Instant,
    warned: Option<Instant>,
    /// True once this process has marked the history, which may be older than `--backup-owner`.
    has_set_owner: bool,
}

impl Uploader {
    /// Audits and cleans up the history. Never returns.
    pub(crate) async fn monitor(&self) {
        let mut monitor = Monitor::new(self, "");
        loop {
            tokio::time::sleep(self.poll()).await;
            let Some(state) = self.state().ok().filter(|state| self.has_begun(state)) else {
                continue;
            };
            if monitor.auditor.history() != state.history {
                monitor = Monitor::new(self, &state.history);
            }
            monitor.step(&state).await;
        }
    }

    /// The time between two audits of a small history.
    fn audit_period(&self) -> Duration {
        let intervals = self.settings.interval.saturating_mul(INTERVALS);
        intervals.clamp(PERIOD_MIN, PERIOD_MAX)
    }
}

impl<'a> Monitor<'a> {
    fn new(uploader: &'a Uploader, history: &str) -> Monitor<'a> {
        let answer_time = 2 * uploader.audit_period() + PERIOD_MIN;
        Monitor {
            uploader,
            auditor: Auditor::new(&uploader.repository, history),
            epoch: None,
            next: Instant::now(),
            reusable: None,
            partial_listings: 0,
            has_cleanup_failed: false,
            suspicion: None,
            failed_repairs: 0,
            newest: None,
            ancestors: Ancestors::new(
                &uploader.repository,
                history,
                answer_time.as_secs().cast_signed(),
            ),
            next_parent_listing: Instant::now(),
            warned: None,
            has_set_owner: false,
        }
    }

    /// Audits and cleans up, if that is due.
    async fn step(&mut self, state: &BackupState) {
        let epoch = Epoch::of(state);
        if self.epoch.as_ref() != Some(&epoch) {
            self.failed_repairs += u32::from(self.suspicion.take().is_some());
            self.epoch = Some(epoch.clone());
        } else if Instant::now() < self.next && !self.uploader.backup.status.is_audit_due() {
            return;
        }
        // A newer head could be listed late each time.
        let head = self.suspicion.map_or(head(state), |suspicion| suspicion.head);
        let (catalog, mut audit) = self.audit(head).await;
        // A full backup that is ahead of the deltas follows no gap, because the next delta passes it.
        if let Ok(Audit { ranges, .. }) = &mut audit
            && let Some(current) = ranges.iter().position(|it| it.last >= state.revision)
            && ranges[current].first <= state.revision
        {
            ranges.truncate(current + 1);
        }
        let is_sound = audit.as_ref().is_ok_and(|audit| audit.problem.is_none());
        let needs_delta = audit.as_ref().is_ok_and(|audit| audit.needs_delta);
        let segments = catalog.as_ref().map_or(0, |catalog| catalog.segments().len());
        self.publish(epoch, head, audit, segments);
        self.set_owner().await;
        if let Ok(catalog) = &catalog
            && let Err(error) = self.uploader.find_predecessor(&state.history, catalog).await
        {
            tracing::debug!(%error, "cannot list the other clusters' backups in the destination");
        }
        if let Err(error) = self.find_lost_writes().await {
            tracing::debug!(%error, "cannot check this cluster's earlier backups for writes that \
                --force-new-cluster lost");
        }
        let (Ok(catalog), Some(before)) = (catalog, self.uploader.before(state)) else {
            return;
        };
        let retention = self.retention(&catalog);
        if !self.uploader.are_away(&before).await {
            return;
        }
        if needs_delta || retention.quiet > 0 && self.has_notice(&catalog).await {
            let result = self.show_life(head).await;
            let status = &self.uploader.backup.status;
            status.note(&self.uploader.member.metrics, UPLOAD_CHANGES, &result);
        }
        if let Err(error) = self.clean_up(&catalog, head, retention, is_sound).await
            && self.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL)
        {
            // This is no failure of the backup: a bucket may keep objects for a time.
            tracing::warn!(%error, "expired backup objects cannot be removed; trying again");
            self.warned = Some(Instant::now());
        }
    }

    /// Lists the history, or only its newest chain, and audits it.
    async fn audit(
        &mut self,
        head: Head,
    ) -> (kvd_backup::Result<Catalog>, kvd_backup::Result<Audit>) {
        let (catalog, audit) = if let Some((catalog, audit)) = self.audit_newest_chain(head).await {
            self.partial_listings += 1;
            (catalog, Ok(audit))
        } else {
            self.partial_listings = 0;
            let catalog =
                match Catalog::read(&self.uploader.repository, self.auditor.history()).await {
                    Ok(catalog) => catalog,
                    Err(error) => return (Err(error.clone()), Err(error)),
                };
            let audit = self.auditor.audit(&catalog, head).await;
            (catalog, audit)
        };
        if let Ok(Audit { chain_start: Some(start), .. }) = audit {
            // A delta that precedes the full backup may still be on its way.
            let first = start.min(head.index);
            let old_segments = catalog.segments().partition_point(|it| it.segment.index < first);
            self.reusable = (old_segments >= OLD_SEGMENTS_MIN).then(|| (catalog.clone(), first));
        }
        (Ok(catalog), audit)
    }

    /// Returns `None` if everything must be listed. That is so after any error or problem, which the audit of
    /// the whole listing then reports.
    async fn audit_newest_chain(&mut self, head: Head) -> Option<(Catalog, Audit)> {
        let (previous, first) = self.reusable.take()?;
        if self.partial_listings + 1 >= WHOLE_LISTING_AUDITS
            || self.uploader.backup.status.is_audit_due()
        {
            return None;
        }
        let history = self.auditor.history();
        let catalog =
            previous.read_from(&self.uploader.repository, history, first).await.ok()??;
        let audit = self.auditor.audit(&catalog, head).await.ok()?;
        (audit.chain_start >= Some(first)).then_some((catalog, audit))
    }

    fn list_everything_now(&mut self) {
        self.reusable = None;
        self.next = Instant::now();
    }

    /// Lists the parents of a forced cluster if that is due. In between, it only notices their deletion.
    async fn find_lost_writes(&mut self) -> Result<()> {
        if Instant::now() < self.next_parent_listing {
            return self.uploader.forget_deleted_parents().await;
        }
        self.uploader.find_lost_writes().await?;
        self.next_parent_listing = Instant::now() + self.uploader.audit_period() * PARENT_AUDITS;
        Ok(())
    }

    async fn set_owner(&mut self) {
        if !self.has_set_owner {
            match self.uploader.set_owner(self.auditor.history()).await {
                Ok(()) => self.has_set_owner = true,
                Err(error) => tracing::warn!(%error, "cannot record --backup-owner; trying again"),
            }
        }
    }

    /// Returns true if a restored copy is going to remove this history, unless a newer segment appears.
    async fn has_notice(&self, catalog: &Catalog) -> bool {
        match kvd_backup::last_notice(&self.uploader.repository, self.auditor.history()).await {
            Ok(notice) => notice.is_some() && notice >= catalog.last_written(),
            Err(error) => {
                tracing::debug!(%error, "cannot list the other clusters' backups in the destination");
                false
            }
        }
    }

    /// Uploads a delta after `head`, even an empty one, unless the cluster has uploaded one since.
    async fn show_life(&mut self, head: Head) -> Result<()> {
        // A member that is behind would take the uploads of its own cluster for those of a clone.
        self.uploader.member.read_barrier().await?;
        let state = self.uploader.state()?;
        if state.link == head.id {
            self.uploader.upload_delta(&state, false).await?;
            self.next = self.next.min(Instant::now() + PERIOD_MIN);
        }
        Ok(())
    }

    /// Passes the result of an audit to the status, and sets the time of the next one.
    fn publish(
        &mut self,
        epoch: Epoch,
        head: Head,
        audit: kvd_backup::Result<Audit>,
        segments: usize,
    ) {
        let usual = self.uploader.audit_period();
        let mut period =
            usual.max(PERIOD_PER_SEGMENT * u32::try_from(segments).unwrap_or(u32::MAX));
        let mut needs_full = audit.as_ref().is_ok_and(|audit| audit.needs_old_key);
        if audit.as_ref().is_ok_and(|audit| audit.problem.is_none()) {
            (self.suspicion, self.failed_repairs) = (None, 0);
        } else {
            let since = Instant::now();
            let elapsed = self.suspicion.get_or_insert(Suspicion { head, since }).since.elapsed();
            let delay = LISTING_DELAY * (1 << self.failed_repairs.min(DOUBLINGS_MAX));
            needs_full = audit.is_ok() && elapsed >= delay;
            period = period.min((elapsed / 4).max(Duration::from_secs(1)));
        }
        self.next = Instant::now() + period;
        let is_displaced = audit.as_ref().is_ok_and(|audit| audit.is_displaced);
        self.uploader.backup.status.note_audit(Finding {
            needs_history: needs_full && is_displaced && self.failed_repairs > 0,
            epoch,
            needs_full,
            audit,
        });
    }

    fn retention(&mut self, catalog: &Catalog) -> Retention {
        let written = catalog.last_written().unwrap_or(0);
        let same = self.newest.filter(|(newest, _)| *newest == written);
        let (_, since) = *self.newest.insert(same.unwrap_or((written, Instant::now())));
        Retention {
            keep: self.uploader.keep(),
            clock: unix_seconds(),
            quiet: i64::try_from(since.elapsed().as_secs()).unwrap_or(0),
        }
    }

    async fn clean_up(
        &mut self,
        catalog: &Catalog,
        head: Head,
        retention: Retention,
        is_sound: bool,
    ) -> Result<()> {
        if self.partial_listings == 0 {
            let result = self.auditor.clean_up(catalog, head, retention).await;
            self.has_cleanup_failed = result.is_err();
            if let objects @ 1.. = result? {
                tracing::info!(objects, "removed expired objects from the backup");
                self.list_everything_now();
            }
        } else if !self.has_cleanup_failed
            && self.auditor.has_expired(catalog, head, retention).await?
        {
            self.list_everything_now();
        }
        if is_sound { self.expire_ancestors(catalog, retention).await } else { Ok(()) }
    }

    /// Removes the histories that this cluster was restored from, when they are old and have no cluster.
    async fn expire_ancestors(&mut self, catalog: &Catalog, retention: Retention) -> Result<()> {
        let mut ancestors = apply::ancestors(&self.uploader.member.store);
        ancestors.retain(|(name, _)| name != self.auditor.history());
        for (at, (history, fork)) in ancestors.iter().enumerate() {
            let successor = ancestors.get(at + 1).map(|(name, _)| name.as_str());
            let objects =
                self.ancestors.expire(history, successor, *fork, catalog, retention).await?;
            if objects > 0 {
                tracing::info!(
                    history,
                    objects,
                    "removed the expired backup history that this cluster was restored from"
                );
            }
        }
        Ok(())
    }
}
