//! Disaster recovery: the first member of a new cluster restores a backup before it starts.

use std::fs;
use std::path::{Path, PathBuf};

use kvd_backup::{Choice, History, Keyring, Location, Repository, Target};

use super::point;
use crate::config::Config;
use crate::datadir::directories;
use crate::datadir::snapshot::Restore;
use crate::error::{Error, Result};

/// The folder in the data directory in which the member's directory is made.
const STAGING: &str = "restoring";

/// The backup from which a new cluster starts. Nothing in it is opened unless a restore runs.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The destination of the backup.
    pub from: Location,
    /// The file with its keys.
    pub key_file: Option<PathBuf>,
    /// Accepts unencrypted objects although there is a key.
    pub allows_unencrypted: bool,
    /// The name of the history, if there are several.
    pub history: Option<String>,
    /// The ID of the branch, if there are several.
    pub branch: Option<String>,
    /// The point to restore.
    pub target: Target,
    /// See [`Restore::bump_revision`].
    pub bump_revision: u64,
}

impl Recovery {
    /// Makes the data of the only member in `config.initial_cluster`. The data is whole or missing after a
    /// crash. Blocks, so async threads must not call it.
    ///
    /// Errors: nothing can be restored, or the data directory is in use.
    pub fn run(&self, config: &Config) -> Result<()> {
        let (member_dir, staging) = (config.member_dir(), config.data_dir.join(STAGING));
        if config.wal_dir.is_some() {
            return Err(Error::Config(
                "it does not work with --wal-dir: use kvutl restore".to_owned(),
            ));
        }
        if fs::read_dir(&member_dir).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(Error::Config(format!(
                "{} has data of no member of kvd: move it away",
                member_dir.display()
            )));
        }
        directories::create(&[&config.data_dir], true)?;
        if staging.exists() {
            fs::remove_dir_all(&staging).map_err(io_at(&staging))?;
        }
        self.restore(&Restore {
            snapshot: PathBuf::new(),
            skip_hash_check: false,
            data_dir: staging.clone(),
            wal_dir: None,
            name: config.name.clone(),
            initial_cluster: config.initial_cluster.clone(),
            token: config.initial_cluster_token.clone(),
            bump_revision: self.bump_revision,
            engine: config.store.engine,
        })?;
        fs::rename(staging.join("member"), &member_dir).map_err(io_at(&member_dir))?;
        fs::remove_dir(&staging).map_err(io_at(&staging))?;
        kvd_api::directory::sync(&config.data_dir).map_err(io_at(&config.data_dir))
    }

    fn restore(&self, restore: &Restore) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime =
            runtime.map_err(|error| Error::Internal(format!("cannot start a thread: {error}")))?;
        let keys = Keyring::read(&self.key_file)?.allow_unencrypted(self.allows_unencrypted);
        let repository = Repository::new(self.from.open()?, keys);
        let choice = Choice {
            history: self.history.as_deref(),
            branch: self.branch.as_deref(),
            flag_prefix: "restore-",
        };
        let history = runtime.block_on(History::open(&repository, choice))?;
        tracing::info!(from = %self.from, history = history.name, "restoring the backup");
        let restored = point::restore(&history, self.target, restore, runtime.handle())?;
        for note in &restored.warnings {
            tracing::warn!(note, "a note about the restored state");
        }
        tracing::info!(
            revision = restored.revision,
            bump = self.bump_revision,
            "restored the backup"
        );
        Ok(())
    }
}

fn io_at(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    |source| Error::Io { path, source }
}
