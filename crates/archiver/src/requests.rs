//! Work that does not wait for its turn: a full backup or a verification that an operator asks for, and the
//! last delta before a stop.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_state::error::{Error, Result};

use crate::feature::Backup;
use crate::schedule::Work;
use crate::status::Restorability;
use crate::uploader::Uploader;
use crate::verification::{self, Scope};

/// Time for the last delta. It leaves most of Kubernetes' 30 s to the other steps of a stop.
const LAST_DELTA: Duration = Duration::from_secs(5);
/// Time for an audit to find a new full backup.
const AUDIT_WAIT: Duration = Duration::from_secs(60);

impl Backup {
    /// Uploads a full backup, and waits until an audit has found it.
    ///
    /// Fails if this member takes no part in a backup, or the upload has failed.
    pub fn upload_now(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.on_threads(|uploader| async move {
                uploader.catch_up().await?;
                let result = uploader.upload_full(None).await;
                uploader.backup.status.note(&uploader.member.metrics, Work::Full.name(), &result);
                result?;
                uploader.wait_for_audit().await
            })
            .await
        })
    }

    /// Verifies the whole window.
    ///
    /// Fails if this member takes no part in a backup, or the verification has failed.
    pub fn verify_now(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.on_threads(|uploader| async move {
                uploader.catch_up().await?;
                // The first full backup may be on its way.
                drop(uploader.full_upload.lock().await);
                let result = verification::verify(&uploader, Scope::Window).await;
                uploader.backup.status.note(&uploader.member.metrics, Work::Verify.name(), &result);
                result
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
            let upload =
                self.on_threads(|uploader| async move { uploader.upload_last_delta().await });
            let error = match tokio::time::timeout(LAST_DELTA, upload).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("the upload did not finish within {LAST_DELTA:?}"),
            };
            tracing::warn!(error, "the member is stopping before its last changes were backed up");
        })
    }

    /// Runs `work` on the threads of the task, so that it ends with the task. A failure starts an audit.
    async fn on_threads<F>(&self, work: impl FnOnce(Arc<Uploader>) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let uploader = self.uploader().ok_or_else(|| self.explain_stop())?;
        let runtime = uploader.runtime.clone();
        let stop = uploader.stop.clone();
        runtime
            .spawn(stop.run_until_cancelled_owned(work(uploader)))
            .await
            .ok()
            .flatten()
            .ok_or_else(|| self.explain_stop())?
            .inspect_err(|_| self.status.request_audit())
    }

    fn explain_stop(&self) -> Error {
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
        // A new history would move the whole cluster's backup to this member's destination.
        if self.backup.is_elsewhere() {
            self.refuse_mismatch().await?;
        }
        let state = self.state()?;
        if self.has_begun(&state) { Ok(()) } else { self.begin(&state).await }
    }

    async fn wait_for_audit(&self) -> Result<()> {
        let status = &self.backup.status;
        let deadline = tokio::time::Instant::now() + AUDIT_WAIT;
        loop {
            let state = self.state()?;
            if status.current_audit(&state).is_some_and(|audit| audit.problem.is_none()) {
                return Ok(());
            }
            if tokio::time::Instant::now() > deadline {
                let cause = match status.verdict(&state) {
                    Restorability::Broken { cause, .. } => cause,
                    _ => "the backup destination has not answered".to_owned(),
                };
                return Err(Error::Backup(format!(
                    "the full backup was uploaded, but cannot be restored: {cause}"
                )));
            }
            tokio::time::sleep(self.poll()).await;
        }
    }
}
