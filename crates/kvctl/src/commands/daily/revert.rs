//! revert: writes the keys and values of an earlier revision again.
//!
//! Each key is written only if it has not changed since it was compared. A key with a lease belongs to a
//! running program, such as the holder of a lock. Without its lease it would stay for ever, and deleting it
//! would release the lock. So such keys are left out.

use std::collections::hash_map::{Entry, HashMap};

use kvd_client::{Client, Compare, DeleteOptions, KeyValue, Op, PutOptions, Txn};

use super::changes::{Change, compare, since_backup};
use super::from_backup::{Backup, Cluster};
use super::hunks::hunks;
use super::times::Point;
use super::{Session, confirm, counted, excerpt, key_text, past_revision, prefix};
use crate::args::{Globals, RevertArgs};
use crate::commands::progress;
use crate::failure::{Failure, Outcome};
use crate::kubernetes::Viewer;
use crate::print::Streams;

/// Maximum number of keys in a transaction. The usual limit of a server is 128 operations.
const KEYS_MAX: usize = 100;
/// Maximum number of bytes of values in a transaction with several keys.
const BYTES_MAX: usize = 512 << 10;
/// Number of keys of each kind that are listed before the question.
const LISTED: usize = 20;

/// The changes to undo, by what will happen to their keys.
#[derive(Default)]
struct Plan {
    deleted: Vec<Change>,
    overwritten: Vec<Change>,
    restored: Vec<Change>,
    /// Keys that stay as they are because of a lease, with the reason.
    left_out: Vec<(Change, &'static str)>,
}

pub(in super::super) async fn revert(
    globals: &Globals,
    args: &RevertArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    if args.to.is_empty() {
        return Err(Failure::bad_args(
            "revert needs --to=REVISION or --to=TIME, such as 10m; `kvctl history KEY` lists both",
        ));
    }
    let prefix = prefix(&args.words)?;
    let viewer = Viewer::new(&args.view)?;
    let session = Session::open(globals, to).await?;
    let client = &session.client;
    let backup = Backup::open(&args.backup, Cluster::Open(client), to).await?;
    let point = Point::of(&args.to)?;
    let mut difference = match &backup {
        Some(backup) => since_backup(client, backup, &prefix, &args.to, to).await?,
        None => {
            let then = past_revision(client, &prefix, &args.to).await?;
            compare(client, &prefix, then, 0, true).await?
        }
    };
    let then = difference.from;
    let mut remarks = Vec::from_iter(point.explain(&args.to, then));
    if let Some(backup) = &backup {
        remarks.extend(backup.origin(client).await);
    }
    let remarks: String = remarks.into_iter().map(|line| line + "\n").collect();
    if args.only_deleted {
        difference.changes.retain(|change| change.after.is_none());
    }
    if difference.changes.is_empty() {
        let what = if args.only_deleted {
            "was deleted"
        } else {
            "has changed"
        };
        return Ok(writeln!(
            to.err,
            "{remarks}Nothing {what} since revision {then}."
        )?);
    }
    let plan = Plan::new(client, difference.changes, args.with_leases).await?;
    plan.show(then, &viewer, to)?;
    write!(to.err, "{remarks}")?;
    let changes: Vec<Change> = [plan.deleted, plan.overwritten, plan.restored]
        .into_iter()
        .flatten()
        .collect();
    let keys = counted(changes.len() as u64, "key");
    let question = globals.with_profile(&format!("Revert {keys}?"));
    if !changes.is_empty() && !args.yes && !confirm(&question, to)? {
        return Err(Failure::error(
            "nothing was written; --yes answers the question",
        ));
    }
    progress::during("writing the keys", write(client, &changes)).await?;
    Ok(writeln!(to.out, "reverted {keys}")?)
}

fn lease_of(kv: &Option<KeyValue>) -> i64 {
    kv.as_ref().map_or(0, |kv| kv.lease)
}

fn value_of(kv: &Option<KeyValue>) -> &[u8] {
    kv.as_ref().map_or(&[], |kv| &kv.value)
}

impl Plan {
    async fn new(
        client: &Client,
        changes: Vec<Change>,
        with_leases: bool,
    ) -> Result<Plan, Failure> {
        let (mut plan, mut is_alive) = (Plan::default(), HashMap::from([(0, true)]));
        for change in changes {
            let (then, now) = (lease_of(&change.before), lease_of(&change.after));
            if let Entry::Vacant(unknown) = is_alive.entry(then) {
                unknown.insert(client.lease_time_to_live(then, false).await?.ttl >= 0);
            }
            let reason = match (&change.before, now) {
                _ if !is_alive[&then] => Some("its lease has ended"),
                (None, _) if now != 0 => Some("it is new and has a lease, which will remove it"),
                _ if with_leases || (then, now) == (0, 0) => None,
                _ => Some("it has a lease; --with-leases brings it back as it was"),
            };
            match (reason, &change.before, &change.after) {
                (Some(reason), ..) => plan.left_out.push((change, reason)),
                (_, None, _) => plan.deleted.push(change),
                (_, _, None) => plan.restored.push(change),
                _ => plan.overwritten.push(change),
            }
        }
        Ok(plan)
    }

    /// Lists what will happen. What loses data comes first.
    fn show(&self, revision: i64, viewer: &Viewer, to: &mut Streams<'_>) -> Outcome {
        let lease = |change: &Change| match (lease_of(&change.before), lease_of(&change.after)) {
            (0, 0) => String::new(),
            (0, _) => ", without its lease".to_owned(),
            (lease, _) => format!(", with lease {lease:x}"),
        };
        list(to, "delete", &self.deleted, |it| {
            format!(
                "{} = {}",
                key_text(&it.key),
                excerpt(&viewer.title(value_of(&it.after)))
            )
        })?;
        list(to, "overwrite", &self.overwritten, |it| {
            let hunks = hunks(
                &viewer.text(value_of(&it.after)),
                &viewer.text(value_of(&it.before)),
            );
            let arrows: Vec<String> = hunks
                .iter()
                .map(|(now, then)| format!("{now} -> {then}"))
                .collect();
            format!("{}: {}{}", key_text(&it.key), arrows.join("; "), lease(it))
        })?;
        list(to, "restore", &self.restored, |it| {
            format!(
                "{} = {}{}",
                key_text(&it.key),
                excerpt(&viewer.title(value_of(&it.before))),
                lease(it)
            )
        })?;
        list(to, "leave out", &self.left_out, |(it, reason)| {
            format!("{}: {reason}", key_text(&it.key))
        })?;
        let left_out = match self.left_out.len() {
            0 => String::new(),
            count => format!(
                " It leaves out {} with a lease.",
                counted(count as u64, "key")
            ),
        };
        Ok(writeln!(
            to.err,
            "Going back to revision {revision} deletes {}, overwrites {} and restores {}.{left_out}",
            counted(self.deleted.len() as u64, "key"),
            self.overwritten.len(),
            self.restored.len()
        )?)
    }
}

fn list<T>(to: &mut Streams<'_>, verb: &str, items: &[T], text: impl Fn(&T) -> String) -> Outcome {
    for item in items.iter().take(LISTED) {
        writeln!(to.err, "{verb} {}", text(item))?;
    }
    if let Some(more @ 1..) = items.len().checked_sub(LISTED) {
        writeln!(to.err, "… and {verb} {more} more")?;
    }
    Ok(())
}

/// Undoes all changes, in as few transactions as the limits allow.
async fn write(client: &Client, changes: &[Change]) -> Outcome {
    let mut written = 0;
    while written < changes.len() {
        let mut bytes = 0;
        let fitting = changes[written..]
            .iter()
            .take(KEYS_MAX)
            .take_while(|change| {
                bytes += 2 * change.key.len() + value_of(&change.before).len();
                bytes <= BYTES_MAX
            });
        let part = &changes[written..written + fitting.count().max(1)];
        let is_unchanged = |change: &Change| {
            let revision = change.after.as_ref().map_or(0, |kv| kv.mod_revision);
            Compare::mod_revision(&change.key).equal(revision)
        };
        let txn = Txn::new().when(part.iter().map(is_unchanged));
        let done = format!("{written} of {} keys were written", changes.len());
        let answer = client.txn(txn.and_then(part.iter().map(undo))).await;
        let stopped = |error| Failure::from(error).with_more(&format!("Before that, {done}.\n"));
        if !answer.map_err(stopped)?.succeeded {
            return Err(Failure::error(format!(
                "a key was changed meanwhile; {done}: run it again"
            )));
        }
        written += part.len();
    }
    Ok(())
}

/// Returns the operation that undoes a change.
fn undo(change: &Change) -> Op {
    match &change.before {
        Some(before) => Op::put(
            &change.key,
            &before.value,
            PutOptions::new().lease(before.lease),
        ),
        None => Op::delete(&change.key, DeleteOptions::new()),
    }
}
