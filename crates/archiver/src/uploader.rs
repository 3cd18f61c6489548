//! Uploads deltas and full backups, and records them in the Raft log.
//!
//! Each upload ends with a log entry that updates the replicated [`BackupState`], so any member can continue
//! where another stopped.
//!
//! Concurrent uploads by two members are harmless; see [`kvd_backup`].
//!
//! A member that ran an older release, or received a snapshot from one, has no backup state. It asks the
//! other members for the state before it starts a new history.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::{BackupState, SetClusterVersion};
use kvd_backup::{Head, Repository, Segment};
use kvd_base::clock::unix_seconds;
use kvd_base::ids::MemberId;
use kvd_member::cluster::members;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::blocking;
use kvd_state::apply::{self, Applied, commands};
use kvd_state::error::{Error, Result};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use crate::feature::{Backup, Settings};
use crate::schedule::BackupJob;
use crate::threads::Threads;
use crate::upload::{self, FullBackup, UploadContext};
use crate::upload_rate::ThrottledStore;

/// The maximum number of attempts at a state update or an upload, either of which can conflict with another
/// member's.
const ATTEMPTS_MAX: usize = 5;
/// A full backup of a store up to this size is spooled to a temporary file, if the disk has room.
const SPOOL_BYTES_MAX: u64 = 256 << 20;
/// How long a stopping member tries to record its last delta in the log. The quorum may already be gone.
const FINAL_RECORD_TIMEOUT: Duration = Duration::from_millis(500);
/// After a failed upload, a running compaction is given this long to finish before the next attempt.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(30);
/// The pauses between checks for a new object, because a destination's listings may lag.
pub(crate) const LISTING_RETRY_DELAYS: [Duration; 4] = [
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];

/// The state shared by a member's backup tasks, which upload, audit and verify.
pub(crate) struct Uploader {
    pub(crate) backup: Arc<Backup>,
    pub(crate) member: Arc<MemberContext>,
    pub(crate) settings: Settings,
    /// The destination, wrapped in a [`ThrottledStore`] that limits the upload rate.
    pub(crate) repository: Repository,
    pub(crate) runtime: Handle,
    pub(crate) stop: CancellationToken,
    /// One lock per kind of job, so that this member runs at most one delta upload, one full backup and one
    /// verification at a time.
    delta_upload_lock: Mutex<()>,
    pub(crate) full_upload_lock: Arc<Mutex<()>>,
    pub(crate) verification_lock: Mutex<()>,
}

/// The full backup that starts a chain. The log has recorded it, but it is not uploaded.
struct ChainStart {
    full_backup: FullBackup,
    history: String,
    _full_upload_guard: OwnedMutexGuard<()>,
}

/// Returns the ID and log index of the newest uploaded segment, according to `state`.
pub(crate) fn head(state: &BackupState) -> Head {
    Head { id: state.link, index: state.index }
}

/// Returns a copy of `state` that records that `member` has uploaded `segment`.
fn state_after_upload(state: &BackupState, segment: &Segment, member: MemberId) -> BackupState {
    BackupState {
        link: segment.id,
        index: segment.index,
        revision: segment.revision,
        seconds: segment.seconds,
        uploaded: unix_seconds(),
        member: member.0,
        ..state.clone()
    }
}

impl Uploader {
    /// Creates an uploader. Its requests to the destination are cancelled when `threads` is dropped.
    pub(crate) fn new(backup: Arc<Backup>, settings: Settings, threads: &Threads) -> Uploader {
        let stop = threads.stop.clone();
        let repository = &settings.repository;
        let bytes_per_second = settings.rate;
        Uploader {
            repository: repository.wrap_objects(|objects| {
                Arc::new(ThrottledStore::new(objects, bytes_per_second, threads))
            }),
            member: Arc::clone(&backup.member),
            backup,
            settings,
            stop,
            runtime: threads.handle().clone(),
            delta_upload_lock: Mutex::new(()),
            full_upload_lock: Arc::default(),
            verification_lock: Mutex::new(()),
        }
    }

    /// Returns the replicated backup state.
    pub(crate) fn state(&self) -> Result<BackupState> {
        apply::backup(&self.member.store)
    }

    /// See [`Backup::has_started_history`].
    pub(crate) fn has_started_history(&self, state: &BackupState) -> bool {
        self.backup.has_started_history(state)
    }

    /// The length of the retention window. `None` keeps everything.
    pub(crate) fn retention_seconds(&self) -> Option<i64> {
        self.settings.keep.map(|keep| i64::try_from(keep.as_secs()).unwrap_or(i64::MAX))
    }

    pub(crate) fn upload_context(&self, history: &str) -> UploadContext {
        UploadContext {
            member: Arc::clone(&self.member),
            repository: self.repository.clone(),
            history: history.to_owned(),
            runtime: self.runtime.clone(),
            stop: self.stop.clone(),
        }
    }

    /// Uploads the changes since `state`. If this member has already compacted some of them, it leaves the
    /// upload to another member. If no other member is left to try (`is_last_candidate`), it accepts a gap in
    /// the backup and uploads a full backup instead.
    pub(crate) async fn upload_delta(
        &self,
        state: &BackupState,
        is_last_candidate: bool,
    ) -> Result<()> {
        let _guard = self.delta_upload_lock.lock().await;
        if !self.may_write(state).await? {
            return Ok(());
        }
        if self.state()?.link != state.link {
            return Ok(()); // another upload was faster
        }
        // Before continuing another member's history, check that this member can see it. A `file://`
        // destination may be a separate disk on each member, and deltas spread over several disks could not
        // be restored.
        if MemberId(state.member) != self.member.member_id
            && !self.is_history_listed(&state.history).await?
        {
            tracing::warn!(
                history = state.history,
                member = format!("{:x}", state.member),
                "starting a new backup history, because this member's destination does not contain the \
                 history that another member uploads to. Set --backup-to to a destination that all \
                 members share"
            );
            return self.begin_chain_beside_deltas(state, true).await;
        }
        if self.state()?.link != state.link {
            return Ok(()); // another member has uploaded during the listing
        }
        // If a forced cutover from etcd skipped revisions, no member has them, so there is no point in
        // leaving the upload to another member.
        let is_last_candidate =
            is_last_candidate || apply::has_skipped_after(&self.member.store, state.revision)?;
        let (segment, bytes) = match self.write_delta(state).await {
            Err(Error::Store(kvd_mvcc::Error::Compacted { compacted, .. }))
                if !is_last_candidate =>
            {
                tracing::debug!(
                    after = state.revision,
                    compacted,
                    "this member has already compacted revisions that are not backed up, so another \
                     member must upload them"
                );
                self.backup.status.mark_stuck(state);
                // Probe the destination, because returning success during an outage would clear the reported
                // failure.
                self.repository.histories().await?;
                return Ok(());
            }
            Err(Error::Store(kvd_mvcc::Error::Compacted { compacted, .. })) => {
                tracing::warn!(
                    after = state.revision,
                    compacted,
                    "a compaction removed changes before they were in the backup: the revisions between \
                     `after` and `compacted` cannot be restored; starting a new full backup"
                );
                return self.begin_chain_beside_deltas(state, false).await;
            }
            written => written?,
        };
        self.record_delta(&segment, bytes).await
    }

    /// Uploads deltas until the backup contains every change up to the log index `index`. Returns the
    /// resulting backup state.
    pub(crate) async fn upload_through(&self, index: u64) -> Result<BackupState> {
        for _ in 0..ATTEMPTS_MAX {
            let state = self.state()?;
            if state.index >= index || !self.member.store.has_changed(state.revision, state.index) {
                return Ok(state);
            }
            self.upload_delta(&state, false).await?;
        }
        Err(Error::Internal("this member cannot upload its last changes to the backup".to_owned()))
    }

    /// Uploads the remaining changes at shutdown. A restore finds them even if the upload cannot be recorded
    /// in the log.
    pub(crate) async fn upload_last_delta(&self) -> Result<()> {
        let _guard = self.delta_upload_lock.lock().await;
        let state = self.state()?;
        if !self.has_started_history(&state) {
            return Err(Error::Backup("the first full backup has not started".to_owned()));
        }
        if !self.member.store.has_changed(state.revision, state.index) {
            return Ok(());
        }
        self.check_may_write(&state).await?;
        if MemberId(state.member) != self.member.member_id
            && !self.repository.histories().await?.contains(&state.history)
        {
            return Err(Error::Backup(format!(
                "this member's backup destination does not contain the cluster's backup history {}: \
                 give all members the same --backup-to",
                state.history
            )));
        }
        // Another member may have uploaded during the listing. Newer changes on top of an older parent would
        // look like the upload of a clone.
        let state = Some(self.state()?).filter(|it| it.history == state.history).unwrap_or(state);
        if !self.member.store.has_changed(state.revision, state.index) {
            return Ok(());
        }
        let (segment, bytes) = self.write_delta(&state).await?;
        let is_noted = matches!(
            tokio::time::timeout(FINAL_RECORD_TIMEOUT, self.record_delta(&segment, bytes)).await,
            Ok(Ok(()))
        );
        tracing::info!(
            revision = segment.revision,
            is_noted,
            "uploaded the last changes to the backup"
        );
        Ok(())
    }

    /// Runs an upload. After a destination error, waits for any running compaction to finish. Uploads block
    /// compactions, so immediate retries could delay a compaction for the whole outage.
    async fn run_upload<T: Send + 'static>(
        &self,
        upload: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let outcome = blocking(upload).await;
        if matches!(outcome, Err(Error::Repository(_))) {
            let deadline = Instant::now() + COMPACTION_WAIT_MAX;
            while self.member.store.is_removing_records() && Instant::now() < deadline {
                tokio::time::sleep(self.poll_interval()).await;
            }
        }
        outcome
    }

    async fn write_delta(&self, state: &BackupState) -> Result<(Segment, u64)> {
        let store = self.member.store.clone();
        let previous_state = state.clone();
        let upload_context = self.upload_context(&state.history);
        let (segment, bytes) = self
            .run_upload(move || upload::write_delta(&store, &previous_state, &upload_context))
            .await?;
        self.member.metrics.backup_uploaded.inc_by(bytes);
        Ok((segment, bytes))
    }

    async fn record_delta(&self, segment: &Segment, bytes: u64) -> Result<()> {
        let own_id = self.member.member_id;
        self.update_state(|state| {
            // Another member may have uploaded the same changes first.
            (state.link == segment.parent).then(|| BackupState {
                part_bytes: state.part_bytes + bytes,
                ..state_after_upload(state, segment, own_id)
            })
        })
        .await
        .map(drop)
    }

    /// Returns true if the destination contains the history. Retries for a while, because listings may lag.
    async fn is_history_listed(&self, name: &String) -> Result<bool> {
        for pause in LISTING_RETRY_DELAYS {
            if self.repository.histories().await?.contains(name) {
                return Ok(true);
            }
            tokio::time::sleep(pause).await;
        }
        Ok(self.repository.histories().await?.contains(name))
    }

    /// Starts a history. If this member has no backup state but another member does, adopts that state
    /// instead.
    pub(crate) async fn begin_history(&self, state: &BackupState) -> Result<()> {
        // A member of 0.11.0 may have added this member's label since it was read.
        if self.backup.has_foreign_history(state) && self.claim(&state.history).await? {
            return Ok(());
        }
        if state.number > 0 {
            return self.upload_first_backup(state).await;
        }
        let statuses = members::statuses(&self.member).await?;
        let states =
            statuses.iter().filter_map(|other| other.answer.as_ref().ok()?.backup.as_ref());
        match states.max_by_key(|state| state.number) {
            Some(newest) if newest.number > 0 => self
                .update_state(|state| (state.number == 0).then(|| newest.clone()))
                .await
                .map(drop),
            _ => self.upload_first_backup(state).await,
        }
    }

    async fn upload_first_backup(&self, state: &BackupState) -> Result<()> {
        match self.begin_chain(state, true).await? {
            Some(start) => self.upload_chain_start(start).await,
            None => Ok(()),
        }
    }

    /// Begins a chain, and leaves its full backup to another task. If the deltas waited for that upload, the
    /// next compaction could open another gap.
    async fn begin_chain_beside_deltas(
        &self,
        state: &BackupState,
        is_new_history: bool,
    ) -> Result<()> {
        if let Some(start) = self.begin_chain(state, is_new_history).await?
            && let Some(uploader) = self.backup.uploader()
        {
            self.runtime.spawn(self.stop.clone().run_until_cancelled_owned(async move {
                let result = uploader.upload_chain_start(start).await;
                let metrics = &uploader.member.metrics;
                uploader.backup.status.record_outcome(metrics, BackupJob::Full.name(), &result);
            }));
        }
        Ok(())
    }

    async fn upload_chain_start(&self, start: ChainStart) -> Result<()> {
        self.finish_full_backup(start.full_backup, &start.history).await
    }

    /// Records the full backup that starts a new history, or a new chain after a gap, so that deltas can
    /// follow while the caller uploads it. Returns `None` if another upload was faster.
    async fn begin_chain(
        &self,
        previous_state: &BackupState,
        is_new_history: bool,
    ) -> Result<Option<ChainStart>> {
        let guard = Arc::clone(&self.full_upload_lock).lock_owned().await;
        if self.state()?.link != previous_state.link {
            return Ok(None);
        }
        // A new history gets a new name, because members that were split off from this cluster may continue
        // to write under the old name.
        let (history, parent) = if is_new_history {
            (Repository::new_history(), 0)
        } else {
            (previous_state.history.clone(), previous_state.link)
        };
        if let Some(owner) = &self.settings.owner
            && is_new_history
        {
            self.repository.set_owner(&history, owner).await?;
        }
        let full_backup = self.begin_full_backup(previous_state, parent).await?;
        let segment = full_backup.segment;
        let own_id = self.member.member_id;
        let is_chain_recorded = self
            .update_state(|state| {
                let mut next_state = state_after_upload(state, &segment, own_id);
                // Discard the last verification's result, which concerned another destination or owner, or
                // the cluster before `--force-new-cluster`.
                if !self.has_started_history(state) || self.backup.has_foreign_history(state) {
                    next_state.proved = 0;
                    next_state.proved_revision = 0;
                    next_state.proof_failure.clear();
                }
                (state.link == previous_state.link).then(|| BackupState {
                    history: history.clone(),
                    place: self.settings.to.to_string(),
                    part_bytes: 0,
                    full_revision: segment.revision,
                    full_uploaded: 0,
                    full_bytes: 0,
                    oldest: self.backup.restorable_until(state),
                    ..next_state
                })
            })
            .await?;
        if !is_chain_recorded {
            return Ok(None); // another member was faster
        }
        tracing::info!(
            history,
            revision = segment.revision,
            "starting the continuous backup with a full backup"
        );
        Ok(Some(ChainStart { full_backup, history, _full_upload_guard: guard }))
    }

    /// Uploads an additional full backup without interrupting the deltas. `scheduled_from` is the state in
    /// which the backup became due: if another full backup has finished since then, this does nothing.
    pub(crate) async fn upload_full(&self, scheduled_from: Option<&BackupState>) -> Result<()> {
        let _guard = self.full_upload_lock.lock().await;
        let state = self.state()?;
        if scheduled_from
            .is_some_and(|previous_state| state.full_uploaded != previous_state.full_uploaded)
            || !self.may_write(&state).await?
        {
            return Ok(());
        }
        let full_backup = self.begin_full_backup(&state, state.link).await?;
        self.finish_full_backup(full_backup, &state.history).await
    }

    async fn begin_full_backup(
        &self,
        previous_state: &BackupState,
        parent: u64,
    ) -> Result<FullBackup> {
        // Check that the destination responds before reading the whole store, which is expensive.
        self.repository.histories().await?;
        self.member.store.set_backup_paused(false);
        let store = self.member.store.clone();
        let previous_state = previous_state.clone();
        let key_id = self.repository.keys().current();
        blocking(move || FullBackup::begin(&store, &previous_state, parent, key_id)).await
    }

    async fn finish_full_backup(&self, full_backup: FullBackup, history: &str) -> Result<()> {
        let segment = full_backup.segment;
        let upload_context = self.upload_context(history);
        let space = &self.member.space;
        let store_bytes = self.member.store.size_in_use();
        let member_dir = self.member.config.member_dir();
        // Spooling the backup to a temporary file lets compactions resume during the upload. A large store
        // skips the file if its quota has room for the revisions that accumulate until the upload ends.
        let has_spare_quota =
            u64::try_from(self.member.config.quota()).map_or(true, |it| store_bytes < it / 2);
        let should_spool = (store_bytes <= SPOOL_BYTES_MAX || !has_spare_quota)
            && space.space_shortage_for_copy(store_bytes).is_none()
            && !space.is_near_reserve(store_bytes + self.member.store.waiting_bytes());
        let spool_file = should_spool.then(|| tempfile::tempfile_in(member_dir).ok()).flatten();
        let _reservation = spool_file.as_ref().map(|_| space.copying(store_bytes));
        let bytes =
            self.run_upload(move || full_backup.upload(&upload_context, spool_file)).await?;
        self.member.metrics.backup_uploaded.inc_by(bytes);
        tracing::info!(revision = segment.revision, bytes, "uploaded a full backup");
        self.update_state(|state| {
            let ranges = self.backup.status.ranges(state);
            let now = unix_seconds();
            // A full backup from before a gap does not close that gap.
            let precedes_gap = state.full_bytes == 0 && segment.revision < state.full_revision;
            (state.history == history && !precedes_gap).then(|| BackupState {
                full_revision: segment.revision,
                // Keep the timestamps distinct, so that audits can tell apart two full backups within one
                // second.
                full_uploaded: now + i64::from(now == state.full_uploaded),
                full_bytes: bytes,
                part_bytes: 0,
                // Members of earlier releases report this field as the earliest restorable time.
                oldest: ranges.last().map_or(segment.seconds, |range| range.from),
                ..state.clone()
            })
        })
        .await?;
        Ok(())
    }

    /// Updates the replicated state by compare-and-swap. Returns false if `compute_new_state` returns `None`,
    /// meaning that the update no longer applies.
    pub(crate) async fn update_state(
        &self,
        compute_new_state: impl Fn(&BackupState) -> Option<BackupState>,
    ) -> Result<bool> {
        for _ in 0..ATTEMPTS_MAX {
            let current_state = self.state()?;
            let Some(new_state) = compute_new_state(&current_state) else {
                return Ok(false);
            };
            let new_state =
                BackupState { number: current_state.number.max(new_state.number) + 1, ..new_state };
            let reply = self.member.propose(self.set_state_command(new_state)).await?;
            if matches!(reply.applied, Applied::BackupNoted { is_next: true }) {
                return Ok(true);
            }
        }
        Err(Error::Unknown(
            "cannot record the backup's progress, because other members keep updating it \
            at the same time"
                .to_owned(),
        ))
    }

    /// Returns the Raft command that stores `state`. If some members may not understand `SetBackupState`, the
    /// state is carried in a `SetClusterVersion` command instead.
    fn set_state_command(&self, state: BackupState) -> Request {
        let request = Request::SetBackupState(state.clone());
        if self.member.has_level(commands::row(&request).level) {
            return request;
        }
        Request::SetClusterVersion(SetClusterVersion {
            version: apply::cluster_version(&self.member.store).unwrap_or_default(),
            backup: Some(state),
        })
    }
}
