//! `history`: lists the changes to a key, or to all keys under a prefix that ends in `/`, newest first.

use std::collections::HashMap;

use kvd_base::amounts::size;
use kvd_client::{Client, Error, Event, EventType, GetOptions, KeyValue};
use kvd_viewer::Viewer;
use serde_json::json;

use super::changes::{write_indented, write_value_diff};
use super::from_backup::{self, Backup, ClusterConnection, KeyHistory};
use super::replay::{key_or_prefix_span, read_past_events};
use super::times::RevisionTimes;
use crate::args::{Globals, HistoryArgs};
use crate::commands::output::{
    bytes_to_json, excerpt, key_excerpt, notify, summarize_keys, trailing_slash_hint, wants_json,
};
use crate::commands::progress;
use crate::commands::{Session, bytes};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// A change to a key, with the key-value pair that the change replaced.
struct PastEvent {
    /// The time of the change, if the server or backup recorded it.
    time: Option<String>,
    event: Event,
    before: Option<KeyValue>,
}

pub(crate) async fn history(
    globals: &Globals,
    args: &HistoryArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let [key] = &args.words[..] else {
        return Err(Failure::bad_args("history requires exactly one key"));
    };
    let json = wants_json(globals)?;
    let key = bytes(key);
    let viewer = args.view.viewer()?;
    let is_folder = key.ends_with(b"/");
    let KeyHistory { events, compacted, times } =
        match Backup::open(&args.backup, ClusterConnection::Unopened(globals), to).await? {
            Some(backup) => {
                let is_wanted =
                    |candidate: &[u8]| candidate == key || is_folder && candidate.starts_with(&key);
                from_backup::read_changes(&backup, is_wanted, to).await?
            }
            None => {
                fetch_changes_from_server(&Session::open(globals, to).await?.client, &key).await?
            }
        };
    let count = usize::try_from(args.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    if args.deleted {
        print_recent_deletions(&events, &times, count, json, to)?;
        notify_of_compaction(compacted, to)?;
        if compacted.is_some() && args.backup.from_backup.is_none() {
            notify(to, from_backup::FROM_BACKUP_FLAG_HINT.trim_end())?;
        }
        return Ok(());
    }
    // The latest value of each key, as the events are replayed.
    let mut values = HashMap::new();
    let mut changes = Vec::with_capacity(events.len());
    for event in events {
        let kv = event.kv.clone().unwrap_or_default();
        let time = times.formatted_time_of(kv.mod_revision);
        let before = match event.r#type() {
            EventType::Put => values.insert(kv.key.clone(), kv),
            EventType::Delete => values.remove(&kv.key),
        };
        changes.push(PastEvent { time, event, before });
    }
    if changes.is_empty() {
        return Err(no_changes_error(&key, compacted));
    }
    for change in changes.iter().rev().take(count) {
        if json {
            writeln!(to.out, "{}", to_json(change, is_folder))?
        } else {
            print_event(change, is_folder, args.diff, &viewer, to)?
        }
    }
    notify_of_compaction(compacted, to)
}

/// Prints a line for each of the last `count` revisions that have deleted keys.
fn print_recent_deletions(
    events: &[Event],
    times: &RevisionTimes,
    count: usize,
    json: bool,
    to: &mut Streams<'_>,
) -> Outcome {
    let deletions = events.iter().filter(|event| event.r#type() == EventType::Delete);
    let pairs: Vec<&KeyValue> = deletions.filter_map(|event| event.kv.as_ref()).collect();
    if pairs.is_empty() {
        return notify(to, "Nothing was deleted.");
    }
    for deleted in pairs.chunk_by(|a, b| a.mod_revision == b.mod_revision).rev().take(count) {
        let revision = deleted[0].mod_revision;
        let time = times.formatted_time_of(revision);
        let keys = Vec::from_iter(deleted.iter().map(|kv| &kv.key));
        if json {
            let keys = Vec::from_iter(keys.iter().map(|key| bytes_to_json(key)));
            writeln!(to.out, "{}", json!({ "revision": revision, "time": time, "keys": keys }))?;
        } else {
            let time = time.map_or_else(String::new, |time| format!(" at {time}"));
            writeln!(to.out, "revision {revision}{time}: {}", summarize_keys(&keys, "deleted"))?;
        }
    }
    notify(to, "`kvctl revert PREFIX --undo=REVISION` undoes one of these deletions.")
}

fn notify_of_compaction(compacted: Option<i64>, to: &mut Streams<'_>) -> Outcome {
    match compacted {
        Some(at) => notify(to, &format!("Changes before revision {at} are compacted.")),
        None => Ok(()),
    }
}

fn no_changes_error(key: &[u8], compacted: Option<i64>) -> Failure {
    let since = compacted.map_or_else(String::new, |at| format!(" since revision {at}"));
    Failure::error(format!("{}: no changes{since}", excerpt(key)))
}

async fn fetch_changes_from_server(client: &Client, key: &[u8]) -> Result<KeyHistory, Failure> {
    let (events, compacted) =
        progress::with_spinner("reading the history", fetch_events(client, key)).await?;
    if events.is_empty() {
        let failure =
            no_changes_error(key, compacted).with_details(trailing_slash_hint(client, key).await);
        return Err(
            failure.append_details(compacted.map_or("", |_| from_backup::FROM_BACKUP_FLAG_HINT))
        );
    }
    Ok(KeyHistory { events, compacted, times: RevisionTimes::fetch(client).await })
}

/// Returns the events of a key (or of a prefix that ends in `/`), oldest first, and the compacted revision,
/// if any. Compacted history is represented by one put event for each key that existed at the compacted
/// revision.
async fn fetch_events(client: &Client, key: &[u8]) -> Result<(Vec<Event>, Option<i64>), Failure> {
    let at = match read_past_events(client, key, key_or_prefix_span(key), 1).await {
        Err(Error::WatchCanceled { compact_revision: at, .. }) if at > 0 => at,
        replayed => return Ok((replayed?, None)),
    };
    let all = GetOptions::new().span(key_or_prefix_span(key)).revision(at);
    let mut surviving_pairs = client.get(key, all).await?.kvs;
    surviving_pairs.sort_by_key(|kv| kv.mod_revision);
    let mut events: Vec<Event> =
        surviving_pairs.into_iter().map(|kv| Event { kv: Some(kv), ..Event::default() }).collect();
    // The `get` has already returned the puts made at the compacted revision. From the replayed events, keep
    // only deletions and later puts.
    let later = read_past_events(client, key, key_or_prefix_span(key), at).await?.into_iter();
    events.extend(later.filter(|event| {
        event.r#type() == EventType::Delete
            || event.kv.as_ref().is_some_and(|kv| kv.mod_revision > at)
    }));
    Ok((events, Some(at)))
}

fn print_event(
    change: &PastEvent,
    is_folder: bool,
    diff: bool,
    viewer: &Viewer,
    to: &mut Streams<'_>,
) -> Outcome {
    let Some(kv) = &change.event.kv else {
        return Ok(());
    };
    let time = change.time.as_ref().map_or_else(String::new, |time| format!(" at {time}"));
    let key = if is_folder { format!("{} ", key_excerpt(&kv.key)) } else { String::new() };
    if change.event.r#type() == EventType::Delete {
        writeln!(to.out, "revision {}{time}: {key}deleted", kv.mod_revision)?;
        return Ok(());
    }
    let size = size(kv.value.len() as u64);
    write!(to.out, "revision {}{time}: {key}version {}, {size}", kv.mod_revision, kv.version)?;
    if kv.lease != 0 {
        write!(to.out, ", lease {:x}", kv.lease)?;
    }
    writeln!(to.out)?;
    match &change.before {
        Some(before) if diff => {
            write_value_diff(&viewer.text(&before.value), &viewer.text(&kv.value), to)
        }
        _ => {
            write_indented(&viewer.yaml(&kv.value).unwrap_or_else(|| excerpt(&kv.value) + "\n"), to)
        }
    }
}

fn to_json(PastEvent { time, event, .. }: &PastEvent, is_folder: bool) -> serde_json::Value {
    let kv = event.kv.clone().unwrap_or_default();
    let mut line = match event.r#type() {
        EventType::Delete => json!({ "revision": kv.mod_revision, "time": time, "deleted": true }),
        EventType::Put => json!({
            "revision": kv.mod_revision,
            "time": time,
            "version": kv.version,
            "lease": kv.lease,
            "value": bytes_to_json(&kv.value),
        }),
    };
    if is_folder {
        line["key"] = bytes_to_json(&kv.key);
    }
    line
}
