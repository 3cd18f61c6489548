//! Uploads deltas and full backups, and notes them in the log.
//!
//! Every member knows the state of the backup, because each upload ends with a log entry
//! ([`BackupState`]). So every member can go on where another one has stopped.
//!
//! Two members that upload at once harm nothing; see [`kvd_backup`].
//!
//! A member that ran an older release, or that was restored from a snapshot of one, does not know the state.
//! It asks the others before it begins a history.

use std::sync::Arc;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::{BackupState, SetClusterVersion};
use kvd_backup::{Catalog, Repository, Segment, expired};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::feature::{Backup, Settings};
use super::throttle::ThrottledStore;
use super::upload::{self, FullBackup, Sink};
use crate::cluster::members;
use crate::error::{Error, Result};
use crate::replica::clock::unix_seconds;
use crate::replica::context::MemberContext;
use crate::state::apply::{self, Applied, commands};

/// Number of tries to change the state while other members do so, too.
const ATTEMPTS: usize = 5;
/// Pauses between looks for an object that the destination may list late.
pub(super) const LISTED_LATE: [Duration; 4] = [
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];

/// The member, the settings and the destination, which the tasks of a backup share.
pub(super) struct Uploader {
    pub(super) backup: Arc<Backup>,
    pub(super) member: Arc<MemberContext>,
    pub(super) settings: Settings,
    /// The destination, with the limits of [`ThrottledStore`].
    pub(super) repository: Repository,
    stop: CancellationToken,
    /// Locked while this member makes a full backup.
    full_upload: Mutex<()>,
}

/// Returns the state after `member` has added `segment`.
fn continued(state: &BackupState, segment: &Segment, member: u64) -> BackupState {
    BackupState {
        link: segment.link,
        index: segment.index,
        revision: segment.revision,
        seconds: segment.seconds,
        uploaded: unix_seconds(),
        member,
        ..state.clone()
    }
}

impl Uploader {
    /// Makes an uploader whose requests end with `stop`.
    pub(super) fn new(
        backup: Arc<Backup>,
        settings: Settings,
        stop: CancellationToken,
    ) -> Uploader {
        let (repository, rate) = (&settings.repository, settings.rate);
        Uploader {
            repository: repository
                .through(|objects| Arc::new(ThrottledStore::new(objects, rate, stop.clone()))),
            member: Arc::clone(&backup.member),
            backup,
            settings,
            stop,
            full_upload: Mutex::new(()),
        }
    }

    /// The state that all members know.
    pub(super) fn state(&self) -> Result<BackupState> {
        apply::backup(&self.member.store)
    }

    pub(super) fn sink(&self, history: &str) -> Sink {
        Sink {
            repository: self.repository.clone(),
            history: history.to_owned(),
            runtime: Handle::current(),
            stop: self.stop.clone(),
        }
    }

    /// Uploads the changes since `state`. If a compaction has removed some of them here, another member may
    /// still have them, because its compaction began later. So only the last one leaves a gap.
    pub(super) async fn upload_delta(&self, state: &BackupState, is_last: bool) -> Result<()> {
        // A folder may be a disk of each member. Then the deltas would go to different ones.
        if state.member != self.member.member_id && !self.has_history(&state.history).await? {
            tracing::warn!(
                history = state.history,
                member = format!("{:x}", state.member),
                "the destination of this member lacks the history that the other one uploads to, so a new one \
                 begins. Name a destination that all members share with --backup-to"
            );
            return self.begin_chain(state, true).await;
        }
        let (store, before) = (self.member.store.clone(), state.clone());
        let sink = self.sink(&state.history);
        let written = blocking(move || upload::delta(&store, &before, &sink)).await;
        let (segment, bytes) = match written {
            Err(Error::Store(kvd_mvcc::Error::Compacted { compacted, .. })) if !is_last => {
                tracing::debug!(after = state.revision, compacted, "another member uploads");
                self.backup.status.note_stuck(state);
                return Ok(());
            }
            Err(Error::Store(kvd_mvcc::Error::Compacted { compacted, .. })) => {
                tracing::warn!(
                    after = state.revision,
                    compacted,
                    "a compaction removed changes before they were in the backup: revisions between \
                     these two cannot be restored; a new full backup follows"
                );
                return self.begin_chain(state, false).await;
            }
            written => written?,
        };
        self.member.metrics.backup_uploaded.inc_by(bytes);
        let own_id = self.member.member_id;
        self.change(|state| {
            // Another member may have uploaded the same changes first.
            (state.link == segment.after).then(|| BackupState {
                part_bytes: state.part_bytes + bytes,
                ..continued(state, &segment, own_id)
            })
        })
        .await
        .map(drop)
    }

    /// Returns true if the destination has a history. Some destinations list it a while after it was begun.
    async fn has_history(&self, name: &String) -> Result<bool> {
        for pause in LISTED_LATE {
            if self.repository.histories().await?.contains(name) {
                return Ok(true);
            }
            tokio::time::sleep(pause).await;
        }
        Ok(self.repository.histories().await?.contains(name))
    }

    /// Begins a history, unless another member knows the one of this cluster.
    pub(super) async fn begin(&self, state: &BackupState) -> Result<()> {
        if state.number > 0 {
            return self.begin_chain(state, true).await;
        }
        let standings = members::standings(&self.member).await?;
        let answers = standings
            .iter()
            .filter_map(|other| other.answer.as_ref().ok());
        let states = answers.filter_map(|answer| answer.backup.as_ref());
        match states.max_by_key(|state| state.number) {
            Some(newest) if newest.number > 0 => {
                let adopting = self.change(|state| (state.number == 0).then(|| newest.clone()));
                adopting.await.map(drop)
            }
            _ => self.begin_chain(state, true).await,
        }
    }

    /// Begins a history (`is_new`), or another chain after a gap, with a full backup. The changes after it
    /// can be uploaded at once.
    async fn begin_chain(&self, before: &BackupState, is_new: bool) -> Result<()> {
        let _turn = self.full_upload.lock().await;
        // Asks first, because reading the whole store is expensive.
        self.repository.histories().await?;
        // The others of a cluster that was split may go on with the old history.
        let (history, after) = match is_new {
            true => (Repository::new_history(), 0),
            false => (before.history.clone(), before.link),
        };
        let (store, seconds) = (self.member.store.clone(), before.seconds);
        let full = blocking(move || FullBackup::begin(&store, after, seconds)).await?;
        let (segment, own_id) = (full.segment, self.member.member_id);
        let begun = history.clone();
        let begins = self.change(|state| {
            (state.link == before.link).then(|| BackupState {
                history: begun.clone(),
                place: self.settings.to.to_string(),
                part_bytes: 0,
                full_revision: 0,
                full_uploaded: 0,
                full_bytes: 0,
                oldest: if is_new { 0 } else { state.oldest },
                ..continued(state, &segment, own_id)
            })
        });
        if !begins.await? {
            return Ok(()); // another member was faster
        }
        tracing::info!(
            history,
            revision = segment.revision,
            "a backup begins with a full backup"
        );
        self.finish_full(full, &history).await
    }

    /// Uploads a full backup beside the chain, unless one has come since `before`.
    pub(super) async fn upload_full(&self, before: &BackupState) -> Result<()> {
        let _turn = self.full_upload.lock().await;
        let state = self.state()?;
        if state.full_uploaded != before.full_uploaded {
            return Ok(()); // the end of a gap has brought one
        }
        self.repository.histories().await?;
        let (store, after, seconds) = (self.member.store.clone(), state.link, state.seconds);
        let full = blocking(move || FullBackup::begin(&store, after, seconds)).await?;
        self.finish_full(full, &state.history).await
    }

    async fn finish_full(&self, full: FullBackup, history: &str) -> Result<()> {
        let (segment, sink) = (full.segment, self.sink(history));
        let (space, size) = (&self.member.space, self.member.store.size_in_use());
        let folder = self.member.config.member_dir();
        // Without room for it, the backup is uploaded while it is read, and compactions wait.
        let file = match space.lacks_for_copy(size) {
            Some(_) => None,
            None => tempfile::tempfile_in(folder).ok(),
        };
        let _room = file.as_ref().map(|_| space.copying(size));
        let bytes = blocking(move || full.upload(&sink, file)).await?;
        self.member.metrics.backup_uploaded.inc_by(bytes);
        tracing::info!(
            revision = segment.revision,
            bytes,
            "uploaded a full backup to the backup"
        );
        // The full backup counts even if cleaning up fails, so that it is not made again.
        let cleaned = self.clean_up(history).await;
        let noted = self.change(|state| {
            (state.history == history).then(|| BackupState {
                full_revision: segment.revision,
                full_uploaded: unix_seconds(),
                full_bytes: bytes,
                part_bytes: 0,
                oldest: match cleaned {
                    Ok(Some(oldest)) => oldest,
                    // The destination may list this full backup later.
                    _ if state.oldest == 0 => segment.seconds,
                    _ => state.oldest,
                },
                ..state.clone()
            })
        });
        noted.await?;
        cleaned.map(drop)
    }

    /// Removes what is older than the time to keep. Returns the time since which every moment can be
    /// restored, or `None` if no full backup is listed.
    async fn clean_up(&self, history: &str) -> Result<Option<i64>> {
        let repository = &self.repository;
        let mut catalog = Catalog::read(repository, history, None).await?;
        if let Some(keep) = self.settings.keep {
            let keep = i64::try_from(keep.as_secs()).unwrap_or(i64::MAX);
            let gone = expired(&catalog, unix_seconds(), keep);
            for (at, object) in gone.iter().enumerate() {
                // A bucket may keep objects for a time. The next full backup tries again.
                if let Err(error) = repository.delete(history, object).await {
                    let left = gone.len() - at;
                    tracing::warn!(%error, left, "old objects of the backup cannot be removed so far");
                    break;
                }
            }
            if !gone.is_empty() {
                tracing::info!(
                    objects = gone.len(),
                    "removed what the backup keeps no longer"
                );
                catalog = Catalog::read(repository, history, None).await?;
            }
        }
        Ok(catalog.oldest())
    }

    /// Changes the state on all members. Returns false if `next` returns `None`, because the change does not
    /// apply any more.
    pub(super) async fn change(
        &self,
        next: impl Fn(&BackupState) -> Option<BackupState>,
    ) -> Result<bool> {
        for _ in 0..ATTEMPTS {
            let current = self.state()?;
            let Some(wanted) = next(&current) else {
                return Ok(false);
            };
            let wanted = BackupState {
                number: current.number.max(wanted.number) + 1,
                ..wanted
            };
            let reply = self.member.propose(self.command(wanted)).await?;
            if matches!(reply.applied, Applied::BackupNoted { is_next: true }) {
                return Ok(true);
            }
        }
        Err(Error::Backup(
            "other members change the state of the backup all the time".to_owned(),
        ))
    }

    /// Returns the command that sets `state`. Members below its protocol level get the state inside another
    /// one.
    fn command(&self, state: BackupState) -> Request {
        let request = Request::SetBackupState(state.clone());
        if self.member.request_level(commands::row(&request).level) {
            return request;
        }
        Request::SetClusterVersion(SetClusterVersion {
            version: apply::cluster_version(&self.member.store).unwrap_or_default(),
            backup: Some(state),
        })
    }
}

/// Runs work that blocks on the store and on uploads.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| {
        Err(Error::Internal(format!(
            "a part of the backup did not finish: {error}"
        )))
    })
}
