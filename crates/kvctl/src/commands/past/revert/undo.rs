//! Plans `revert --undo`, which takes back the listed revisions and keeps all others.

use super::request::{Proposal, Request};
use super::{moves, overwrites, skips, v2_writes};
use crate::commands::output::key_excerpt;
use crate::commands::past::changes::{
    Change, RevisionDiff, changes_in_revisions, changes_since_backup, compare_revisions,
};
use crate::commands::past::from_backup::is_key_in_range;
use crate::commands::past::plan::{LISTED_KEYS_MAX, Plan, print_list, revert_command};
use crate::commands::past::times::current_revision;
use crate::failure::{self, Failure};
use crate::print::Streams;
use crate::revisions::Revisions;

/// Returns `None` if the revisions have changed nothing.
pub(super) async fn propose(
    request: &Request<'_>,
    revisions: &Revisions,
    to: &mut Streams<'_>,
) -> Result<Option<Proposal>, Failure> {
    let Request { client, backup, args, .. } = *request;
    let mut difference = read_difference(request, revisions, to).await?;
    v2_writes::refuse(request, revisions, &difference.changes).await?;
    if args.only_deleted {
        difference.changes.retain(|change| change.after.is_none());
    }
    let ending = format!("{} at {}", request.change_verb(), revisions.describe());
    let scope = describe_unchanged_prefixes(request, revisions, &difference.changes, &ending)
        + &describe_scope(request, revisions);
    if difference.changes.is_empty() && args.strict {
        let message = format!("nothing {ending}: check the cluster, the prefix and the revision");
        return Err(Failure::new(failure::CONDITION_FAILED, message).with_details(scope));
    }
    let mut remarks = String::new();
    if let Some(backup) = backup {
        remarks.extend(
            backup.describe_source_with_warning(client).await.into_iter().map(|line| line + "\n"),
        );
    }
    remarks += &scope;
    if difference.changes.is_empty() {
        write!(to.err, "{remarks}")?;
        return Ok(None);
    }
    let named_moves = find_named_moves(request, &difference, to).await?;
    let moves = if named_moves.is_empty() {
        let coincidences = overwrites::find_coincidences(request, &difference, to).await;
        &moves::anywhere(&difference.changes, &coincidences)
    } else {
        &named_moves
    };
    let (superseded, undone) = skips::take_later_changes(client, &mut difference, to).await?;
    let plan = skips::make_plan(request, difference.changes, &undone, moves, &named_moves).await?;
    if args.strict && (!superseded.is_empty() || plan.skips_keys()) {
        return refuse_partial_undo(request, &superseded, &plan, revisions, to);
    }
    skips::print_superseded(&superseded, to)?;
    let guards = if args.strict { undone } else { Vec::new() };
    Ok(Some(Proposal {
        plan,
        action: format!("Undoing {}", revisions.describe()),
        remarks,
        guards,
        named_copies: named_moves
            .into_iter()
            .flat_map(|moves| moves.copies)
            .map(|kv| kv.key)
            .collect(),
    }))
}

async fn read_difference(
    request: &Request<'_>,
    revisions: &Revisions,
    to: &mut Streams<'_>,
) -> Result<RevisionDiff, Failure> {
    let Request { client, backup, args, .. } = *request;
    let prefix = &request.prefixes[0];
    if let Some(number) = revisions.as_one_number
        && number <= current_revision(client, prefix).await?
    {
        return Err(Failure::bad_args(format!(
            "--undo is ambiguous: write {number} for one revision, or begin a list with a range such as 7-7"
        )));
    }
    // This is probably another cluster, in which the revision has changed nothing.
    if args.strict
        && backup.is_none()
        && revisions.first() > current_revision(client, prefix).await?
    {
        return Ok(RevisionDiff {
            changes: Vec::new(),
            from: revisions.first() - 1,
            to: revisions.last(),
        });
    }
    let ranges: Vec<_> = request.prefixes.iter().map(|word| request.key_range(word)).collect();
    changes_in_revisions(client, backup, &ranges, revisions, to).await
}

/// Finds the moves between the two prefixes, if there are two, as in the undo that `mv` prints.
async fn find_named_moves(
    request: &Request<'_>,
    listed: &RevisionDiff,
    to: &mut Streams<'_>,
) -> Result<Vec<moves::Move>, Failure> {
    let Request { client, backup, .. } = *request;
    let [first, second] = &request.prefixes[..] else { return Ok(Vec::new()) };
    let mut source_changes = Vec::new();
    for (from, into) in [(first, second), (second, first)] {
        let destination = request.key_range(into);
        let mut writes = listed.changes.iter().filter(|change| change.after.is_some());
        if !writes.any(|change| is_key_in_range(&change.key, &destination)) {
            continue;
        }
        let range = request.key_range(from);
        let until_now = match backup {
            Some(backup) => {
                changes_since_backup(client, backup, &range, &listed.from.to_string(), to).await?
            }
            None => compare_revisions(client, &range, listed.from, 0, true).await?,
        };
        source_changes.extend(until_now.changes);
    }
    Ok(moves::between([first, second], &listed.changes, &source_changes))
}

fn describe_unchanged_prefixes(
    request: &Request<'_>,
    revisions: &Revisions,
    changes: &[Change],
    ending: &str,
) -> String {
    let mut lines = String::new();
    for prefix in &request.prefixes {
        let Some(line) = request.describe_if_unchanged(prefix, changes, ending) else { continue };
        lines += &line;
        let name = key_excerpt(prefix);
        if name.starts_with(|first: char| first.is_ascii_digit()) && Revisions::parse(&name).is_ok()
        {
            let list = revisions.to_list();
            lines += &format!(
                "If {name} is another revision to undo, write --undo={list},{name} instead.\n"
            );
        }
    }
    lines
}

/// Returns a line that says that `--undo` may leave changes to other keys, or nothing for the whole store.
fn describe_scope(request: &Request<'_>, revisions: &Revisions) -> String {
    let Request { prefixes, globals, args, .. } = request;
    let scope = match &prefixes[..] {
        _ if args.range_end.is_some() => "this range was".to_owned(),
        _ if prefixes.iter().any(Vec::is_empty) => return String::new(),
        _ if args.exact => "the given keys were".to_owned(),
        [prefix] => format!("the prefix {} was", key_excerpt(prefix)),
        _ => "the given prefixes were".to_owned(),
    };
    format!(
        "Only {scope} examined. To see all changes of {}, run `kvctl diff --from={} --to={} --keys-only{}{}`.\n",
        revisions.describe(),
        revisions.first() - 1,
        revisions.last(),
        args.backup.to_flags(),
        globals.connection_flags
    )
}

/// Lists the keys that prevent a complete undo of `revisions`, and fails with the alternatives.
fn refuse_partial_undo<T>(
    request: &Request<'_>,
    superseded: &[Change],
    plan: &Plan,
    revisions: &Revisions,
    to: &mut Streams<'_>,
) -> Result<T, Failure> {
    print_list(to, "cannot undo", superseded, LISTED_KEYS_MAX, |it| match &it.after {
        Some(kv) => {
            format!("{}: revision {} has changed it", key_excerpt(&it.key), kv.mod_revision)
        }
        None => format!("{}: a later revision has deleted it", key_excerpt(&it.key)),
    })?;
    plan.print_skipped("cannot undo", to)?;
    let prefixes = &request.prefixes;
    let flags = request.flags_for_advice();
    let rewinds = prefixes.iter().map(|prefix| {
        format!(
            "`{}`",
            revert_command(&[prefix], &format!("--to={}{flags}", revisions.first() - 1))
        )
    });
    let selection: String = [
        (request.args.only_deleted, " --only-deleted"),
        (request.args.with_leases, " --with-leases"),
        (request.args.delete_leased, " --delete-leased"),
    ]
    .into_iter()
    .filter_map(|(is_set, flag)| is_set.then_some(flag))
    .collect();
    let message =
        format!("{} cannot be undone completely, so nothing was written", revisions.describe());
    Err(Failure::new(failure::CONDITION_FAILED, message).with_details(format!(
        "Undo the later changes first, or choose an alternative:\n  \
         To take back all later changes too, including those to other keys: {}\n  \
         To leave the listed keys as they are, and undo the rest: `{}`\n",
        Vec::from_iter(rewinds).join(" and "),
        revert_command(prefixes, &format!("--undo={}{selection}{flags}", revisions.to_list()))
    )))
}
