//! Disaster recovery: the first member of a new cluster restores a backup before it starts.

use std::fs;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::Member;
use kvd_backup::{Choice, Fork, History, Keyring, Location, Repository, Tables, Target};
use kvd_mvcc::Table;
use kvd_state::auth::unlock_tables;
use kvd_state::backup::point;
use kvd_state::backup::succession::{self, Summary};
use kvd_state::config::Config;
use kvd_state::datadir::directories::{self, remove};
use kvd_state::datadir::log_location;
use kvd_state::datadir::snapshot::Restore;
use kvd_state::error::{Error, Result, StartError};
use prost::Message;

/// The subdirectory of the data directory in which the restored member is assembled.
const STAGING_DIR: &str = "restoring";
/// The subdirectory of a separate `--wal-dir` in which the restored log is assembled.
const WAL_STAGING_DIR: &str = "restoring-log";

/// Describes the backup that a new cluster restores at its first start. The destination and the key file are
/// opened only if the restore runs.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The URL of the backup to restore.
    pub from: Location,
    /// With `--restore-own-backup`, only histories labelled with this owner are considered.
    pub owner: Option<String>,
    /// The file that contains the backup's encryption keys.
    pub key_file: Option<PathBuf>,
    /// True if unencrypted objects are accepted even when a key file is given.
    pub allows_unencrypted: bool,
    /// The name of the history, if there are several.
    pub history: Option<String>,
    /// The ID of the branch, if there are several.
    pub branch: Option<String>,
    /// The point to restore.
    pub target: Target,
    /// The flags that select the history, branch and restore point, as the user wrote them. Empty if none was
    /// given.
    pub choice: String,
    /// The destination of the new cluster's backup.
    pub backup_to: Option<Location>,
    /// The label of the new cluster's backup.
    pub backup_owner: Option<String>,
    /// True if all members have reported empty disks.
    pub all_are_empty: bool,
    /// True if the member was started with `--follow` to copy another cluster.
    pub follows: bool,
    /// See [`Restore::bump_revision`]. The bump is added to the highest revision of all histories.
    pub bump_revision: u64,
}

impl Recovery {
    /// Fails if the member has `--follow`, which cannot be combined with a restore.
    pub fn check_not_following(&self) -> Result<()> {
        if self.follows {
            return Err(StartError::Config(
                "a cluster with --follow must start empty: remove --follow to restore, or --restore-from to follow"
                    .to_owned(),
            ).into());
        }
        Ok(())
    }

    /// Restores the data directory of the only member in `config.initial_cluster`. After a crash, the data is
    /// either complete or absent. Blocks, so async threads must not call it.
    ///
    /// Fails if nothing can be restored, a directory is in use, or the flags are left from an earlier
    /// restore.
    pub fn run(&self, config: &Config) -> Result<()> {
        self.check_not_following()?;
        let member_dir = config.member_dir();
        let staging_dir = config.data_dir.join(STAGING_DIR);
        let wal_dir = config.wal_path();
        // A separate log directory may be on another file system. Stage the log there, so that it can be
        // renamed into place.
        let staged_wal_dir =
            match make_absolute(&wal_dir)?.strip_prefix(make_absolute(&member_dir)?) {
                Ok(relative_path) => staging_dir.join("member").join(relative_path),
                Err(_) => wal_dir.join(WAL_STAGING_DIR),
            };
        prepare_directories(config, &staging_dir, &staged_wal_dir)?;
        let restore = Restore {
            snapshot: PathBuf::new(),
            skip_hash_check: false,
            data_dir: staging_dir.clone(),
            wal_dir: Some(staged_wal_dir.clone()),
            name: config.name.clone(),
            initial_cluster: config.initial_cluster.clone(),
            token: config.initial_cluster_token.clone(),
            bump_revision: self.bump_revision,
            engine: config.store.engine,
        };
        if let Err(error) = self.restore(config, &restore) {
            return remove(&staged_wal_dir).and(remove(&staging_dir)).and(Err(error));
        }
        log_location::record(&staging_dir.join("member"), config.wal_dir.as_deref())?;
        if !staged_wal_dir.starts_with(&staging_dir) {
            for file in list_directory(&staged_wal_dir)? {
                let target_path = wal_dir.join(file.file_name());
                fs::rename(file.path(), &target_path).map_err(io_error_at(&target_path))?;
            }
            remove(&staged_wal_dir)?;
            kvd_base::directory::sync(&wal_dir).map_err(io_error_at(&wal_dir))?;
        }
        // This rename commits the restore.
        fs::rename(staging_dir.join("member"), &member_dir).map_err(io_error_at(&member_dir))?;
        remove(&staging_dir)?;
        kvd_base::directory::sync(&config.data_dir).map_err(io_error_at(&config.data_dir))
    }

    /// Performs a dry run: selects and reads the backup like a real restore, but writes nothing. Blocks.
    ///
    /// Fails wherever the real restore would.
    pub fn dry_run(&self) -> Result<()> {
        let runtime = new_runtime()?;
        let (history, _) = runtime.block_on(self.open())?;
        let outcome = point::dry_run(&history, self.target, runtime.handle())
            .map_err(with_server_flag_names)?;
        check_login_possible(&outcome.output)?;
        for note in &outcome.warnings {
            tracing::warn!(
                note,
                "before you restore this backup, check the warning in the note field"
            );
        }
        tracing::info!(
            history = history.name,
            revision = outcome.revision,
            written = outcome.written_at.map(kvd_backup::time),
            "the backup can be restored"
        );
        Ok(())
    }

    /// Returns false if `--restore-own-backup` is set and the owner has no backup, so the cluster should
    /// start empty.
    ///
    /// Fails if the destination cannot be read, or the owner has several histories.
    pub fn is_needed(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async {
            if self.owner.is_none() {
                return Ok(true);
            }
            let repository = self.repository()?;
            let histories =
                succession::summaries(&self.from, &repository, self.owner.as_ref()).await?;
            Ok(succession::choose_own(&histories)?.is_some())
        })
    }

    fn repository(&self) -> Result<Repository> {
        let keys = Keyring::read(&self.key_file)?.allow_unencrypted(self.allows_unencrypted);
        Ok(Repository::new(self.from.open()?, keys))
    }

    fn restore(&self, config: &Config, restore: &Restore) -> Result<()> {
        let runtime = new_runtime()?;
        let (history, highest_revision) = runtime.block_on(self.open())?;
        let mut restore = restore.clone();
        if self.owner.is_some() && highest_revision <= 1 {
            // The backup has no keys. Skip the bump so that the cluster still counts as new and applies its
            // initial root password, which the backup may predate.
            restore.bump_revision = 0;
        }
        tracing::info!(from = %self.from, history = history.name, "restoring the backup");
        let outcome = point::restore_chosen(
            &history,
            self.target,
            &restore,
            runtime.handle(),
            &self.choice,
            highest_revision,
        )
        .map_err(with_server_flag_names)?;
        if !self.all_are_empty && self.history.is_none() {
            check_no_peers_may_survive(config, &history.name, &outcome.output)?;
        }
        check_login_possible(&outcome.output)?;
        for note in &outcome.warnings {
            tracing::warn!(
                note,
                "a warning about the restored state of the cluster: see the note field"
            );
        }
        tracing::info!(
            revision = outcome.revision,
            written = outcome.written_at.map(kvd_backup::time),
            bump = restore.bump_revision,
            "restored the backup"
        );
        Ok(())
    }

    /// Opens the history that the user selected. If the user selected none, opens the owner's history that
    /// superseded its others, or else the only one with keys. Also returns the highest revision in any of
    /// those histories, because clients may have seen that revision.
    pub async fn open(&self) -> Result<(History, i64)> {
        let repository = self.repository()?;
        let keys = repository.keys().clone();
        let mut histories =
            succession::summaries(&self.from, &repository, self.owner.as_ref()).await?;
        let default_history = if self.owner.is_some() {
            Some(succession::choose_own(&histories)?.ok_or_else(|| {
                StartError::Config(
                    "cannot restore: the destination no longer contains a backup labelled with this \
                     --backup-owner"
                        .to_owned(),
                )
            })?)
        } else {
            None
        };
        let choice = Choice {
            history: self.history.as_deref().or(default_history),
            branch: self.branch.as_deref(),
            flag_prefix: "restore-",
        };
        let history = History::open(&repository, choice)
            .await
            .map_err(|error| add_details(error, &histories))?;
        if self.owner.is_some() {
            for older in
                histories.iter().filter(|other| other.name != history.name && other.revision > 1)
            {
                tracing::warn!(
                    chosen = history.name,
                    passed_over = %older,
                    "this --backup-owner has backups from several clusters. If the chosen backup came from \
                     a restore drill, restore again with --restore-from and --restore-history"
                );
            }
        }
        let mut highest_revision = highest_revision_of(&histories);
        self.forget_other_owners(&repository, &history.name, &mut histories).await?;
        // Also read the histories at `--backup-to`. If they show a cluster that was already restored with
        // these flags, restoring again would discard its writes.
        if let Some(to) = self.backup_to.as_ref().filter(|to| **to != self.from) {
            match succession::summaries(to, &Repository::new(to.open()?, keys), None).await {
                Ok(summaries) => histories.extend(summaries),
                // This is only a warning: the user may be restoring from a second copy of the backup
                // precisely because `--backup-to` is down.
                Err(error) => {
                    tracing::warn!(%error, "cannot check whether --backup-to has a newer backup; continuing")
                }
            }
        }
        succession::refuse_leftover(&histories, &history.name, &self.choice)?;
        succession::refuse_unreadable(&histories, &history.name, &self.choice)?;
        highest_revision = highest_revision.max(highest_revision_of(&histories));
        Ok((history, highest_revision))
    }

    /// If the `chosen` history belongs to this cluster's owner, removes those that do not. They come from
    /// copies or unrelated clusters, which must not stop an owner from restoring its own backup.
    async fn forget_other_owners(
        &self,
        repository: &Repository,
        chosen: &str,
        histories: &mut Vec<Summary>,
    ) -> Result<()> {
        let Some(owner) = &self.backup_owner else {
            return Ok(());
        };
        let owners = repository.owners().await?;
        let is_own = |history: &str| owners.get(history).map(|labels| labels.contains(owner));
        if is_own(chosen) == Some(true) {
            histories.retain(|history| is_own(&history.name) != Some(false));
        }
        Ok(())
    }
}

fn highest_revision_of(histories: &[Summary]) -> i64 {
    histories.iter().map(|history| history.revision).max().unwrap_or(0)
}

fn make_absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(io_error_at(path))
}

fn new_runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| Error::Internal(format!("cannot start a thread: {error}")))
}

/// If `error` asks the user to choose a history, appends where each history's data came from, or why it
/// cannot be read, such as a wrong key.
fn add_details(error: kvd_backup::Error, histories: &[Summary]) -> kvd_backup::Error {
    let kvd_backup::Error::Unrestorable(message) = error else {
        return error;
    };
    let reasons = histories.iter().filter_map(|history| {
        let name = &history.name;
        Some(match &history.unreadable {
            Some(cause) => format!("{name} cannot be read: {cause}"),
            None => format!("{name} began as a copy or successor of {}", history.parent()?),
        })
    });
    let lines = Vec::from_iter(std::iter::once(message).chain(reasons));
    kvd_backup::Error::Unrestorable(lines.join("\n"))
}

/// Rewrites the `kvutl restore` flags in an error's advice as the server's `--restore-*` flags.
fn with_server_flag_names(error: Error) -> Error {
    match error {
        Error::Repository(kvd_backup::Error::Unrestorable(text)) => {
            let text = text
                .replace(" --revision", " --restore-revision")
                .replace(" --allow-unencrypted", " --restore-allow-unencrypted");
            kvd_backup::Error::Unrestorable(text).into()
        }
        other => other,
    }
}

/// Rejects a backup that a standby made before it had a root user. Nobody could log in to the restored
/// member, and turning authentication off would expose its data.
fn check_login_possible(tables: &Tables) -> Result<()> {
    let entries = tables.iter().filter_map(|((table, key), value)| {
        Some((Table::from_number(*table)?, key.clone(), value.clone()))
    });
    if unlock_tables(&mut entries.collect()) {
        return Ok(());
    }
    Err(StartError::Config(
        "the backup is from a standby that had not copied its source cluster's users and had no root \
         user, so nobody could log in: use `kvutl restore`, which restores it with authentication off"
            .to_owned(),
    ).into())
}

/// Fails if this member was restored before and other members have joined it since. They may only be stopped
/// or partitioned, so a second restore could split the cluster.
fn check_no_peers_may_survive(config: &Config, history: &str, tables: &Tables) -> Result<()> {
    let members: Vec<Member> = tables
        .iter()
        .filter(|((table, _), _)| *table == Table::Members as u8)
        .filter_map(|(_, record)| Member::decode(record.clone()).ok())
        .collect();
    let was_restored =
        succession::ancestors(tables).values().any(|flags| Fork::parse(flags).is_none());
    if members.len() < 2
        || !members.iter().any(|member| is_this_member(member, config))
        || !was_restored
    {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "this member was one of {} in the cluster that wrote the backup history {history}, and the \
         other members may still have their data. If they do, do not restore: run {}, and start this \
         member with the flags that it prints. If all data is lost, add --restore-history={history}",
        members.len(),
        kvd_api::health::member_replace_command(&config.name, 0)
    )).into())
}

fn is_this_member(member: &Member, config: &Config) -> bool {
    member.peer_ur_ls.iter().any(|url| config.peer_urls.contains(url))
}

/// Checks that the member has no data, and removes what an interrupted restore has left.
fn prepare_directories(config: &Config, staging_dir: &Path, staged_wal_dir: &Path) -> Result<()> {
    let member_dir = config.member_dir();
    let wal_dir = config.wal_path();
    if !list_directory(&member_dir)?.is_empty() {
        return Err(StartError::Config(format!(
            "{} contains data that is not from a kvd member: move it away",
            member_dir.display()
        ))
        .into());
    }
    // If the staging directory holds a complete member, the log files are from a restore that was interrupted
    // while moving them, and can be deleted.
    let is_interrupted_restore = staging_dir.join("member").join("identity").exists();
    for path in list_directory(&wal_dir)?.iter().map(fs::DirEntry::path) {
        if path.extension() != Some("wal".as_ref()) {
            continue;
        }
        if !is_interrupted_restore {
            return Err(StartError::Config(format!(
        "{} has the log of an earlier member. Check that the disk of --data-dir is mounted. If that \
         member's data is lost, move this write-ahead log away before restoring",
        wal_dir.display()
        )).into());
        }
        fs::remove_file(&path).map_err(io_error_at(&path))?;
    }
    remove(staged_wal_dir)?;
    remove(staging_dir)?;
    directories::create_durably(&[&config.data_dir])
}

/// Lists a directory. Returns an empty list if the directory does not exist.
fn list_directory(dir: &Path) -> Result<Vec<fs::DirEntry>> {
    if dir.exists() {
        fs::read_dir(dir).and_then(Iterator::collect).map_err(io_error_at(dir))
    } else {
        Ok(Vec::new())
    }
}

fn io_error_at(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    |source| Error::Io { path, source }
}
