//! `revert`: restores the keys and values of an earlier revision, or undoes the listed revisions.
//!
//! Each key is written only if no other client has changed it since the revert was planned.
//!
//! By default, keys with a lease are skipped, because they belong to a running program such as a lock holder.
//! Restoring such a key without its lease would make it permanent, and deleting it would release the lock.

use std::collections::HashSet;

use bytes::Bytes;
use kvd_base::amounts::counted;
use kvd_base::escape::shell_word;
use kvd_client::{Client, Span};

use super::changes::{
    Change, KeyRange, RevisionDiff, changes_in_revisions, changes_since_backup, compare_in_backup,
    compare_revisions,
};
use super::from_backup::{Backup, ClusterConnection, is_key_in_range};
use super::later_writes;
use super::plan::{
    LISTED_KEYS_MAX, Plan, PlanStyle, guarded_txn, lease_of, print_list, revert_command, value_of,
};
use super::times::{HistoryPoint, current_revision, describe_server_choice, resolve_past_revision};
use crate::args::{Globals, RevertArgs};
use crate::commands::keys::lease_cache::LeaseCache;
use crate::commands::output::{confirm, key_excerpt};
use crate::commands::progress;
use crate::commands::transfer::txn_limits::{DEFAULT_REQUEST_BYTES_MAX, exceeds_limits};
use crate::commands::{Session, bytes, parse_prefix_argument};
use crate::failure::{self, Failure, Outcome, is_unanswered};
use crate::print::Streams;
use crate::revisions::Revisions;

/// Maximum number of keys in each transaction of a split revert. A server usually allows 128.
const TXN_KEYS_MAX: usize = 100;
/// Maximum number of bytes of values in such a transaction, if it has several keys.
const TXN_BYTES_MAX: usize = 512 << 10;

pub(crate) async fn revert(globals: &Globals, args: &RevertArgs, to: &mut Streams<'_>) -> Outcome {
    // A closed pipe usually counts as success, but here it would hide that nothing was written.
    let count = plan_and_revert(globals, args, to).await.map_err(|failure| match failure.code {
        failure::SUCCESS => Failure { code: failure::IO, ..failure },
        _ => failure,
    })?;
    if let Some(count) = count {
        writeln!(to.out, "reverted {}", counted(count as u64, "key"))?;
    }
    Ok(())
}

/// Returns the number of written keys, or `None` if nothing had changed.
async fn plan_and_revert(
    globals: &Globals,
    args: &RevertArgs,
    to: &mut Streams<'_>,
) -> Result<Option<usize>, Failure> {
    check_to_and_undo_flags(args)?;
    let prefixes = match args.undo {
        Some(_) if args.words.len() > 1 => args.words.iter().map(bytes).collect(),
        _ => vec![parse_prefix_argument(&args.words)?],
    };
    let viewer = args.view.viewer()?;
    let session = Session::open(globals, to).await?;
    let client = &session.client;
    let backup = Backup::open(&args.backup, ClusterConnection::Open(client), to).await?;
    let mut difference = read_difference(client, backup.as_ref(), &prefixes, args, to).await?;
    let flags = flags_for_advice(globals, args);
    let mut remarks = Vec::new();
    let (period, action) = describe_target(args, difference.from, &mut remarks)?;
    if let Some(backup) = &backup {
        remarks.extend(backup.describe_source_with_warning(client).await);
    } else {
        remarks.extend(describe_server_choice(client, &args.to, difference.from).await);
    }
    let mut warnings = Vec::new();
    if args.only_deleted {
        difference.changes.retain(|change| change.after.is_none());
        if args.undo.is_none() {
            warnings =
                later_writes::warn(client, backup.as_ref(), &prefixes[0], &difference, &flags, to)
                    .await;
        }
    }
    let existing = if warnings.is_empty() { "" } else { "that existed then " };
    remarks.extend(warnings);
    let remarks: String = remarks.into_iter().map(|line| line + "\n").collect();
    let what = if args.only_deleted { "was deleted" } else { "has changed" };
    let nothing = format!("{existing}{what} {period}");
    let unchanged = describe_unchanged_prefixes(&prefixes, &difference.changes, args, &nothing);
    let scope = describe_scope(&prefixes, globals, args);
    if difference.changes.is_empty() {
        if args.strict {
            return Err(Failure::new(
                failure::CONDITION_FAILED,
                format!("nothing {what} {period}: check the cluster, the prefix and the revision"),
            )
            .with_details(unchanged + &scope));
        }
        write!(to.err, "{remarks}{unchanged}{scope}")?;
        return Ok(None);
    }
    let (superseded, undone) = take_later_changes(client, &mut difference, args, to).await?;
    let plan = make_plan(client, difference.changes, args).await?;
    if let Some(revisions) = &args.undo
        && args.strict
        && !(superseded.is_empty() && plan.skipped.is_empty())
    {
        return refuse_partial_undo(&superseded, &plan, revisions, &prefixes, &flags, to);
    }
    let style = PlanStyle {
        action: &action,
        creation: "restore",
        viewer: args.show_values.then_some(&viewer),
        keys_max: LISTED_KEYS_MAX,
    };
    plan.print(&style, to)?;
    write!(to.err, "{remarks}{unchanged}{scope}")?;
    confirm_and_revert(client, plan, &undone, globals, args, to).await.map(Some)
}

/// Returns the changes to undo. Only `--undo` has more than one prefix.
async fn read_difference(
    client: &Client,
    backup: Option<&Backup>,
    prefixes: &[Vec<u8>],
    args: &RevertArgs,
    to: &mut Streams<'_>,
) -> Result<RevisionDiff, Failure> {
    let prefix = &prefixes[0];
    let until = args.until.unwrap_or_default();
    let ranges = Vec::from_iter(prefixes.iter().map(|word| key_range(word, args)));
    match (&args.undo, backup) {
        (Some(Revisions { as_one_number: Some(number), .. }), _)
            if *number <= current_revision(client, prefix).await? =>
        {
            Err(Failure::bad_args(format!(
                "--undo is ambiguous: write {number} for one revision, or begin a list with a range such as 7-7"
            )))
        }
        // This is probably another cluster, in which the revision has changed nothing.
        (Some(revisions), None)
            if args.strict && revisions.first() > current_revision(client, prefix).await? =>
        {
            Ok(RevisionDiff {
                changes: Vec::new(),
                from: revisions.first() - 1,
                to: revisions.last(),
            })
        }
        (Some(revisions), _) => changes_in_revisions(client, backup, &ranges, revisions, to).await,
        (None, Some(backup)) if until > 0 => {
            let difference =
                compare_in_backup(backup, &ranges[0], &args.to, &until.to_string(), to).await?;
            check_period(difference.from, until)?;
            Ok(difference)
        }
        (None, Some(backup)) => {
            changes_since_backup(client, backup, &ranges[0], &args.to, to).await
        }
        (None, None) => {
            let old_revision = resolve_past_revision(client, prefix, &args.to).await?;
            check_period(old_revision, until)?;
            compare_revisions(client, &ranges[0], old_revision, until, true).await
        }
    }
}

fn check_period(old_revision: i64, until: i64) -> Outcome {
    if (1..old_revision).contains(&until) {
        return Err(Failure::bad_args("--until must not be earlier than --to"));
    }
    Ok(())
}

/// Returns a line for each prefix without `changes`, which may be a typing error. `ending` completes the
/// sentence that begins with "Nothing".
fn describe_unchanged_prefixes(
    prefixes: &[Vec<u8>],
    changes: &[Change],
    args: &RevertArgs,
    ending: &str,
) -> String {
    let mut lines = String::new();
    for prefix in prefixes {
        let range = key_range(prefix, args);
        if changes.iter().any(|change| is_key_in_range(&change.key, &range)) {
            continue;
        }
        let name = key_excerpt(prefix);
        lines += &match &args.range_end {
            Some(_) => format!("Nothing in this range {ending}.\n"),
            None if prefix.is_empty() => format!("Nothing {ending}.\n"),
            None if args.exact => format!("Nothing with the key {name} {ending}.\n"),
            None => format!("Nothing under the prefix {name} {ending}.\n"),
        };
        if let Some(revisions) = &args.undo
            && name.starts_with(|it: char| it.is_ascii_digit())
            && Revisions::parse(&name).is_ok()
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
fn describe_scope(prefixes: &[Vec<u8>], globals: &Globals, args: &RevertArgs) -> String {
    let Some(revisions) = &args.undo else { return String::new() };
    let scope = match prefixes {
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

/// Returns the keys that an argument stands for. A tenant's permission need not cover a whole prefix.
fn key_range(word: &[u8], args: &RevertArgs) -> KeyRange {
    let key = Bytes::copy_from_slice(word);
    match &args.range_end {
        Some(end) => {
            let (first, no_end) = Span::FromKey.bounds(key);
            (first, if end.is_empty() { no_end } else { bytes(end).into() })
        }
        None if args.exact => (key, [word, b"\0"].concat().into()),
        None => Span::Prefix.bounds(key),
    }
}

/// Returns the words for the period that is undone, and for the subject of the plan.
fn describe_target(
    args: &RevertArgs,
    old_revision: i64,
    remarks: &mut Vec<String>,
) -> Result<(String, String), Failure> {
    if let Some(revisions) = args.undo.as_ref().map(Revisions::describe) {
        return Ok((format!("at {revisions}"), format!("Undoing {revisions}")));
    }
    remarks.extend(
        HistoryPoint::from_argument(&args.to)?.explain_time_argument(&args.to, old_revision),
    );
    Ok((format!("since revision {old_revision}"), format!("Reverting to revision {old_revision}")))
}

/// Returns the flags that a suggested `revert` shares with this one, each preceded by a space.
fn flags_for_advice(globals: &Globals, args: &RevertArgs) -> String {
    let hiding = if args.show_values { "" } else { " --show-values=false" };
    let span = match &args.range_end {
        Some(end) => &format!(" --range-end={}", shell_word(bytes(end))),
        None if args.exact => " --exact",
        None => "",
    };
    format!("{span}{hiding}{}{}", args.backup.to_flags(), globals.connection_flags)
}

/// Removes the keys that have changed after `difference`. With `--strict`, returns those that have a third
/// value, and those that are already restored.
async fn take_later_changes(
    client: &Client,
    difference: &mut RevisionDiff,
    args: &RevertArgs,
    to: &mut Streams<'_>,
) -> Result<(Vec<Change>, Vec<Change>), Failure> {
    if args.undo.is_none() && args.until.is_none() {
        return Ok(Default::default());
    }
    let changes = difference.take_overwritten_changes(client).await?;
    // A key that has its old value under another lease will not stay restored.
    let (superseded, undone): (Vec<_>, Vec<_>) = changes
        .into_iter()
        .partition(|it| it.has_different_values() || lease_of(&it.before) != lease_of(&it.after));
    if !undone.is_empty() {
        writeln!(to.err, "Already restored: {}.", counted(undone.len() as u64, "key"))?;
    }
    if args.strict {
        return Ok((superseded, undone));
    }
    print_list(to, "leave out", &superseded, LISTED_KEYS_MAX, |it| {
        format!("{}: a later revision has changed it", key_excerpt(&it.key))
    })?;
    Ok(Default::default())
}

/// Lists the keys that prevent a complete undo of `revisions`, and fails with the alternatives.
fn refuse_partial_undo<T>(
    superseded: &[Change],
    plan: &Plan,
    revisions: &Revisions,
    prefixes: &[Vec<u8>],
    flags: &str,
    to: &mut Streams<'_>,
) -> Result<T, Failure> {
    print_list(to, "cannot undo", superseded, LISTED_KEYS_MAX, |it| match &it.after {
        Some(kv) => {
            format!("{}: revision {} has changed it", key_excerpt(&it.key), kv.mod_revision)
        }
        None => format!("{}: a later revision has deleted it", key_excerpt(&it.key)),
    })?;
    print_list(to, "cannot undo", &plan.skipped, LISTED_KEYS_MAX, |(key, reason)| {
        format!("{}: {reason}", key_excerpt(key))
    })?;
    let rewinds = prefixes.iter().map(|prefix| {
        format!(
            "`{}`",
            revert_command(&[prefix], &format!("--to={}{flags}", revisions.first() - 1))
        )
    });
    let message =
        format!("{} cannot be undone completely, so nothing was written", revisions.describe());
    Err(Failure::new(failure::CONDITION_FAILED, message).with_details(format!(
        "Undo the later changes first, or choose an alternative:\n  \
         To take back all later changes too, including those to other keys: {}\n  \
         To leave the listed keys as they are, and undo the rest: `{}`\n",
        Vec::from_iter(rewinds).join(" and "),
        revert_command(prefixes, &format!("--undo={}{flags}", revisions.to_list()))
    )))
}

fn check_to_and_undo_flags(args: &RevertArgs) -> Outcome {
    Err(Failure::bad_args(match (args.undo.as_ref().map(Revisions::first), args.to.is_empty()) {
        (None, true) => {
            "revert needs --to=REVISION or --to=TIME, such as 10m, or --undo=REVISION; `kvctl history KEY` \
             lists both"
        }
        (Some(_), false) => {
            "use either --to, which reverts to a revision, or --undo, which undoes only the listed revisions"
        }
        (Some(..2), _) => "--undo needs the revision of a write; `kvctl history KEY` lists them",
        (None, _) if args.strict => "--strict requires --undo",
        (Some(_), _) if args.until.is_some() => "--until cannot be combined with --undo",
        _ if args.exact && (args.words.is_empty() || args.words.iter().any(|it| it.is_empty())) => {
            "--exact requires a key that is not empty"
        }
        _ if args.range_end.is_some() && (args.exact || args.words.len() > 1) => {
            "--range-end cannot be combined with --exact or with several keys"
        }
        _ if args.only_deleted && (args.exact || args.range_end.is_some()) => {
            "--only-deleted cannot be combined with --exact or --range-end"
        }
        _ => return Ok(()),
    }))
}

async fn confirm_and_revert(
    client: &Client,
    plan: Plan,
    undone: &[Change],
    globals: &Globals,
    args: &RevertArgs,
    to: &mut Streams<'_>,
) -> Result<usize, Failure> {
    let changes = plan.into_changes();
    let keys = counted(changes.len() as u64, "key");
    let question = globals.prompt_with_profile(&format!("Revert {keys}?"));
    if !changes.is_empty() && !args.yes && !confirm(&question, to)? {
        return Err(Failure::error("nothing was written; add --yes to confirm"));
    }
    progress::with_spinner("writing the keys", undo_changes(client, &changes, undone, args))
        .await?;
    Ok(changes.len())
}

async fn make_plan(
    client: &Client,
    changes: Vec<Change>,
    args: &RevertArgs,
) -> Result<Plan, Failure> {
    let mut plan = Plan::default();
    let mut leases = LeaseCache::default();
    leases.load(client, changes.iter().map(|change| lease_of(&change.before))).await?;
    // A new key with the lease and the value of a restored key is the copy that a move has made.
    let restored = changes.iter().filter(|it| it.after.is_none() && args.undo.is_some());
    let moved: HashSet<_> = restored
        .filter_map(|it| it.before.as_ref().filter(|kv| kv.lease != 0))
        .map(|kv| (kv.lease, kv.value.clone()))
        .collect();
    for change in changes {
        let is_copy =
            change.after.as_ref().is_some_and(|kv| moved.contains(&(kv.lease, kv.value.clone())));
        let old_lease = lease_of(&change.before);
        let current_lease = lease_of(&change.after);
        let reason = match (&change.before, current_lease) {
            _ if old_lease != 0 && leases.granted_ttl(old_lease).is_none() => {
                Some("its lease has expired or was revoked")
            }
            (None, _) if current_lease != 0 && !(is_copy && args.with_leases) => {
                Some("it is new, and will be deleted when its lease expires")
            }
            _ if args.with_leases || (old_lease, current_lease) == (0, 0) => None,
            _ => Some("it has a lease; use --with-leases to restore it"),
        };
        match reason {
            Some(reason) => plan.skip(&change.key, reason),
            None => plan.add(change),
        }
    }
    Ok(plan)
}

/// Undoes all changes, in one transaction if the server accepts it, so that watchers see no half of an undone
/// `apply`. That transaction also requires the keys of `undone` to be unchanged.
async fn undo_changes(
    client: &Client,
    changes: &[Change],
    undone: &[Change],
    args: &RevertArgs,
) -> Outcome {
    let mut is_whole = changes.iter().map(size_in_txn).sum::<usize>() <= DEFAULT_REQUEST_BYTES_MAX;
    let mut keys_max = TXN_KEYS_MAX;
    let mut written = 0;
    while written < changes.len() {
        let part = if is_whole { changes } else { first_part(&changes[written..], keys_max) };
        let guards = if is_whole { undone } else { &[] };
        let done = format!("{written} of {} keys were written", changes.len());
        let response = match client.txn(guarded_txn(part, guards)).await {
            Ok(response) => response,
            // The server, a quota and a proxy each refuse a large request in their own way.
            Err(error)
                if !is_unanswered(&error)
                    && first_part(part, keys_max).len() < part.len() + guards.len() =>
            {
                is_whole = false;
                continue;
            }
            // The server's limits may be lower than the defaults.
            Err(error) if part.len() > 1 && exceeds_limits(&error) => {
                is_whole = false;
                keys_max = part.len() / 2;
                continue;
            }
            Err(error) => {
                let details =
                    format!("Before that request, {done}. To finish, run the command again.\n");
                return Err(Failure::of_write(error).append_details(&details));
            }
        };
        if !response.succeeded {
            let code = if args.strict && written == 0 {
                failure::CONDITION_FAILED
            } else {
                failure::ERROR
            };
            return Err(Failure::new(
                code,
                format!("another client changed a key; {done}: run the command again"),
            ));
        }
        written += part.len();
    }
    Ok(())
}

/// Returns the changes for the next transaction of a split revert. `changes` must not be empty.
fn first_part(changes: &[Change], keys_max: usize) -> &[Change] {
    let mut bytes = 0;
    let fitting = changes.iter().take(keys_max).take_while(|change| {
        bytes += size_in_txn(change);
        bytes <= TXN_BYTES_MAX
    });
    &changes[..fitting.count().max(1)]
}

fn size_in_txn(change: &Change) -> usize {
    2 * change.key.len() + value_of(&change.before).len()
}
