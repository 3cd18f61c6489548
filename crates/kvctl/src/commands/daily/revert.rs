//! revert: writes the keys and values of an earlier revision again.
//!
//! Each key is written only if it has not changed since it was compared. The keys that a lease had
//! removed come back without it.

use kvd_client::{Client, Compare, DeleteOptions, Op, PutOptions, Txn};

use super::changes::{Change, Differences, compare, summary};
use super::{Session, confirm, counted, excerpt, past_revision, prefix};
use crate::args::{Globals, RevertArgs};
use crate::commands::progress;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Maximum number of keys in a transaction. The usual limit of a server is 128 operations.
const KEYS_MAX: usize = 100;
/// Number of bytes of values after which a transaction ends.
const BYTES_MAX: usize = 512 << 10;
/// Number of keys that are listed before the question.
const LISTED: usize = 20;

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
    let session = Session::open(globals, to).await?;
    // From now to then: an added key is one that was removed since.
    let client = &session.client;
    let then = past_revision(client, &prefix, &args.to).await?;
    let difference = compare(client, &prefix, then, 0, true).await?;
    if difference.changes.is_empty() {
        writeln!(to.err, "Nothing has changed since revision {then}.")?;
        return Ok(());
    }
    for change in difference.changes.iter().take(LISTED) {
        let key = excerpt(&change.key);
        match (&change.before, &change.after) {
            (Some(then), Some(now)) => {
                let (then, now) = (excerpt(&then.value), excerpt(&now.value));
                writeln!(to.err, "change back {key}: {now} -> {then}")?;
            }
            (Some(then), None) => {
                writeln!(to.err, "restore {key} = {}", excerpt(&then.value))?;
            }
            (None, now) => {
                let now = now.as_ref().map(|kv| excerpt(&kv.value));
                writeln!(to.err, "remove {key} = {}", now.unwrap_or_default())?;
            }
        }
    }
    if let Some(more @ 1..) = difference.changes.len().checked_sub(LISTED) {
        writeln!(to.err, "… and {more} more")?;
    }
    let since = summary(&difference.changes);
    writeln!(to.err, "Since revision {then}: {since}.")?;
    let keys = counted(difference.changes.len() as u64, "key");
    if !args.yes && !confirm(&globals.with_profile(&format!("Write {keys}?")), to)? {
        return Err(Failure::error(
            "nothing was written; --yes answers the question",
        ));
    }
    let written = progress::during("writing the keys", write(client, difference)).await?;
    writeln!(to.out, "reverted {}", counted(written as u64, "key"))?;
    Ok(())
}

/// Writes all changes back. Returns their number.
async fn write(client: &Client, difference: Differences) -> Result<usize, Failure> {
    let (all, mut written) = (difference.changes.len(), 0);
    let (mut conditions, mut operations, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (place, change) in difference.changes.into_iter().enumerate() {
        let revision = change.after.as_ref().map_or(0, |kv| kv.mod_revision);
        conditions.push(Compare::mod_revision(&change.key).equal(revision));
        bytes += change.before.as_ref().map_or(0, |kv| kv.value.len());
        operations.push(undo(change));
        let is_last = place + 1 == all;
        if is_last || operations.len() == KEYS_MAX || bytes >= BYTES_MAX {
            let count = operations.len();
            let txn = Txn::new()
                .when(std::mem::take(&mut conditions))
                .and_then(std::mem::take(&mut operations));
            bytes = 0;
            if !client.txn(txn).await?.succeeded {
                let message = format!(
                    "a key was changed meanwhile; {written} of {all} keys were written: run it again"
                );
                return Err(Failure::error(message));
            }
            written += count;
        }
    }
    Ok(written)
}

/// Returns the operation that undoes a change.
fn undo(change: Change) -> Op {
    let Some(before) = change.before else {
        return Op::delete(&change.key, DeleteOptions::new());
    };
    let mut options = PutOptions::new();
    // The lease of a key that is still there stays; that of a removed key has probably gone.
    if change.after.is_some() {
        options = options.ignore_lease();
    }
    Op::put(&change.key, before.value, options)
}
