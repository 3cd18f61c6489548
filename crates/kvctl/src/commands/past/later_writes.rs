//! Warns of the deletions that `revert --to --only-deleted` does not undo.
//!
//! That command compares only the two ends of a period. If a key was written during the period and then
//! deleted, the command restores an outdated value, or misses the key.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_client::{Client, Event, EventType, Span};

use super::changes::RevisionDiff;
use super::from_backup::{Backup, read_changes};
use super::plan::{LISTED_KEYS_MAX, revert_command, value_of};
use super::replay::read_past_events;
use crate::commands::output::summarize_keys;
use crate::commands::progress;
use crate::failure::Failure;
use crate::print::Streams;

/// Returns the lines of the warning, or none if restoring `deletions` brings back every last value. `flags`
/// are added to the suggested commands.
pub(super) async fn warn(
    client: &Client,
    backup: Option<&Backup>,
    prefix: &[u8],
    deletions: &RevisionDiff,
    flags: &str,
    to: &mut Streams<'_>,
) -> Vec<String> {
    let from = deletions.from;
    let events = match backup {
        Some(backup) => {
            read_changes(backup, |key, _| key.starts_with(prefix), to).await.map(|it| it.events)
        }
        None => {
            let reading = read_past_events(client, prefix, Span::Prefix, from + 1);
            progress::with_spinner("reading the history", reading).await.map_err(Failure::from)
        }
    };
    let revisions = match events {
        Ok(events) => find_missed_deletions(events, deletions),
        // The revert itself does not need the history, so it must remain possible.
        Err(Failure { message, .. }) => {
            return vec![format!(
                "Warning: cannot check for keys that were written after revision {from} and then deleted: {message}"
            )];
        }
    };
    if revisions.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![format!(
        "Warning: some keys were written after revision {from} and then deleted, so this command misses them \
         or restores an outdated value. To restore their last values, run these commands first:"
    )];
    lines.extend(revisions.iter().rev().take(LISTED_KEYS_MAX).map(|(revision, keys)| {
        let command = revert_command(&[prefix], &format!("--undo={revision}{flags}"));
        format!("  `{command}` for {}", summarize_keys(keys, "deleted"))
    }));
    if let Some(more @ 1..) = revisions.len().checked_sub(LISTED_KEYS_MAX) {
        lines.push(format!("  … and {more} more: see `kvctl history --deleted`"));
    }
    lines.push("--undo skips keys that exist, so delete an outdated value if you have restored it already.".into());
    lines
}

/// Returns the deleted keys whose last values `deletions` lacks, by the revision that deleted them. Ignores
/// keys with a lease, such as locks, which come and go by design.
fn find_missed_deletions(
    events: Vec<Event>,
    deletions: &RevisionDiff,
) -> BTreeMap<i64, Vec<Bytes>> {
    // The last put of each key, and the revision that deleted it.
    let mut last_puts = BTreeMap::new();
    for event in events {
        let is_put = event.r#type() == EventType::Put;
        let Some(kv) = event.kv.filter(|kv| kv.mod_revision > deletions.from) else { continue };
        if is_put {
            last_puts.insert(kv.key.clone(), (kv, None));
        } else if let Some((_, deletion)) = last_puts.get_mut(&kv.key) {
            *deletion = Some(kv.mod_revision);
        }
    }
    let old_values =
        BTreeMap::from_iter(deletions.changes.iter().map(|it| (&it.key, value_of(&it.before))));
    let mut revisions = BTreeMap::<i64, Vec<Bytes>>::new();
    for (key, (kv, deletion)) in last_puts {
        if let Some(revision) = deletion
            && kv.lease == 0
            && old_values.get(&key) != Some(&&kv.value[..])
        {
            revisions.entry(revision).or_default().push(key);
        }
    }
    revisions
}
