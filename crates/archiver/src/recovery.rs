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

/// The folder in which the member's directory is made, inside the data directory.
const STAGING: &str = "restoring";
/// The folder in which a separate log is made, inside its own directory.
const WAL_STAGING: &str = "restoring-log";

/// The backup from which a new cluster starts. Nothing in it is opened unless a restore runs.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The destination of the backup.
    pub from: Location,
    /// With `--restore-own-backup`, the only owner whose histories count.
    pub owner: Option<String>,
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
    /// The flags that choose history, branch and point, as the user wrote them. Empty if there are none.
    pub choice: String,
    /// The destination of the new cluster's backup.
    pub backup_to: Option<Location>,
    /// True if all members have reported empty disks.
    pub all_are_empty: bool,
    /// True if the member has `--follow`.
    pub follows: bool,
    /// See [`Restore::bump_revision`]. It counts from the highest revision of all histories.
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

    /// Makes the data of the only member in `config.initial_cluster`. The data is whole or missing after a
    /// crash. Blocks, so async threads must not call it.
    ///
    /// Fails if nothing can be restored, a directory is in use, or the flags are left from an earlier
    /// restore.
    pub fn run(&self, config: &Config) -> Result<()> {
        self.check_not_following()?;
        let member_dir = config.member_dir();
        let staging = config.data_dir.join(STAGING);
        let wal_dir = config.wal_path();
        let staged_wal = match make_absolute(&wal_dir)?.strip_prefix(make_absolute(&member_dir)?) {
            Ok(inside) => staging.join("member").join(inside),
            Err(_) => wal_dir.join(WAL_STAGING),
        };
        prepare(config, &staging, &staged_wal)?;
        let restore = Restore {
            snapshot: PathBuf::new(),
            skip_hash_check: false,
            data_dir: staging.clone(),
            wal_dir: Some(staged_wal.clone()),
            name: config.name.clone(),
            initial_cluster: config.initial_cluster.clone(),
            token: config.initial_cluster_token.clone(),
            bump_revision: self.bump_revision,
            engine: config.store.engine,
        };
        if let Err(error) = self.restore(config, &restore) {
            return remove(&staged_wal).and(remove(&staging)).and(Err(error));
        }
        log_location::record(&staging.join("member"), config.wal_dir.as_deref())?;
        if !staged_wal.starts_with(&staging) {
            for file in entries(&staged_wal)? {
                let moved = wal_dir.join(file.file_name());
                fs::rename(file.path(), &moved).map_err(io_at(&moved))?;
            }
            remove(&staged_wal)?;
            kvd_base::directory::sync(&wal_dir).map_err(io_at(&wal_dir))?;
        }
        fs::rename(staging.join("member"), &member_dir).map_err(io_at(&member_dir))?;
        remove(&staging)?;
        kvd_base::directory::sync(&config.data_dir).map_err(io_at(&config.data_dir))
    }

    /// Chooses and reads as the restore of a whole cluster does, but writes nothing. Blocks.
    ///
    /// Fails wherever the real restore would.
    pub fn rehearse(&self) -> Result<()> {
        let runtime = runtime()?;
        let (history, _) = runtime.block_on(self.open())?;
        let point =
            point::rehearse(&history, self.target, runtime.handle()).map_err(with_own_flags)?;
        refuse_without_root(&point.output)?;
        for note in &point.warnings {
            tracing::warn!(
                note,
                "before you restore this backup, check the warning in the note field"
            );
        }
        tracing::info!(
            history = history.name,
            revision = point.revision,
            "the backup can be restored"
        );
        Ok(())
    }

    /// Returns false if only the histories of an owner count, and it has none.
    ///
    /// Fails if the destination cannot be read, or the owner has several histories.
    pub fn is_needed(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async {
            if self.owner.is_none() {
                return Ok(true);
            }
            let mut histories = succession::summaries(&self.from, &self.repository()?).await?;
            histories.retain(|history| history.owner == self.owner);
            Ok(succession::choose_own(&histories)?.is_some())
        })
    }

    fn repository(&self) -> Result<Repository> {
        let keys = Keyring::read(&self.key_file)?.allow_unencrypted(self.allows_unencrypted);
        Ok(Repository::new(self.from.open()?, keys))
    }

    fn restore(&self, config: &Config, restore: &Restore) -> Result<()> {
        let runtime = runtime()?;
        let (history, highest) = runtime.block_on(self.open())?;
        let mut restore = restore.clone();
        if self.owner.is_some() && highest <= 1 {
            // The cluster stays new, so that a root password acts if the backup has ended before it did.
            restore.bump_revision = 0;
        }
        tracing::info!(from = %self.from, history = history.name, "restoring the backup");
        let restored = point::restore_chosen(
            &history,
            self.target,
            &restore,
            runtime.handle(),
            &self.choice,
            highest,
        )
        .map_err(with_own_flags)?;
        if !self.all_are_empty && self.history.is_none() {
            refuse_one_of_several(config, &history.name, &restored.output)?;
        }
        refuse_without_root(&restored.output)?;
        for note in &restored.warnings {
            tracing::warn!(
                note,
                "a warning about the restored state of the cluster: see the note field"
            );
        }
        tracing::info!(
            revision = restored.revision,
            bump = restore.bump_revision,
            "restored the backup"
        );
        Ok(())
    }

    /// Opens the chosen history, or for the newest state the one that has replaced the others. Also returns
    /// the highest revision of all histories, which clients may have seen.
    pub async fn open(&self) -> Result<(History, i64)> {
        let repository = self.repository()?;
        let keys = repository.keys().clone();
        let mut histories = succession::summaries(&self.from, &repository).await?;
        let newest = if self.owner.is_some() {
            histories.retain(|history| history.owner == self.owner);
            Some(succession::choose_own(&histories)?.ok_or_else(|| {
                StartError::Config(
                    "cannot restore: the destination no longer contains a backup labelled with this \
                     --backup-owner"
                        .to_owned(),
                )
            })?)
        } else if self.target == Target::Newest {
            succession::newest(&histories)
        } else {
            None
        };
        let choice = Choice {
            history: self.history.as_deref().or(newest),
            branch: self.branch.as_deref(),
            flag_prefix: "restore-",
        };
        let history = History::open(&repository, choice)
            .await
            .map_err(|error| with_unreadable(error, &histories))?;
        if self.history.is_none() {
            for older in
                histories.iter().filter(|other| other.name != history.name && other.revision > 1)
            {
                tracing::warn!(
                    chosen = history.name,
                    passed_over = %older,
                    "the destination has backups from several clusters. If the chosen backup came from a \
                     restore drill, restore again and select the right one with --restore-history"
                );
            }
        }
        if let Some(to) = self.backup_to.as_ref().filter(|to| **to != self.from) {
            match succession::summaries(to, &Repository::new(to.open()?, keys)).await {
                Ok(more) => histories.extend(more),
                // The user may restore from a replica because that destination is down.
                Err(error) => {
                    tracing::warn!(%error, "cannot check whether --backup-to has a newer backup; continuing")
                }
            }
        }
        succession::refuse_leftover(&histories, &history.name, &self.choice)?;
        succession::refuse_unreadable(&histories, &history.name, &self.choice)?;
        let highest = histories.iter().map(|history| history.revision).max();
        Ok((history, highest.unwrap_or(0)))
    }
}

fn make_absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(io_at(path))
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| Error::Internal(format!("cannot start a thread: {error}")))
}

/// Adds the reasons why histories cannot be read to the question for one. The key may be wrong.
fn with_unreadable(error: kvd_backup::Error, histories: &[Summary]) -> kvd_backup::Error {
    let kvd_backup::Error::Unreachable(question) = error else {
        return error;
    };
    let reasons = histories.iter().filter_map(|history| {
        let cause = history.unreadable.as_ref()?;
        Some(format!("{} cannot be read: {cause}", history.name))
    });
    let lines = Vec::from_iter(std::iter::once(question).chain(reasons));
    kvd_backup::Error::Unreachable(lines.join("\n"))
}

/// Replaces the flags of `kvutl restore` in the advice of an error.
fn with_own_flags(error: Error) -> Error {
    match error {
        Error::Repository(kvd_backup::Error::Unreachable(text)) => {
            let text = text
                .replace(" --revision", " --restore-revision")
                .replace(" --allow-unencrypted", " --restore-allow-unencrypted");
            kvd_backup::Error::Unreachable(text).into()
        }
        other => other,
    }
}

/// Refuses the backup of a locked standby that knew no root, because the member would serve it to everybody.
fn refuse_without_root(tables: &Tables) -> Result<()> {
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

/// Refuses a member that has grown into a cluster since its restore. The others may only be stopped or cut
/// off.
fn refuse_one_of_several(config: &Config, history: &str, tables: &Tables) -> Result<()> {
    let members: Vec<Member> = tables
        .iter()
        .filter(|((table, _), _)| *table == Table::Members as u8)
        .filter_map(|(_, record)| Member::decode(record.clone()).ok())
        .collect();
    let was_restored =
        succession::ancestors(tables).values().any(|flags| Fork::parse(flags).is_none());
    if members.len() < 2 || !members.iter().any(|member| is_local(member, config)) || !was_restored
    {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "this member was one of {} in the cluster that wrote the backup history {history}, and the \
         other members may still have their data. If they do, do not restore: run {}, and start this \
         member with the flags that it prints. If all data is lost, add --restore-history={history}",
        members.len(),
        kvd_api::health::replace_command(&config.name, 0)
    )).into())
}

fn is_local(member: &Member, config: &Config) -> bool {
    member.peer_ur_ls.iter().any(|url| config.peer_urls.contains(url))
}

/// Checks that the member has no data, and removes what an interrupted restore has left.
fn prepare(config: &Config, staging: &Path, staged_wal: &Path) -> Result<()> {
    let member_dir = config.member_dir();
    let wal_dir = config.wal_path();
    if !entries(&member_dir)?.is_empty() {
        return Err(StartError::Config(format!(
            "{} contains data that is not from a kvd member: move it away",
            member_dir.display()
        ))
        .into());
    }
    // Only a complete restore moves its log into place.
    let is_own_log = staging.join("member").join("identity").exists();
    for path in entries(&wal_dir)?.iter().map(fs::DirEntry::path) {
        if path.extension() != Some("wal".as_ref()) {
            continue;
        }
        if !is_own_log {
            return Err(StartError::Config(format!(
        "{} has the log of an earlier member. Check that the disk of --data-dir is mounted. If that \
         member's data is lost, move this write-ahead log away before restoring",
        wal_dir.display()
        )).into());
        }
        fs::remove_file(&path).map_err(io_at(&path))?;
    }
    remove(staged_wal)?;
    remove(staging)?;
    directories::create_durably(&[&config.data_dir])
}

/// Lists a directory. A missing one is empty.
fn entries(dir: &Path) -> Result<Vec<fs::DirEntry>> {
    if dir.exists() {
        fs::read_dir(dir).and_then(Iterator::collect).map_err(io_at(dir))
    } else {
        Ok(Vec::new())
    }
}

fn io_at(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    |source| Error::Io { path, source }
}
