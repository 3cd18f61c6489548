//! `revert`: restores the keys and values of an earlier revision, or undoes the listed revisions.
//!
//! [`rewind`] plans `--to`, and [`undo`] plans `--undo`. Both leave out the keys that [`skips`] selects.
//! Each key is written only if no other client has changed it since the revert was planned.

mod moves;
mod overwrites;
mod request;
mod rewind;
mod skips;
mod undo;
mod v2_writes;
mod write;

use kvd_base::amounts::counted;

use self::request::{Proposal, Request};
use super::from_backup::{Backup, ClusterConnection};
use super::plan::{LISTED_KEYS_MAX, PlanStyle};
use crate::args::{Globals, RevertArgs};
use crate::commands::output::confirm;
use crate::commands::{Session, bytes, parse_prefix_argument, progress};
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;
use crate::revisions::Revisions;

pub(crate) async fn revert(globals: &Globals, args: &RevertArgs, to: &mut Streams<'_>) -> Outcome {
    check_to_and_undo_flags(args)?;
    let prefixes = match args.undo {
        Some(_) if args.words.len() > 1 => args.words.iter().map(bytes).collect(),
        _ => vec![parse_prefix_argument(&args.words)?],
    };
    let viewer = args.view.viewer()?;
    let session = Session::open(globals, to).await?;
    let client = &session.client;
    let backup = Backup::open(&args.backup, ClusterConnection::Open(client), to).await?;
    let request = Request { client, backup: backup.as_ref(), prefixes, globals, args };
    let proposal = match &args.undo {
        Some(revisions) => undo::propose(&request, revisions, to).await?,
        None => rewind::propose(&request, to).await?,
    };
    let Some(Proposal { plan, action, remarks, guards, named_copies }) = proposal else {
        return Ok(());
    };
    let style = PlanStyle {
        action: &action,
        creation: "restore",
        viewer: args.show_values.then_some(&viewer),
        keys_max: LISTED_KEYS_MAX,
    };
    plan.print(&style, to)?;
    write!(to.err, "{remarks}")?;
    let mut changes = plan.into_changes();
    write::order_by_safety(&mut changes);
    let keys = counted(changes.len() as u64, "key");
    let question = globals.prompt_with_profile(&format!("Revert {keys}?"));
    if !changes.is_empty() && !args.yes && !confirm(&question, to)? {
        return Err(Failure::error("nothing was written; add --yes to confirm"));
    }
    let conflict_code = if args.strict { failure::CONDITION_FAILED } else { failure::ERROR };
    let writing = write::undo_changes(client, &mut changes, &guards, &named_copies, conflict_code);
    progress::with_spinner("writing the keys", writing).await?;
    Ok(writeln!(to.out, "reverted {keys}")?)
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
