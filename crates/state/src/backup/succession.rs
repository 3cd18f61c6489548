//! Chooses which of an owner's backup histories `--restore-own-backup` restores, and rejects restore flags
//! left over from an earlier recovery.
//!
//! A restored store records its *ancestors*: the histories that its data came from, each with the flags that
//! selected the restore point. Every backup therefore shows which histories it continues.
//!
//! A restore *passes over* the other histories that had ended by then. They are kept, but later restores do
//! not consider them.
//!
//! A cluster created by `--force-new-cluster` replaces its parent only if it has all of the parent's
//! revisions. Otherwise each has writes that the other lacks, and the operator must choose.

use std::collections::HashMap;
use std::fmt;

use bytes::Bytes;
use kvd_backup::{Catalog, Fork, Location, Planner, Repository, Tables, newest_tables, time};
use kvd_base::escape::shell_word;
use kvd_mvcc::Table;

use crate::apply::RESTORED_FROM;
use crate::error::{Result, StartError};

/// Describes one backup history, for choosing which to restore. A history is one cluster's series of backups;
/// a restore or `--force-new-cluster` starts a new one.
#[derive(Debug)]
pub struct Summary {
    destination: Location,
    /// The name of this series of backups, which is also its folder in the backup storage.
    pub name: String,
    /// When the oldest backup file was uploaded, in Unix seconds by the backup storage's clock.
    /// `last_written` is the same for the newest file.
    first_written: i64,
    last_written: i64,
    /// The highest store revision that these backups contain.
    pub revision: i64,
    /// True if at least one full backup is complete, meaning that the backup storage lists all of its files.
    has_full: bool,
    ancestors: HashMap<String, Bytes>,
    /// The error text if no full backup in this series can be read. It is then unknown which earlier series
    /// this one was restored from.
    pub unreadable: Option<String>,
}

impl Summary {
    /// Returns true if this series of backups may hold newer writes than the series named `other`. It must
    /// contain keys, and meet one of two conditions: it began after the Unix time `since`, or its cluster's
    /// data came from `other` and it has had an upload since that time.
    pub fn may_continue(&self, other: &str, since: i64) -> bool {
        let is_successor = self.ancestors.contains_key(other) && self.last_written >= since;
        self.revision > 1 && (is_successor || self.first_written > since)
    }

    fn fork_from(&self, parent: &Summary) -> Option<Fork> {
        Fork::parse(self.ancestors.get(&parent.name)?)
    }

    fn replaces(&self, old: &Summary) -> bool {
        let is_successor = match self.fork_from(old) {
            // `--force-new-cluster` started this series of backups on a member that lacked the last revisions
            // of `old`. It then supersedes `old` only if an operator has since chosen it in a restore.
            Some(fork) if fork.revision < old.revision => {
                self.ancestors.iter().any(|(name, flags)| {
                    old.unreadable.is_none()
                        && !old.ancestors.contains_key(name)
                        && Fork::parse(flags).is_none()
                })
            }
            _ => self.ancestors.contains_key(&old.name) || self.has_passed_over(old),
        };
        is_successor && self.first_written >= old.last_written
    }

    fn has_passed_over(&self, other: &Summary) -> bool {
        self.ancestors.values().any(|flags| Fork::parse(flags).is_none())
            && self.name != other.name
            && !other.ancestors.contains_key(&self.name)
    }

    /// Returns the history that this history's cluster was last restored or forced from.
    pub fn parent(&self) -> Option<&String> {
        self.ancestors.keys().max()
    }

    /// Reads the summary of the history `name`, whose listing is `catalog`. Fails if the destination is
    /// unreachable.
    pub async fn read(
        destination: &Location,
        repository: &Repository,
        name: String,
        catalog: &Catalog,
    ) -> Result<Summary> {
        let mut planner = Planner::new(catalog, None);
        let has_full = !planner.ranges().is_empty();
        let mut cause = "it has no complete full backup".to_owned();
        let tables = loop {
            match newest_tables(repository, &name, &planner, RESTORED_FROM).await {
                Ok(tables) => break tables,
                Err(error) => {
                    let unusable = error.segment().ok_or_else(|| error.clone())?;
                    tracing::warn!(history = name, %error, "skipping a full backup that cannot be read");
                    planner = planner.without([unusable.id]);
                    cause = error.to_string();
                }
            }
        };
        Ok(Summary {
            destination: destination.clone(),
            name,
            first_written: catalog
                .segments()
                .iter()
                .map(|stored| stored.written)
                .min()
                .unwrap_or(0),
            last_written: catalog.last_written().unwrap_or(0),
            revision: catalog.last_revision(),
            has_full,
            ancestors: ancestors(&tables),
            unreadable: planner.ranges().is_empty().then_some(cause),
        })
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        let revision = self.revision;
        let written = time(self.last_written);
        write!(f, "{name}, up to revision {revision}, last written {written}")?;
        match self.ancestors.iter().max() {
            Some((source, flags)) if Fork::parse(flags).is_some() => {
                write!(f, ", forced from {source}")
            }
            Some((source, _)) => write!(f, ", restored from {source}"),
            None => Ok(()),
        }
    }
}

/// Returns the names of the backup histories (each one cluster's series of backups) that a store's data came
/// from. Each name maps to the command-line flags of the restore, or to the point at which
/// `--force-new-cluster` ended that series.
pub fn ancestors(tables: &Tables) -> HashMap<String, Bytes> {
    tables
        .iter()
        .filter(|((table, _), _)| *table == Table::Meta as u8)
        .filter_map(|((_, key), choice)| {
            let name = str::from_utf8(key.strip_prefix(RESTORED_FROM)?).ok()?;
            Some((name.to_owned(), choice.clone()))
        })
        .collect()
}

/// Summarizes the histories at `destination`: those labelled with `owner`, or else all. Fails if the
/// destination is unreachable.
pub async fn summaries(
    destination: &Location,
    repository: &Repository,
    owner: Option<&String>,
) -> Result<Vec<Summary>> {
    let mut names = repository.histories().await?;
    if let Some(owner) = owner {
        let owners = repository.owners().await?;
        names.retain(|name| owners.get(name).is_some_and(|labels| labels.contains(owner)));
    }
    let mut summaries = Vec::new();
    for name in names {
        let catalog = Catalog::read(repository, &name).await?;
        summaries.push(Summary::read(destination, repository, name, &catalog).await?);
    }
    Ok(summaries)
}

/// Returns the backup histories (each one cluster's series of backups) that are candidates for a restore:
/// they contain keys, and no later series has superseded them. A series is not superseded if its cluster kept
/// uploading after the later one began.
fn current(histories: &[Summary]) -> impl Iterator<Item = &Summary> {
    histories
        .iter()
        .filter(|old| old.revision > 1 && !histories.iter().any(|new| new.replaces(old)))
}

/// Returns the name of the only series of backups that is [a candidate for a restore](current), or `None` if
/// there are none or several.
fn newest(histories: &[Summary]) -> Option<&str> {
    let mut current = current(histories);
    let only = current.next()?;
    current.next().is_none().then_some(&only.name)
}

/// Chooses which series of backups to restore, among those that have this cluster's `--backup-owner` label.
/// Returns `None` if none has data.
///
/// Fails if several contain keys and none has superseded the others.
pub fn choose_own(own: &[Summary]) -> Result<Option<&str>> {
    if own.iter().all(|history| history.revision <= 1) {
        // No backup contains keys, but it may contain users and roles, so restore the last complete one.
        return Ok(own.iter().rfind(|it| it.has_full).map(|it| &*it.name));
    }
    newest(own).map(Some).ok_or_else(|| {
        let unreadable = own.iter().rev().find_map(|it| it.unreadable.as_ref());
        let cause = unreadable.map_or_else(String::new, |it| format!("a backup history cannot be read ({it}), and "));
        StartError::Config(format!(
            "{cause}this --backup-owner has several histories (separate series of backups). Choose the one \
             to restore with --restore-from and --restore-history, \
             or with deploy/k8s/restore-cluster.sh. The histories are: {}",
            Vec::from_iter(own.iter().map(Summary::to_string)).join("; ")
        )).into()
    })
}

/// Refuses to restore the series of backups named `chosen` if a newer series exists but cannot be read. The
/// newer series may come from an earlier restore with the same command-line flags (`choice`), and restoring
/// again would discard its writes. The operator can confirm with the `--restore-at` value that the error
/// suggests.
pub fn refuse_unreadable(histories: &[Summary], chosen: &str, choice: &str) -> Result<()> {
    // If the chosen backup is itself unreadable, pass this check: the restore will report that error.
    let older =
        histories.iter().find(|history| history.name == chosen && history.unreadable.is_none());
    let Some(older) = older else {
        return Ok(());
    };
    let later = histories
        .iter()
        .filter(|history| history.revision > 1 && history.first_written >= older.last_written);
    let unreadable = later.filter_map(|history| Some((history, history.unreadable.as_ref()?)));
    let Some((newer, cause)) = unreadable.max_by_key(|(history, _)| history.first_written) else {
        return Ok(());
    };
    let at = format!("at={}", time(newer.first_written));
    let url = &newer.destination;
    if choice.contains(&at) {
        return Ok(());
    }
    Err(StartError::Config(format!(
        "{url} has the newer history {newer}, which may continue the chosen one and cannot be read: \
         {cause}. To discard that newer series of backups, restore the older data \
         with `--restore-history={chosen} \
         --restore-{at}`, or remove it with `kvutl backup delete {} --history={}`",
        shell_word(url.to_string()),
        shell_word(&newer.name)
    )).into())
}

/// Detects `--restore-*` flags (`choice`) that were left in place after a recovery. Fails if the backups show
/// that a cluster was already restored with these flags, because restoring again would discard its later
/// writes. The error suggests flags that restore the newest data.
pub fn refuse_leftover(histories: &[Summary], chosen: &str, choice: &str) -> Result<()> {
    let written = histories
        .iter()
        .find(|history| history.name == chosen)
        .map_or(0, |history| history.last_written);
    let continues = |history: &&Summary| {
        history.ancestors.contains_key(chosen) && history.last_written >= written
    };
    let successors = histories.iter().filter(|history| {
        if history.name == chosen {
            !choice.is_empty() && history.ancestors.values().any(|flags| flags == choice)
        } else {
            continues(history) && history.ancestors[chosen] == choice
        }
    });
    let Some(Summary { destination, name, revision, last_written, .. }) =
        successors.max_by_key(|history| history.last_written)
    else {
        if let Some(newer) = histories.iter().rfind(continues) {
            tracing::warn!(
                chosen,
                newer = newer.name,
                "a newer backup continues the one chosen for the restore, and may contain later writes"
            );
        }
        return Ok(());
    };
    let flags = if choice.is_empty() {
        format!("--restore-history={chosen}, ")
    } else {
        "another ".to_owned()
    };
    Err(StartError::Config(format!(
        "these --restore flags were already used once, and the restored cluster went on to revision \
         {revision} at {}. To restore that newer \
         state, replace all --restore flags with `--restore-from={destination} --restore-history={name}`. \
         If that cluster was only a drill, or to discard its changes, choose the older state with \
         {flags}--restore-at or --restore-revision",
        time(*last_written)
    )).into())
}
