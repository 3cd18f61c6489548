//! Plans `revert --to`, which returns a range of keys to an earlier revision.

use std::collections::HashSet;

use super::request::{Proposal, Request};
use super::{moves, overwrites, skips, v2_writes};
use crate::commands::past::changes::{
    RevisionDiff, changes_since_backup, compare_in_backup, compare_revisions,
};
use crate::commands::past::later_writes;
use crate::commands::past::times::{HistoryPoint, describe_server_choice, resolve_past_revision};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;
use crate::revisions::Revisions;

/// Returns `None` if nothing has changed.
pub(super) async fn propose(
    request: &Request<'_>,
    to: &mut Streams<'_>,
) -> Result<Option<Proposal>, Failure> {
    let Request { client, backup, args, .. } = *request;
    let prefix = &request.prefixes[0];
    let mut difference = read_difference(request, to).await?;
    let from = difference.from;
    if difference.changes.is_empty()
        && request.is_whole_store()
        && from < difference.to
        && let Some(period) = Revisions::new(std::iter::once(from + 1..=difference.to).collect())
    {
        v2_writes::refuse(request, &period, &[]).await?;
    }
    let mut lines = Vec::new();
    lines.extend(HistoryPoint::from_argument(&args.to)?.explain_time_argument(&args.to, from));
    lines.extend(match backup {
        Some(backup) => backup.describe_source_with_warning(client).await,
        None => Vec::from_iter(describe_server_choice(client, &args.to, from).await),
    });
    let mut warnings = Vec::new();
    if args.only_deleted {
        difference.changes.retain(|change| change.after.is_none());
        let flags = request.flags_for_advice();
        warnings = later_writes::warn(client, backup, prefix, &difference, &flags, to).await;
    }
    let existing = if warnings.is_empty() { "" } else { "that existed then " };
    let ending = format!("{existing}{} since revision {from}", request.change_verb());
    let mut remarks: String = lines.into_iter().chain(warnings).map(|line| line + "\n").collect();
    remarks.extend(request.describe_if_unchanged(prefix, &difference.changes, &ending));
    if difference.changes.is_empty() {
        write!(to.err, "{remarks}")?;
        return Ok(None);
    }
    // Without `--until`, only a lease can keep a source from being restored.
    let coincidences = match args.until {
        Some(_) => overwrites::find_coincidences(request, &difference, to).await,
        None => HashSet::new(),
    };
    let moves = moves::anywhere(&difference.changes, &coincidences);
    let mut undone = Vec::new();
    if args.until.is_some() {
        let superseded;
        (superseded, undone) = skips::take_later_changes(client, &mut difference, to).await?;
        skips::print_superseded(&superseded, to)?;
    }
    let plan = skips::make_plan(request, difference.changes, &undone, &moves, &[]).await?;
    let action = format!("Reverting to revision {from}");
    Ok(Some(Proposal { plan, action, remarks, guards: Vec::new(), named_copies: HashSet::new() }))
}

async fn read_difference(
    request: &Request<'_>,
    to: &mut Streams<'_>,
) -> Result<RevisionDiff, Failure> {
    let Request { client, backup, args, .. } = *request;
    let prefix = &request.prefixes[0];
    let range = request.key_range(prefix);
    let until = args.until.unwrap_or_default();
    match backup {
        Some(backup) if until > 0 => {
            let difference =
                compare_in_backup(backup, &range, &args.to, &until.to_string(), to).await?;
            check_period(difference.from, until)?;
            Ok(difference)
        }
        Some(backup) => changes_since_backup(client, backup, &range, &args.to, to).await,
        None => {
            let old_revision = resolve_past_revision(client, prefix, &args.to).await?;
            check_period(old_revision, until)?;
            compare_revisions(client, &range, old_revision, until, true).await
        }
    }
}

fn check_period(old_revision: i64, until: i64) -> Outcome {
    if (1..old_revision).contains(&until) {
        return Err(Failure::bad_args("--until must not be earlier than --to"));
    }
    Ok(())
}
