//! The continuous backup as the server sees it: its settings, its status and its task.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_backup::{Location, Repository};
use kvd_member::replica::context::MemberContext;
use parking_lot::Mutex;

use crate::status::Status;
use crate::threads::Threads;
use crate::uploader::Uploader;

/// The settings of the continuous backup.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The destination's URL (`--backup-to`), as shown in logs and in the status.
    pub to: Location,
    /// Access to the objects at that URL, together with the encryption keys.
    pub repository: Repository,
    /// The installation's name (`--backup-owner`), with which its histories are labelled.
    pub owner: Option<String>,
    /// Decides whether the member restores the backup after the loss of all disks.
    pub auto_restore: AutoRestore,
    /// The longest time that a change should take to reach the backup.
    pub interval: Duration,
    /// The retention window for point-in-time recovery. `None` keeps everything.
    pub keep: Option<Duration>,
    /// The interval between verifications. `None` disables them.
    pub verify_interval: Option<Duration>,
    /// The upload rate limit in bytes per second. 0 means no limit.
    pub rate: u64,
}

/// The effect of `--restore-own-backup`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoRestore {
    /// The flag is not set, so an operator runs the restore.
    Off,
    /// The member restores its owner's backup.
    On,
    /// The flag is set, but the flag with this name takes precedence.
    OverriddenBy(&'static str),
}

/// The continuous backup of a member.
pub struct Backup {
    pub(crate) member: Arc<MemberContext>,
    /// `None` if no backup is configured on this member.
    pub(crate) settings: Option<Settings>,
    pub(crate) status: Status,
    /// True if the store was empty when the member started.
    pub(crate) started_empty: bool,
    /// The uploader of the running task.
    uploader: Mutex<Weak<Uploader>>,
    /// Locked from the start of [`Backup::run`] until its last thread has ended.
    run_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Backup {
    /// Creates a member's backup. Nothing is uploaded until [`Backup::run`] is called.
    pub fn new(member: Arc<MemberContext>, settings: Option<Settings>) -> Arc<Backup> {
        Arc::new(Backup {
            started_empty: member.store.current_revision() <= 1,
            member,
            settings,
            status: Status::default(),
            uploader: Mutex::default(),
            run_lock: Arc::default(),
        })
    }

    /// Returns the uploader, or `None` if the task does not run.
    pub(crate) fn uploader(&self) -> Option<Arc<Uploader>> {
        self.uploader.lock().upgrade().filter(|uploader| !uploader.stop.is_cancelled())
    }

    /// Uploads until the task is aborted, or idles if no backup is configured. Returns only if its threads
    /// cannot be started.
    ///
    /// After an abort no request reaches the destination and nothing is proposed. The next run waits until
    /// the threads of this one have ended.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some(settings) = self.settings.clone() else {
                return std::future::pending().await;
            };
            let run_lock = Arc::clone(&self.run_lock).lock_owned().await;
            tracing::info!(to = %settings.to, interval = ?settings.interval, "continuous backup is enabled on this member");
            let threads = match Threads::start(run_lock) {
                Ok(threads) => threads,
                Err(error) => return tracing::error!(%error, "cannot start the backup threads"),
            };
            self.status.record_start();
            let uploader = Arc::new(Uploader::new(Arc::clone(&self), settings, &threads));
            *self.uploader.lock() = Arc::downgrade(&uploader);
            tokio::select! {
                () = threads.run(async move { uploader.run().await }) => {}
                () = self.track_contact() => {}
            }
        })
    }
}
