//! Opens one of a destination's backup histories, and restores from it.

use std::sync::Arc;

use kvd_base::clock::unix_seconds;
use tokio::runtime::Handle;

use crate::catalog::Catalog;
use crate::chunk::Entry;
use crate::dates::time;
use crate::error::{Error, Result};
use crate::overview::Overview;
use crate::reader::Pages;
use crate::repository::Repository;
use crate::restore::planner::{Chain, LinkRequirement, Plan, Planner};
use crate::restore::replay::{Replay, Tables};
use crate::restore::timeline::{self, Moment};
use crate::stored::{CLOCK_SKEW_MAX, StoredSegment};

/// The point to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The newest state.
    Newest,
    /// The state at a revision.
    Revision(i64),
    /// The state at a time, in seconds since 1970.
    Time(i64),
}

/// The user's choice among histories and branches.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// The name of a history.
    pub history: Option<&'a str>,
    /// The ID of a segment on a branch, in hexadecimal.
    pub branch: Option<&'a str>,
    /// The prefix of the calling program's `history` and `branch` flags, such as `backup-`. Used in error
    /// messages.
    pub flag_prefix: &'a str,
}

/// A history, with the segments that it had when it was opened.
#[derive(Clone, Debug)]
pub struct History {
    /// The destination.
    pub repository: Repository,
    /// The name of the history's folder in the destination.
    pub name: String,
    /// The planner of the chosen branch.
    pub planner: Planner,
}

/// The outcome of [`History::restore`].
#[derive(Debug)]
pub struct Restored<T> {
    /// The value that the `restore` callback returned.
    pub output: T,
    /// The restored revision.
    pub revision: i64,
    /// When that revision was written, in seconds since 1970, if it was chosen by time.
    pub written_at: Option<i64>,
    /// The log index of the last segment that was read. See [`History::up_to`].
    pub index: u64,
    /// Warnings that the caller must show to the user.
    pub warnings: Vec<String>,
}

impl History {
    /// Opens the chosen history, or else the [default](Overview::default_choice).
    ///
    /// Fails with [`Error::Unrestorable`] if there is no history, or if the user must choose between several
    /// histories or branches. The message lists the options.
    pub async fn open(repository: &Repository, choice: Choice<'_>) -> Result<History> {
        let names = repository.histories().await?;
        let name = match (choice.history, &names[..]) {
            (_, []) => {
                return Err(Error::Unrestorable(
                    "there is no backup in this destination".to_owned(),
                ));
            }
            (None, [only]) => only.clone(),
            (Some(name), _) if names.iter().any(|listed| listed == name) => name.to_owned(),
            _ => default_history(repository, choice).await?,
        };
        let branch_id = choice.branch.and_then(|text| u64::from_str_radix(text, 16).ok());
        let catalog = Catalog::read_for(repository, &name, branch_id).await?;
        let flag = format!("--{}branch", choice.flag_prefix);
        let branch = choice.branch.map(|text| find_branch(&catalog, &name, &flag, text));
        let planner = Planner::new(&catalog, branch.transpose()?);
        let other_branches = planner.rival_branches().map(|branch| &branch.end);
        let branch_ends: Vec<String> = (planner.lineage.head.iter().chain(other_branches))
            .map(|end| {
                let end = end.segment;
                format!(
                    "{flag} {:016x} with revision {} of {}",
                    end.id,
                    end.revision,
                    time(end.seconds)
                )
            })
            .collect();
        if branch_ends.len() > 1 {
            return Err(Error::Unrestorable(format!(
                "history {name} of the backup has several branches, because a clone of the cluster has \
                 written to it, or the cluster's disks were rolled back. Choose a branch: {}",
                branch_ends.join(", or ")
            )));
        }
        Ok(History { repository: repository.clone(), name, planner })
    }

    /// Excludes the segments that end after the log index `index`, so that later uploads cannot affect a
    /// restore.
    ///
    /// Fails with [`Error::Unrestorable`] if no segment ends at that index, or with [`Error::Store`].
    pub async fn up_to(mut self, index: u64) -> Result<History> {
        let deltas = &mut self.planner.lineage.deltas;
        let next = Vec::from_iter(deltas.iter().find(|it| it.segment.index > index).cloned());
        self.repository.unfold_among(&self.name, deltas, &next).await?;
        Ok(History { planner: self.planner.up_to(index)?, ..self })
    }

    /// Plans how to reach `target`, and passes the plan to `restore`. If an object turns out to be unusable,
    /// plans again without its segment. `cause` extracts the backup error from the caller's error type.
    /// Blocks.
    ///
    /// Fails with [`Error::Unrestorable`], which names the unusable objects and what can be restored, or
    /// with other errors of `restore`.
    pub fn restore<T, E: From<Error>>(
        &self,
        target: Target,
        runtime: &Handle,
        cause: impl Fn(&E) -> Option<&Error>,
        mut restore: impl FnMut(Plan) -> Result<T, E>,
    ) -> Result<Restored<T>, E> {
        let before_gap = self.planner.before_open_gap().filter(|_| target == Target::Newest);
        let has_open_gap = before_gap.is_some();
        let mut planner = before_gap.unwrap_or_else(|| self.planner.clone());
        let mut skip_reasons: Vec<String> = Vec::new();
        let mut has_only_key_errors = true;
        loop {
            let error = match self.plan(&mut planner, target, runtime) {
                Ok((plan, moment)) => {
                    let written_at = moment.as_ref().map(|moment| moment.written_at);
                    let mut warnings = Vec::from_iter(moment.and_then(|moment| moment.warning));
                    warnings.extend(missing_edits_warning(&plan));
                    warnings.extend(self.future_time_warning(target, plan.revision));
                    let revision = plan.revision;
                    let index = plan.segments.last().map_or(0, |last| last.segment.index);
                    if has_open_gap {
                        warnings.push(format!(
                            "the changes after revision {revision} cannot be restored, because the backup \
                             has a gap there and no complete full backup follows it"
                        ));
                    }
                    warnings.extend(skip_reasons.iter().map(|error| {
                        format!("{error}. The restore used other objects in the backup instead")
                    }));
                    match restore(plan) {
                        Ok(output) => {
                            return Ok(Restored { output, revision, written_at, index, warnings });
                        }
                        Err(error) => error,
                    }
                }
                Err(Error::Unrestorable(reason)) => {
                    // The planner's `reason` calls the skipped segments missing. Leave it out if they exist
                    // and only need another encryption key.
                    if skip_reasons.is_empty() || !has_only_key_errors {
                        skip_reasons.push(reason);
                    } else if let Some(ranges) =
                        planner.with_keys(self.repository.keys()).describe_ranges()
                    {
                        skip_reasons.push(format!(
                            "Alternatively, choose one of these with --revision: {ranges}"
                        ));
                    }
                    return Err(Error::Unrestorable(skip_reasons.join("\n")).into());
                }
                Err(error) => error.into(),
            };
            let Some((segment_error, segment)) =
                cause(&error).and_then(|cause| Some((cause, cause.segment()?)))
            else {
                return Err(error);
            };
            let is_key_error =
                matches!(segment_error, Error::WrongKey { .. } | Error::Unencrypted(_));
            has_only_key_errors &= is_key_error;
            skip_reasons.push(segment_error.to_string());
            planner = planner.without([segment.id]);
            if is_key_error && let Some(key) = segment.key() {
                // Trying the other segments with that key one by one would unfold the whole history.
                planner = planner.without_key(key);
            }
        }
    }

    /// Warns if a time in the future has selected a `revision` that is not the newest.
    fn future_time_warning(&self, target: Target, revision: i64) -> Option<String> {
        let now = unix_seconds();
        let is_in_future = matches!(target, Target::Time(it) if it > now + CLOCK_SKEW_MAX);
        (is_in_future && revision < self.planner.newest()?.segment.revision).then(|| {
            format!(
                "the revisions after {revision} are dated in the future: this machine's clock shows only \
                 {}. If that is correct, a member's clock was ahead, and they were written before the \
                 requested time",
                time(now)
            )
        })
    }

    /// Returns the plan for `target`, and the moment that a time has selected. It prefers segments that the
    /// given keys can decrypt. If there are none, reading the plan fails with the ID of the missing key.
    fn plan(
        &self,
        planner: &mut Planner,
        target: Target,
        runtime: &Handle,
    ) -> Result<(Plan, Option<Moment>)> {
        let (revision, moment) = match target {
            Target::Newest => (None, None),
            Target::Revision(revision) => (Some(revision), None),
            Target::Time(seconds) => {
                let now = unix_seconds();
                // Unfold one run at a time, because many deltas without revisions may lie between them.
                while let Some(run) = timeline::run_near(planner, seconds, now) {
                    self.unfold(&[run], planner, runtime)?;
                }
                let mut read = |stored: &Arc<StoredSegment>| self.read_times(stored, runtime);
                let moment = timeline::moment_at(planner, seconds, now, &mut read)?;
                (Some(moment.revision), Some(moment))
            }
        };
        loop {
            let decryptable_planner = planner.clone().with_keys(self.repository.keys());
            let plan = decryptable_planner.plan(revision).or_else(|_| planner.plan(revision))?;
            if !plan.segments.iter().any(|stored| stored.is_run()) {
                return Ok((plan, moment));
            }
            // Try the full backup first, so that each unreadable one does not leave its chain in memory.
            let last_chunk = vec![Arc::new(plan.segments[0].last_chunk())];
            runtime.block_on(Pages::new(&self.repository, &self.name, last_chunk).check())?;
            self.unfold(&plan.segments, planner, runtime)?;
        }
    }

    /// Unfolds the runs among `segments` in `planner`.
    fn unfold(
        &self,
        segments: &[Arc<StoredSegment>],
        planner: &mut Planner,
        runtime: &Handle,
    ) -> Result<()> {
        let deltas = &mut planner.lineage.deltas;
        runtime.block_on(self.repository.unfold_among(&self.name, deltas, segments))
    }

    /// Returns the pairs of revision and Unix time that a segment contains, sorted by revision.
    fn read_times(&self, stored: &Arc<StoredSegment>, runtime: &Handle) -> Result<Vec<(i64, i64)>> {
        let mut pages = Pages::new(&self.repository, &self.name, vec![Arc::clone(stored)]);
        let mut times = Vec::new();
        while let Some(entries) = runtime.block_on(pages.next())? {
            times.extend(entries.iter().filter_map(timeline::timestamp_of));
        }
        times.sort_unstable();
        Ok(times)
    }
}

fn missing_edits_warning(plan: &Plan) -> Option<String> {
    let revision = plan.segments.first().filter(|_| plan.may_lack_edits)?.segment.revision;
    Some(format!(
        "the delta that ends at revision {revision} is missing from the backup. All keys are \
         intact, but a change of leases, users or roles right after that revision may be missing"
    ))
}

fn find_branch(catalog: &Catalog, name: &str, flag: &str, text: &str) -> Result<u64> {
    u64::from_str_radix(text, 16)
        .ok()
        .filter(|id| catalog.segments.iter().any(|stored| stored.segment.id == *id))
        .ok_or_else(|| {
            Error::Unrestorable(format!("{flag} {text:?} is not a branch of backup history {name}"))
        })
}

/// Returns the table entries whose keys start with `prefix` from the newest full backup of `planner`, if it
/// has one. Reads only the last chunks.
///
/// Fails with the errors of [`Pages::next`].
pub async fn newest_tables(
    repository: &Repository,
    history: &str,
    planner: &Planner,
    prefix: &[u8],
) -> Result<Tables> {
    let Some(Chain { full, .. }) = planner.chains(LinkRequirement::Exact).next_back() else {
        return Ok(Tables::new());
    };
    let segments = vec![Arc::clone(full)];
    let plan = Plan { segments, revision: full.segment.revision, may_lack_edits: false };
    read_tables(repository, history, plan, |_, key| key.starts_with(prefix)).await
}

/// Returns the table entries at the end of `plan` that `is_wanted` selects by table and key. Of the full
/// backup, it reads only the last chunks.
///
/// Fails with the errors of [`Pages::next`].
pub async fn read_tables(
    repository: &Repository,
    history: &str,
    mut plan: Plan,
    is_wanted: impl Fn(u8, &[u8]) -> bool,
) -> Result<Tables> {
    let mut replay = Replay::<Tables>::new(&plan);
    let full = plan.segments.remove(0);
    let is_needed = |entry: &Entry| match entry {
        Entry::Edit { table, key, .. } => is_wanted(*table, key),
        _ => matches!(entry, Entry::AllTables { .. }),
    };
    // The tables follow the records, so read backwards until the entry that starts them.
    let mut dump = Vec::new();
    for chunk in full.chunks.iter().rev() {
        let stored = StoredSegment { chunks: vec![*chunk], ..StoredSegment::clone(&full) };
        let mut pages = Pages::new(repository, history, vec![Arc::new(stored)]);
        let mut entries = Vec::new();
        while let Some(page) = pages.next().await? {
            entries.extend(page.into_iter().filter(&is_needed));
        }
        entries.append(&mut dump);
        dump = entries;
        if matches!(dump.first(), Some(Entry::AllTables { .. })) {
            break;
        }
    }
    for entry in dump {
        replay.apply(entry);
    }
    let mut pages = Pages::new(repository, history, plan.segments);
    while let Some(page) = pages.next().await? {
        for entry in page.into_iter().filter(&is_needed) {
            replay.apply(entry);
        }
    }
    Ok(replay.tables)
}

/// Returns the default history. Fails with the flag for each history if there is no default, or if the user
/// has named a history that does not exist.
async fn default_history(repository: &Repository, choice: Choice<'_>) -> Result<String> {
    let overviews = Overview::read_all(repository).await?;
    let mut text = match (choice.history, Overview::default_choice(&overviews)) {
        (None, Some(name)) => return Ok(name.to_owned()),
        (None, None) => "each cluster writes its own backup history, even a drill".to_owned(),
        (Some(name), _) => format!("there is no history {name:?} in this destination"),
    };
    let flag = format!("--{}history", choice.flag_prefix);
    text += &format!(". Choose one of these with {flag}:");
    for overview in overviews {
        text += &format!("\n  {flag}={overview}");
    }
    Err(Error::Unrestorable(text))
}
