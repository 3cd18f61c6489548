//! Chooses which backup history to restore after a disaster, and rejects restore flags left over from an
//! earlier recovery.
//!
//! A restored store records its *ancestors*: the histories that its data came from, each with the flags that
//! selected the restore point. Every backup therefore shows which histories it continues.
//!
//! A restore *passes over* the other histories that had ended by then. They are kept, but later restores do
//! not consider them. This does not apply to the histories of another *owner*, which merely share the
//! destination.
//!
//! A cluster created by `--force-new-cluster` replaces its parent only if it has all of the parent's
//! revisions. Otherwise each has writes that the other lacks, and the operator must choose.

use std::collections::HashMap;
use std::fmt;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_backup::{Catalog, Fork, Location, Planner, Repository, Tables, newest_tables, time};
use kvd_base::escape::shell_word;
use kvd_mvcc::Table;

use crate::apply::RESTORED_FROM;
use crate::error::{Result, StartError};

/// What is known about one backup history, for deciding which history to restore.
#[derive(Debug)]
pub struct Summary {
    destination: Location,
    /// The history's name, which is also its folder in the destination.
    pub name: String,
    /// The `--backup-owner` of the cluster that wrote this history.
    pub owner: Option<String>,
    /// When the oldest segment was uploaded, in Unix seconds by the destination's clock. `last_written` is
    /// the same for the newest segment.
    first_written: i64,
    last_written: i64,
    /// The highest revision that was uploaded to this history.
    pub revision: i64,
    /// True if the destination lists all objects of at least one full backup.
    pub has_full: bool,
    ancestors: HashMap<String, Bytes>,
    /// Set to the reason if no full backup can be read, in which case `ancestors` is unknown.
    pub unreadable: Option<String>,
}

impl Summary {
    /// Returns true if this history may hold writes that follow on from the history `other` after the time
    /// `since`.
    pub fn may_continue(&self, other: &str, since: i64) -> bool {
        let is_successor = self.ancestors.contains_key(other) && self.last_written >= since;
        self.revision > 1 && (is_successor || self.first_written > since)
    }

    fn fork_from(&self, parent: &Summary) -> Option<Fork> {
        Fork::parse(self.ancestors.get(&parent.name)?)
    }

    fn replaces(&self, old: &Summary) -> bool {
        let is_successor = match self.fork_from(old) {
            // The fork lacks some of `old`'s revisions, so it replaces `old` only if a later restore chose
            // it.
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
            && (other.owner.is_none() || other.owner == self.owner)
    }

    /// Reads the summary of the history `name`, leaving `owner` unset. Fails if the destination is
    /// unreachable.
    pub async fn read(
        destination: &Location,
        repository: &Repository,
        name: String,
    ) -> Result<Summary> {
        let catalog = Catalog::read(repository, &name).await?;
        let mut planner = Planner::new(&catalog, None);
        let has_full = !planner.ranges().is_empty();
        let mut cause = "it has no complete full backup".to_owned();
        let tables = loop {
            match newest_tables(repository, &name, &planner).await {
                Ok(tables) => break tables,
                Err(error) => {
                    let unusable = error.segment().ok_or_else(|| error.clone())?;
                    tracing::warn!(history = name, %error, "a full backup cannot be read");
                    planner = planner.without([unusable.id]);
                    cause = error.to_string();
                }
            }
        };
        Ok(Summary {
            destination: destination.clone(),
            name,
            owner: None,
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
        write!(f, "{name}, up to revision {revision} of {written}")?;
        match self.ancestors.iter().max() {
            Some((source, flags)) if Fork::parse(flags).is_some() => {
                write!(f, ", forced from {source}")
            }
            Some((source, _)) => write!(f, ", restored from {source}"),
            None => Ok(()),
        }
    }
}

/// Returns the backup histories that a store's data came from, as recorded in its tables. Each comes with the
/// restore flags or the fork point.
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

/// Reads the summaries of all histories in a destination. Fails if the destination is unreachable.
pub async fn summaries(destination: &Location, repository: &Repository) -> Result<Vec<Summary>> {
    let mut summaries = Vec::new();
    let names = repository.histories().await?;
    let mut owners = repository.owners().await?;
    for name in names {
        summaries.push(Summary {
            owner: owners.remove(&name),
            ..Summary::read(destination, repository, name).await?
        });
    }
    Ok(summaries)
}

/// Returns the candidates for a restore: the histories that contain keys and that no later history has
/// superseded. A history that was still written to after a restore remains a candidate.
pub fn current(histories: &[Summary]) -> impl Iterator<Item = &Summary> {
    histories
        .iter()
        .filter(|old| old.revision > 1 && !histories.iter().any(|new| new.replaces(old)))
}

/// Returns the name of the [`current`] history, or `None` unless there is exactly one.
pub fn newest(histories: &[Summary]) -> Option<&str> {
    let mut current = current(histories);
    let only = current.next()?;
    current.next().is_none().then_some(&only.name)
}

/// Returns the history that was forked by `--force-new-cluster` from all other histories in the destination
/// and has superseded them. Returns `None` if there is no such history, or only one history.
///
/// Fails if the destination is unreachable.
pub fn forced_successor<'a>(
    destination: &'a Location,
    repository: &'a Repository,
) -> BoxFuture<'a, Result<Option<String>>> {
    Box::pin(async {
        if repository.histories().await?.len() < 2 {
            return Ok(None);
        }
        let histories = summaries(destination, repository).await?;
        let successor = histories.iter().find(|new| {
            let mut others = histories.iter().filter(|old| old.name != new.name);
            others.all(|old| new.fork_from(old).is_some() && new.replaces(old))
        });
        Ok(successor.map(|history| history.name.clone()))
    })
}

/// Chooses which of `own`, the histories of one `--backup-owner`, to restore. Returns `None` if none has
/// data.
///
/// Fails if several contain keys and none has superseded the others.
pub fn choose_own(own: &[Summary]) -> Result<Option<&str>> {
    if own.iter().all(|history| history.revision <= 1) {
        // A history without keys may have users.
        return Ok(own.iter().rfind(|it| it.has_full).map(|it| &*it.name));
    }
    newest(own).map(Some).ok_or_else(|| {
        let unreadable = own.iter().rev().find_map(|it| it.unreadable.as_ref());
        let cause = unreadable.map_or_else(String::new, |it| format!("a history cannot be read ({it}), and "));
        StartError::Config(format!(
            "{cause}this --backup-owner has several histories. Choose one with --restore-from and --restore-history, \
             or with deploy/k8s/restore-cluster.sh: {}",
            Vec::from_iter(own.iter().map(Summary::to_string)).join("; ")
        )).into()
    })
}

/// Fails if an unreadable history began after the `chosen` one ended. It may have been restored with the same
/// flags, `choice`, and repeating that restore would discard its writes. Flags that name the time at which it
/// began are accepted, and the error suggests them.
pub fn refuse_unreadable(histories: &[Summary], chosen: &str, choice: &str) -> Result<()> {
    // The restore itself reports a chosen history that cannot be read.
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
         {cause}. To discard its changes, choose the last state before it with `--restore-history={chosen} \
         --restore-{at}`, or remove it with `kvutl backup delete {} --history={}`",
        shell_word(url.to_string()),
        shell_word(&newer.name)
    )).into())
}

/// Fails if the restore flags in `choice` have already produced one of `histories`, because restoring with
/// them again would discard that history's writes. The error suggests the flags for the newest state.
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
            tracing::warn!(chosen, newer = newer.name, "a newer history continues the chosen one");
        }
        return Ok(());
    };
    let flags = if choice.is_empty() {
        format!("--restore-history={chosen}, ")
    } else {
        "another ".to_owned()
    };
    Err(StartError::Config(format!(
        "these flags have restored a cluster before, which then reached revision {revision} at {}. For that \
         state, replace all --restore flags with `--restore-from={destination} --restore-history={name}`. \
         To discard its changes, choose the older state with {flags}--restore-at or --restore-revision",
        time(*last_written)
    )).into())
}
