//! `revert`: restores the keys and values of an earlier revision, or undoes one revision.
//!
//! Each key is written only if no other client has changed it since the revert was planned.
//!
//! By default, keys with a lease are skipped, because they belong to a running program such as a lock holder.
//! Restoring such a key without its lease would make it permanent, and deleting it would release the lock.

use std::collections::hash_map::{Entry, HashMap};

use kvd_base::amounts::counted;
use kvd_client::Client;

use super::changes::{Change, changes_in_revision, changes_since_backup, compare_revisions};
use super::from_backup::{Backup, ClusterConnection};
use super::later_writes;
use super::plan::{LISTED_KEYS_MAX, Plan, PlanStyle, guarded_txn, lease_of, print_list, value_of};
use super::times::HistoryPoint;
use super::times::resolve_past_revision;
use crate::args::{Globals, RevertArgs};
use crate::commands::output::{confirm, key_excerpt};
use crate::commands::progress;
use crate::commands::transfer::txn_limits::DEFAULT_REQUEST_BYTES_MAX;
use crate::commands::{Session, parse_prefix_argument};
use crate::failure::{Failure, Outcome, is_unanswered};
use crate::print::Streams;

/// Maximum number of keys in each transaction of a split revert. A server usually allows 128.
const TXN_KEYS_MAX: usize = 100;
/// Maximum number of bytes of values in such a transaction, if it has several keys.
const TXN_BYTES_MAX: usize = 512 << 10;

pub(crate) async fn revert(globals: &Globals, args: &RevertArgs, to: &mut Streams<'_>) -> Outcome {
    check_to_and_undo_flags(args)?;
    let prefix = parse_prefix_argument(&args.words)?;
    let viewer = args.view.viewer()?;
    let session = Session::open(globals, to).await?;
    let client = &session.client;
    let backup = Backup::open(&args.backup, ClusterConnection::Open(client), to).await?;
    let mut difference = match (args.undo, &backup) {
        (Some(revision), _) => {
            changes_in_revision(client, backup.as_ref(), &prefix, revision, to).await?
        }
        (None, Some(backup)) => changes_since_backup(client, backup, &prefix, &args.to, to).await?,
        (None, None) => {
            let old_revision = resolve_past_revision(client, &prefix, &args.to).await?;
            compare_revisions(client, &prefix, old_revision, 0, true).await?
        }
    };
    let old_revision = difference.from;
    let mut remarks = Vec::new();
    let (period, action) = match args.undo {
        Some(revision) => {
            (format!("at revision {revision}"), format!("Undoing revision {revision}"))
        }
        None => {
            remarks.extend(
                HistoryPoint::from_argument(&args.to)?
                    .explain_time_argument(&args.to, old_revision),
            );
            (
                format!("since revision {old_revision}"),
                format!("Reverting to revision {old_revision}"),
            )
        }
    };
    if let Some(backup) = &backup {
        remarks.extend(backup.describe_source_with_warning(client).await);
    }
    let mut warnings = Vec::new();
    if args.only_deleted {
        difference.changes.retain(|change| change.after.is_none());
        if args.undo.is_none() {
            let flags = args.backup.to_flags() + &globals.connection_flags;
            warnings =
                later_writes::warn(client, backup.as_ref(), &prefix, &difference, &flags, to).await;
        }
    }
    let existing = if warnings.is_empty() { "" } else { "that existed then " };
    remarks.extend(warnings);
    let remarks: String = remarks.into_iter().map(|line| line + "\n").collect();
    if difference.changes.is_empty() {
        let what = if args.only_deleted { "was deleted" } else { "has changed" };
        return Ok(writeln!(to.err, "{remarks}Nothing {existing}{what} {period}.")?);
    }
    if args.undo.is_some() {
        let superseded = difference.take_overwritten_changes(client).await?;
        print_list(to, "leave out", &superseded, LISTED_KEYS_MAX, |it| {
            format!("{}: a later revision has changed it", key_excerpt(&it.key))
        })?;
    }
    let plan = make_plan(client, difference.changes, args.with_leases).await?;
    let style = PlanStyle {
        action: &action,
        creation: "restore",
        viewer: Some(&viewer),
        keys_max: LISTED_KEYS_MAX,
    };
    plan.print(&style, to)?;
    write!(to.err, "{remarks}")?;
    confirm_and_revert(client, plan, globals, args.yes, to).await
}

fn check_to_and_undo_flags(args: &RevertArgs) -> Outcome {
    Err(Failure::bad_args(match (args.undo, args.to.is_empty()) {
        (None, true) => {
            "revert needs --to=REVISION or --to=TIME, such as 10m, or --undo=REVISION; `kvctl history KEY` \
             lists both"
        }
        (Some(_), false) => {
            "use either --to, which reverts to a revision, or --undo, which undoes a single revision"
        }
        (Some(..2), _) => "--undo needs the revision of a write; `kvctl history KEY` lists them",
        _ => return Ok(()),
    }))
}

async fn confirm_and_revert(
    client: &Client,
    plan: Plan,
    globals: &Globals,
    is_confirmed: bool,
    to: &mut Streams<'_>,
) -> Outcome {
    let changes = plan.into_changes();
    let keys = counted(changes.len() as u64, "key");
    let question = globals.prompt_with_profile(&format!("Revert {keys}?"));
    if !changes.is_empty() && !is_confirmed && !confirm(&question, to)? {
        return Err(Failure::error("nothing was written; add --yes to confirm"));
    }
    progress::with_spinner("writing the keys", undo_changes(client, &changes)).await?;
    Ok(writeln!(to.out, "reverted {keys}")?)
}

async fn make_plan(
    client: &Client,
    changes: Vec<Change>,
    with_leases: bool,
) -> Result<Plan, Failure> {
    let mut plan = Plan::default();
    let mut is_alive = HashMap::from([(0, true)]);
    for change in changes {
        let old_lease = lease_of(&change.before);
        let current_lease = lease_of(&change.after);
        if let Entry::Vacant(unknown) = is_alive.entry(old_lease) {
            unknown.insert(client.lease_time_to_live(old_lease, false).await?.ttl >= 0);
        }
        let reason = match (&change.before, current_lease) {
            _ if !is_alive[&old_lease] => Some("its lease has expired or was revoked"),
            (None, _) if current_lease != 0 => {
                Some("it is new, and will be deleted when its lease expires")
            }
            _ if with_leases || (old_lease, current_lease) == (0, 0) => None,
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
/// `apply`.
async fn undo_changes(client: &Client, changes: &[Change]) -> Outcome {
    let mut is_whole = changes.iter().map(size_in_txn).sum::<usize>() <= DEFAULT_REQUEST_BYTES_MAX;
    let mut written = 0;
    while written < changes.len() {
        let part = if is_whole { changes } else { first_part(&changes[written..]) };
        let done = format!("{written} of {} keys were written", changes.len());
        let response = match client.txn(guarded_txn(part)).await {
            Ok(response) => response,
            // The server, a quota and a proxy each refuse a large request in their own way.
            Err(error) if !is_unanswered(&error) && first_part(part).len() < part.len() => {
                is_whole = false;
                continue;
            }
            Err(error) => {
                let details = format!("Before that request, {done}.\n");
                return Err(Failure::of_write(error).append_details(&details));
            }
        };
        if !response.succeeded {
            return Err(Failure::error(format!(
                "another client changed a key; {done}: run the command again"
            )));
        }
        written += part.len();
    }
    Ok(())
}

/// Returns the changes for the next transaction of a split revert. `changes` must not be empty.
fn first_part(changes: &[Change]) -> &[Change] {
    let mut bytes = 0;
    let fitting = changes.iter().take(TXN_KEYS_MAX).take_while(|change| {
        bytes += size_in_txn(change);
        bytes <= TXN_BYTES_MAX
    });
    &changes[..fitting.count().max(1)]
}

fn size_in_txn(change: &Change) -> usize {
    2 * change.key.len() + value_of(&change.before).len()
}
