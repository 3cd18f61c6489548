//! Audits the destination and removes expired objects. The audits let the status report what is really
//! stored, rather than what was sent.
//!
//! Every member audits with its own credentials and keys. The first available member in the upload order also
//! removes expired objects, even while uploads fail, and repairs a broken backup with a new full backup. In
//! an idle cluster it uploads an empty delta whenever a clone or a restored copy could mistake the history
//! for an abandoned one.
//!
//! Clouds bill every page of a listing. So the audit of a long history lists only the deltas of the newest
//! chain, and takes the older ones from the previous audit. All are listed every [`AUDITS_PER_FULL_LISTING`]
//! audits, and before a problem is reported or an object is removed. A folder costs nothing to list, so every
//! audit lists all of it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Audit, Auditor, Catalog, Head, Retention};
use kvd_base::clock::unix_seconds;
use kvd_state::apply;
use kvd_state::error::Result;

use crate::feature::AutoRestore;
use crate::schedule::DELTA_UPLOAD_ACTION;
use crate::status::{AuditOutcome, FullBackupEpoch};
use crate::uploader::{Uploader, head};

/// The audit period is this many upload intervals, clamped to the limits below.
const UPLOAD_INTERVALS_PER_AUDIT: u32 = 6;
const AUDIT_PERIOD_MIN: Duration = Duration::from_secs(2);
const AUDIT_PERIOD_MAX: Duration = Duration::from_secs(60);
/// Lengthens the audit period of a large history, because a listing costs one request per 1,000 objects.
const PERIOD_PER_SEGMENT: Duration = Duration::from_millis(3);
/// Even a year of deltas is audited this often.
const LARGE_AUDIT_PERIOD_MAX: Duration = Duration::from_secs(720);
/// One audit in this many lists the whole history. The others may list only the newest chain of deltas.
const AUDITS_PER_FULL_LISTING: u32 = 120;
/// An audit skips listing the segments before the newest full backup only if there are at least this many. A
/// partial listing needs one request per subfolder, so a smaller history is cheaper to list in full.
const OLD_SEGMENTS_MIN: usize = 3000;
/// The time that the member waits for a missing object to be listed before it repairs the backup. It doubles
/// after each repair that does not help.
const REPAIR_DELAY_MIN: Duration = Duration::from_secs(10);
const REPAIR_DELAY_DOUBLINGS_MAX: u32 = 8;
/// After `--force-new-cluster`, the old cluster's histories are listed once in this many audits.
const AUDITS_PER_ANCESTOR_LISTING: u32 = 60;
/// The interval between surveys of the other histories.
const SURVEY_INTERVAL: Duration = Duration::from_secs(3600);
/// A failed survey is repeated after this many audit periods.
const AUDITS_PER_SURVEY_RETRY: u32 = 5;
/// The interval between warnings that objects cannot be removed.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The cluster's newest upload at the time when an audit first failed, and the time of that audit.
#[derive(Clone, Copy)]
struct UnrestorableHead {
    head: Head,
    since: Instant,
}

/// The state that is carried from one audit of a history to the next.
struct Monitor<'a> {
    uploader: &'a Uploader,
    auditor: Auditor,
    /// Identifies the full backup that was the newest at the last audit.
    epoch: Option<FullBackupEpoch>,
    next_audit_at: Instant,
    /// The last audit's catalog, and the log index from which the next audit must list deltas. `None` forces
    /// a complete listing.
    cached_catalog: Option<(Catalog, u64)>,
    /// Number of audits since the last one that listed everything.
    partial_listing_count: u32,
    has_cleanup_failed: bool,
    unrestorable_head: Option<UnrestorableHead>,
    /// The number of full backups in a row that have not repaired the backup.
    failed_repairs: u32,
    /// The timestamp of the newest object, and when this member first saw it in a listing.
    newest_object_sighting: Option<(i64, Instant)>,
    next_survey_at: Instant,
    next_ancestor_listing_at: Instant,
    warned_at: Option<Instant>,
}

impl Uploader {
    /// Audits and cleans up the history. Never returns.
    pub(crate) async fn monitor(&self) {
        let mut monitor = Monitor::new(self, "");
        loop {
            tokio::time::sleep(self.poll_interval()).await;
            let Some(state) = self.state().ok().filter(|state| self.has_started_history(state))
            else {
                continue;
            };
            if monitor.auditor.history() != state.history {
                monitor = Monitor::new(self, &state.history);
            }
            monitor.audit_if_due(&state).await;
        }
    }

    /// The time between two audits of a small history.
    fn audit_period(&self) -> Duration {
        let unclamped_period = self.settings.interval.saturating_mul(UPLOAD_INTERVALS_PER_AUDIT);
        unclamped_period.clamp(AUDIT_PERIOD_MIN, AUDIT_PERIOD_MAX)
    }
}

impl<'a> Monitor<'a> {
    fn new(uploader: &'a Uploader, history: &str) -> Monitor<'a> {
        Monitor {
            uploader,
            auditor: Auditor::new(&uploader.repository, history),
            epoch: None,
            next_audit_at: Instant::now(),
            cached_catalog: None,
            partial_listing_count: 0,
            has_cleanup_failed: false,
            unrestorable_head: None,
            failed_repairs: 0,
            newest_object_sighting: None,
            next_survey_at: Instant::now(),
            next_ancestor_listing_at: Instant::now(),
            warned_at: None,
        }
    }

    /// Audits and cleans up if the period has elapsed, an audit was requested, or there is a new full backup.
    async fn audit_if_due(&mut self, state: &BackupState) {
        let epoch = FullBackupEpoch::of(state);
        if self.epoch.as_ref() != Some(&epoch) {
            // If the backup was broken, count the new full backup as a failed repair. A successful audit
            // resets the count.
            self.failed_repairs += u32::from(self.unrestorable_head.take().is_some());
            self.epoch = Some(epoch.clone());
        } else if Instant::now() < self.next_audit_at && !self.uploader.backup.status.is_audit_due()
        {
            return;
        }
        let may_write = self.uploader.may_write(state).await;
        if self.uploader.must_leave_history(state).await {
            // Another owner's backup says nothing about this cluster's.
            self.next_audit_at = Instant::now() + AUDIT_PERIOD_MIN;
            return;
        }
        // After a failed audit, check the same upload again instead of the newest one. If the destination's
        // listings lag, the newest upload would be missing at every audit.
        let head =
            self.unrestorable_head.map_or(head(state), |unrestorable_head| unrestorable_head.head);
        // A member that has not caught up cannot tell which revisions its cluster has.
        let backup = &self.uploader.backup;
        self.auditor.set_cluster_revision(match backup.seconds_out_of_contact(state) {
            Some(_) => i64::MAX,
            None => backup.member.store.current_revision(),
        });
        let (catalog, mut audit) = self.audit(head).await;
        // Drop the ranges that start after the last delta. They come from a newer full backup and would be
        // reported as a gap, although the next delta will close that gap.
        if let Ok(Audit { ranges, .. }) = &mut audit
            && let Some(current_range_index) =
                ranges.iter().position(|it| it.last >= state.revision)
            && ranges[current_range_index].first <= state.revision
        {
            ranges.truncate(current_range_index + 1);
        }
        let is_restorable = audit.as_ref().is_ok_and(|audit| audit.problem.is_none());
        let needs_delta = audit.as_ref().is_ok_and(|audit| audit.needs_delta);
        let segment_count = catalog.as_ref().map_or(0, |catalog| catalog.segment_count());
        self.publish_audit(epoch, head, audit, segment_count);
        let Ok(catalog) = catalog else { return };
        let retention = self.retention(&catalog);
        // Only one member writes to the destination.
        let is_in_charge = match (may_write, self.uploader.preceding_uploaders(state)) {
            (Ok(may_write), Some(preceding)) => {
                may_write && self.uploader.are_all_absent(&preceding).await
            }
            (Ok(_), None) => false,
            (Err(error), _) => {
                tracing::warn!(%error, "cannot check the --backup-owner of the backup; trying again");
                false
            }
        };
        let answers_notices = is_in_charge && retention.idle_seconds > 0;
        let has_notice = self.check_other_histories(&catalog, answers_notices).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot list the other clusters' backups in the destination");
            false
        });
        if is_in_charge {
            self.maintain(&catalog, head, retention, needs_delta || has_notice).await;
        }
        if let Err(error) = self.survey_if_due(&catalog, is_restorable).await {
            tracing::debug!(%error, "cannot read the other backup histories in the destination");
        }
    }

    /// Performs the steps of an audit that write to the history.
    async fn maintain(
        &mut self,
        catalog: &Catalog,
        head: Head,
        retention: Retention,
        needs_delta: bool,
    ) {
        if needs_delta {
            let result = self.upload_heartbeat_delta(head).await;
            let status = &self.uploader.backup.status;
            status.record_outcome(&self.uploader.member.metrics, DELTA_UPLOAD_ACTION, &result);
        }
        if let Err(error) = self.notify_ancestors(catalog).await {
            tracing::debug!(%error, "cannot write a notice for the cluster that this one was restored from");
        }
        if let Err(error) = self.clean_up(catalog, head, retention).await
            && self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL)
        {
            // The backup itself still works. The bucket may have a retention lock that forbids deletion.
            tracing::warn!(%error, "expired backup objects cannot be removed; trying again");
            self.warned_at = Some(Instant::now());
        }
    }

    /// Lists the history's objects, skipping old deltas if possible, and checks that `head` can be restored.
    async fn audit(
        &mut self,
        head: Head,
    ) -> (kvd_backup::Result<Catalog>, kvd_backup::Result<Audit>) {
        let (catalog, audit) = if let Some((catalog, audit)) = self.audit_newest_chain(head).await {
            self.partial_listing_count += 1;
            (catalog, Ok(audit))
        } else {
            self.partial_listing_count = 0;
            let history = self.auditor.history();
            let catalog =
                match Catalog::read_for(&self.uploader.repository, history, Some(head.id)).await {
                    Ok(catalog) => catalog,
                    Err(error) => return (Err(error.clone()), Err(error)),
                };
            let audit = self.auditor.audit(&catalog, head).await;
            (catalog, audit)
        };
        if let Ok(Audit { chain_start: Some(start), .. }) = audit
            && !self.uploader.settings.to.is_folder()
        {
            // Start the next listing no later than the last recorded upload, because a delta that is older
            // than the full backup may not have arrived yet.
            let first_index = start.min(head.index);
            let old_segments =
                catalog.segments().iter().filter(|it| it.segment.index < first_index);
            let old_segment_count: usize = old_segments.map(|it| it.count()).sum();
            self.cached_catalog =
                (old_segment_count >= OLD_SEGMENTS_MIN).then(|| (catalog.clone(), first_index));
        }
        (Ok(catalog), audit)
    }

    /// Audits with a partial listing. Returns `None` if a complete listing is due, or after any error or
    /// problem, which the complete audit then reports.
    async fn audit_newest_chain(&mut self, head: Head) -> Option<(Catalog, Audit)> {
        let (previous_catalog, first_index) = self.cached_catalog.take()?;
        if self.partial_listing_count + 1 >= AUDITS_PER_FULL_LISTING
            || self.uploader.backup.status.is_audit_due()
        {
            return None;
        }
        let history = self.auditor.history();
        let catalog = previous_catalog
            .refresh_from(&self.uploader.repository, history, first_index)
            .await
            .ok()??;
        let audit = self.auditor.audit(&catalog, head).await.ok()?;
        (audit.chain_start >= Some(first_index)).then_some((catalog, audit))
    }

    fn schedule_full_listing(&mut self) {
        self.cached_catalog = None;
        self.next_audit_at = Instant::now();
    }

    /// Repeats the checks of other histories that are due. `catalog` is the listing of the cluster's history,
    /// which a restore can choose only if it `is_restorable`.
    async fn survey_if_due(&mut self, catalog: &Catalog, is_restorable: bool) -> Result<()> {
        let period = self.uploader.audit_period();
        let history = self.auditor.history();
        if is_restorable && Instant::now() >= self.next_survey_at {
            self.next_survey_at = Instant::now() + period * AUDITS_PER_SURVEY_RETRY;
            self.uploader.survey(history, catalog).await?;
            self.next_survey_at = Instant::now() + SURVEY_INTERVAL;
        }
        self.uploader.find_predecessors(history, catalog)?;
        if Instant::now() >= self.next_ancestor_listing_at {
            self.uploader.find_lost_writes().await?;
            self.next_ancestor_listing_at = Instant::now() + period * AUDITS_PER_ANCESTOR_LISTING;
        }
        Ok(())
    }

    /// Lists the names of the histories, but only if this member `answers_notices`, somebody has asked for
    /// the status, or a finding ends with the deletion of a history. A change makes the survey due. Returns
    /// true if this member must answer a notice with an upload.
    async fn check_other_histories(
        &mut self,
        catalog: &Catalog,
        answers_notices: bool,
    ) -> Result<bool> {
        let Uploader { backup, repository, settings, .. } = self.uploader;
        let history = self.auditor.history();
        let survey = backup.survey(history);
        let has_finding = !backup.status.lost_writes.lock().is_empty()
            || backup.predecessor_condition(settings).is_bad()
            || settings.auto_restore == AutoRestore::On
                && survey.as_ref().is_some_and(|last| !last.is_chosen);
        let was_reported = backup.status.was_reported.swap(false, Ordering::Relaxed);
        if !answers_notices && !was_reported && !has_finding {
            return Ok(false);
        }
        let mut names = repository.histories().await?;
        names.retain(|name| name != history);
        backup.status.lost_writes.lock().retain(|(name, ..)| names.contains(name));
        if survey.is_some_and(|last| !last.others.iter().map(|other| &other.name).eq(&names)) {
            self.next_survey_at = Instant::now();
        }
        if !answers_notices {
            return Ok(false);
        }
        let notice = repository.last_notice(history, &names).await?;
        Ok(notice.is_some() && notice >= catalog.last_written())
    }

    /// Asks the clusters that this one was restored from to show whether they are alive.
    async fn notify_ancestors(&self, catalog: &Catalog) -> Result<()> {
        for (ancestor, _) in apply::ancestors(&self.uploader.member.store) {
            self.uploader.repository.notify(self.auditor.history(), catalog, &ancestor).await?;
        }
        Ok(())
    }

    /// Shows that the history is in use by uploading a delta, even an empty one. Does nothing if there has
    /// been an upload since `head`.
    async fn upload_heartbeat_delta(&mut self, head: Head) -> Result<()> {
        // Catch up first: a lagging member would mistake its own cluster's uploads for a clone's.
        self.uploader.member.read_barrier().await?;
        let state = self.uploader.state()?;
        if state.link == head.id {
            self.uploader.upload_delta(&state, false).await?;
            self.next_audit_at = self.next_audit_at.min(Instant::now() + AUDIT_PERIOD_MIN);
        }
        Ok(())
    }

    /// Records an audit's result in the backup status, and schedules the next audit.
    fn publish_audit(
        &mut self,
        epoch: FullBackupEpoch,
        head: Head,
        audit: kvd_backup::Result<Audit>,
        segment_count: usize,
    ) {
        let base_period = self.uploader.audit_period();
        let mut period = (PERIOD_PER_SEGMENT * u32::try_from(segment_count).unwrap_or(u32::MAX))
            .clamp(base_period, LARGE_AUDIT_PERIOD_MAX);
        let mut needs_full_backup = audit.as_ref().is_ok_and(|audit| audit.needs_old_key);
        if audit.as_ref().is_ok_and(|audit| audit.problem.is_none()) {
            (self.unrestorable_head, self.failed_repairs) = (None, 0);
        } else {
            // The listing may just be lagging. Audit again soon, and request a full backup only if the
            // problem persists.
            let since = Instant::now();
            let unrestorable_duration = self
                .unrestorable_head
                .get_or_insert(UnrestorableHead { head, since })
                .since
                .elapsed();
            let repair_delay =
                REPAIR_DELAY_MIN * (1 << self.failed_repairs.min(REPAIR_DELAY_DOUBLINGS_MAX));
            needs_full_backup = audit.is_ok() && unrestorable_duration >= repair_delay;
            period = period.min((unrestorable_duration / 4).max(Duration::from_secs(1)));
        }
        self.next_audit_at = Instant::now() + period;
        let is_displaced = audit.as_ref().is_ok_and(|audit| audit.is_displaced);
        self.uploader.backup.status.record_audit(AuditOutcome {
            needs_new_history: needs_full_backup && is_displaced && self.failed_repairs > 0,
            epoch,
            needs_full_backup,
            audit,
        });
    }

    fn retention(&mut self, catalog: &Catalog) -> Retention {
        let last_written_at = catalog.last_written().unwrap_or(0);
        let earlier_sighting =
            self.newest_object_sighting.filter(|(written_at, _)| *written_at == last_written_at);
        let (_, first_seen_at) = *self
            .newest_object_sighting
            .insert(earlier_sighting.unwrap_or((last_written_at, Instant::now())));
        Retention {
            keep: self.uploader.retention_seconds(),
            clock: unix_seconds(),
            idle_seconds: i64::try_from(first_seen_at.elapsed().as_secs()).unwrap_or(0),
        }
    }

    async fn clean_up(
        &mut self,
        catalog: &Catalog,
        head: Head,
        retention: Retention,
    ) -> Result<()> {
        // Delete objects only after a complete listing. If a partial listing shows expired objects, schedule
        // a complete listing instead.
        if self.partial_listing_count == 0 {
            self.has_cleanup_failed = true;
            let expired = self.auditor.expired(catalog, head, retention).await?;
            let objects = self.auditor.clean_up(catalog, &expired).await?;
            self.has_cleanup_failed = false;
            if objects > 0 {
                tracing::info!(objects, "removed expired objects from the backup");
                if let Some((cached_catalog, _)) = &mut self.cached_catalog {
                    cached_catalog.forget(&expired.segments);
                }
                self.next_audit_at = Instant::now();
            }
        } else if !self.has_cleanup_failed
            && !self.auditor.expired(catalog, head, retention).await?.is_empty()
        {
            self.schedule_full_listing();
        }
        Ok(())
    }
}
