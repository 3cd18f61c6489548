//! Unscheduled work: a full backup or verification that an operator requests, and the final delta at
//! shutdown.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_state::error::{Error, Result};

use crate::feature::Backup;
use crate::schedule::BackupJob;
use crate::status::Restorability;
use crate::uploader::Uploader;
use crate::verification::{self, Scope};

/// The time limit for a stopping member's last upload. This leaves most of Kubernetes' 30 s grace period
/// for the other shutdown steps.
const FINAL_UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for an audit to confirm a new full backup.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);

impl Backup {
    /// Uploads a full backup, and waits until an audit confirms that it is in the destination.
    ///
    /// Fails if the backup is not running on this member, the upload fails, or the key file lacks the key in
    /// use.
    pub fn upload_now(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.run_on_backup_threads(|uploader| async move {
                uploader.catch_up().await?;
                let result = uploader.upload_full(None).await;
                uploader.backup.status.record_outcome(
                    &uploader.member.metrics,
                    BackupJob::Full.name(),
                    &result,
                );
                result?;
                uploader.wait_for_audit().await?;
                uploader.check_key_file().await
            })
            .await
        })
    }

    /// Verifies every segment in the retention window.
    ///
    /// Fails if the backup is not running on this member, the verification fails, the key file lacks the key
    /// in use, or the members' backup settings differ.
    pub fn verify_now(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.run_on_backup_threads(|uploader| async move {
                uploader.catch_up().await?;
                // Wait for any full backup in progress. If it is the first one, there is nothing to verify
                // until it finishes.
                drop(uploader.full_upload_lock.lock().await);
                let result = verification::verify(&uploader, Scope::Window).await;
                uploader.backup.status.record_outcome(
                    &uploader.member.metrics,
                    BackupJob::Verify.name(),
                    &result,
                );
                result?;
                uploader.check_key_file().await?;
                // Compare the members' settings even after a success. A member with a different encryption
                // key can verify its own uploads, although no other member can read them.
                uploader.check_settings_match().await
            })
            .await
        })
    }

    /// Uploads the changes that the backup lacks, before the member stops. Warns if that fails.
    pub fn flush(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.uploader().is_none() {
                return;
            }
            let upload = self.run_on_backup_threads(|uploader| async move {
                uploader.upload_last_delta().await?;
                if uploader.state()?.full_bytes == 0 {
                    return Err(Error::Backup(
                        "they cannot be restored until a full backup is complete".to_owned(),
                    ));
                }
                Ok(())
            });
            let error = match tokio::time::timeout(FINAL_UPLOAD_TIMEOUT, upload).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("the upload did not finish within {FINAL_UPLOAD_TIMEOUT:?}"),
            };
            tracing::warn!(error, "the member is stopping before its last changes were backed up");
        })
    }

    /// Runs `work` on the backup's threads, so that stopping the backup cancels it. A failure triggers an
    /// audit.
    async fn run_on_backup_threads<F>(&self, work: impl FnOnce(Arc<Uploader>) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let uploader = self.uploader().ok_or_else(|| self.not_running_error())?;
        let runtime = uploader.runtime.clone();
        let stop = uploader.stop.clone();
        runtime
            .spawn(stop.run_until_cancelled_owned(work(uploader)))
            .await
            .ok()
            .flatten()
            .ok_or_else(|| self.not_running_error())?
            .inspect_err(|_| self.status.request_audit())
    }

    fn not_running_error(&self) -> Error {
        Error::Unknown(match self.settings {
            Some(_) => "the backup is not running: it pauses while a copy made with --follow is \
                incomplete, or while the members' data differs"
                .to_owned(),
            None => "this member has no continuous backup: start all members with --backup-to"
                .to_owned(),
        })
    }
}

impl Uploader {
    /// Waits until this member has all acknowledged writes, and begins the history if there is none.
    async fn catch_up(&self) -> Result<()> {
        self.member.read_barrier().await?;
        // If this member's `--backup-to` differs from the others', fail here. Starting a new history below
        // would move the whole cluster's backup to this member's destination.
        if self.backup.has_different_destination() {
            self.check_settings_match().await?;
        }
        let state = self.state()?;
        let must_leave = !self.may_write(&state).await? && self.must_leave_history(&state).await;
        if must_leave || !self.has_started_history(&state) {
            self.begin_history(&state).await?;
        }
        self.check_may_write(&self.state()?).await
    }

    async fn wait_for_audit(&self) -> Result<()> {
        let status = &self.backup.status;
        let deadline = tokio::time::Instant::now() + AUDIT_TIMEOUT;
        loop {
            let state = self.state()?;
            if status.current_audit(&state).is_some_and(|audit| audit.problem.is_none()) {
                return Ok(());
            }
            if tokio::time::Instant::now() > deadline {
                let cause = match status.restorability(&state) {
                    Restorability::Broken { cause, .. } => cause,
                    _ => "the backup destination has not answered".to_owned(),
                };
                return Err(Error::Backup(format!(
                    "the full backup was uploaded, but cannot be restored: {cause}"
                )));
            }
            tokio::time::sleep(self.poll_interval()).await;
        }
    }
}
