//! `history`: lists the changes to a key, or to all keys under a prefix that ends in `/`, newest first.
//! With `--deleted`, it needs no key, and then lists the deletions in the whole store.

use std::cell::Cell;
use std::collections::HashMap;

use kvd_base::amounts::size;
use kvd_client::{Client, Error, Event, EventType, GetOptions, KeyValue, Span};
use kvd_viewer::Viewer;
use serde_json::json;

use super::changes::{write_indented, write_value_diff};
use super::from_backup::{self, Backup, ClusterConnection, KeyHistory};
use super::replay::{key_or_prefix_span, read_matching_events};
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
struct PastEvent<'e> {
    /// The time of the change, if the server or backup recorded it.
    time: Option<String>,
    event: &'e Event,
    before: Option<&'e KeyValue>,
}

pub(crate) async fn history(
    globals: &Globals,
    args: &HistoryArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let key = match &args.words[..] {
        [key] => bytes(key),
        [] if args.deleted => Vec::new(),
        _ => return Err(Failure::bad_args("history requires exactly one key, or --deleted")),
    };
    let is_whole_store = key.is_empty() && args.deleted;
    let json = wants_json(globals)?;
    let viewer = args.view.viewer()?;
    let is_folder = key.ends_with(b"/");
    let flags = args.backup.to_flags() + &globals.connection_flags;
    let scope_note = if args.deleted { describe_scope(&key, &flags) } else { String::new() };
    let KeyHistory { events, compacted, times } =
        match Backup::open(&args.backup, ClusterConnection::Unopened(globals), to).await? {
            Some(backup) => {
                let is_wanted = |candidate: &[u8], kind| {
                    (is_whole_store || candidate == key || is_folder && candidate.starts_with(&key))
                        && (!args.deleted || kind == EventType::Delete)
                };
                from_backup::read_changes(&backup, is_wanted, to).await?
            }
            None if is_whole_store => {
                fetch_all_deletions(&Session::open(globals, to).await?.client).await?
            }
            None => {
                let client = &Session::open(globals, to).await?.client;
                fetch_changes_from_server(client, &key, args.deleted, &scope_note).await?
            }
        };
    let count = usize::try_from(args.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    if args.deleted {
        print_recent_deletions(&events, &times, count, json, &flags, to)?;
        write!(to.err, "{scope_note}")?;
        notify_of_compaction(compacted, to)?;
        if compacted.is_some() && args.backup.from_backup.is_none() {
            notify(to, from_backup::FROM_BACKUP_FLAG_HINT.trim_end())?;
        }
        return Ok(());
    }
    // The latest value of each key, as the events are replayed.
    let mut values = HashMap::new();
    let mut changes = Vec::with_capacity(events.len());
    for event in &events {
        let Some(kv) = &event.kv else { continue };
        let time = times.formatted_time_of(kv.mod_revision);
        let before = match event.r#type() {
            EventType::Put => values.insert(&kv.key, kv),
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
    flags: &str,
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
    let hint = format!(
        "`kvctl revert --undo=REVISION{flags}` undoes a whole revision.\n\
         It reads every key, and needs permission to. To read and undo only a part, add a prefix."
    );
    notify(to, &hint)
}

/// Returns a line that says that there may be more deletions, or nothing for the whole store.
fn describe_scope(key: &[u8], flags: &str) -> String {
    if key.is_empty() {
        return String::new();
    }
    format!(
        "Only {} was examined. `kvctl history --deleted{flags}` lists the deletions in the whole store.\n",
        key_excerpt(key)
    )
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

async fn fetch_all_deletions(client: &Client) -> Result<KeyHistory, Failure> {
    let is_deletion = |event: &Event| event.r#type() == EventType::Delete;
    let read =
        |from| read_matching_events(client, b"", Span::Prefix, from..=i64::MAX, &is_deletion);
    let _spinner = progress::elapsed_time_spinner("reading the history".to_owned());
    let (events, compacted) = match read(1).await {
        Err(Error::WatchCanceled { compact_revision: at @ 1.., .. }) => (read(at).await?, Some(at)),
        events => (events?, None),
    };
    Ok(KeyHistory { events, compacted, times: RevisionTimes::fetch(client).await })
}

/// Fails if the key has no history, and adds `note` to that error.
async fn fetch_changes_from_server(
    client: &Client,
    key: &[u8],
    only_deletions: bool,
    note: &str,
) -> Result<KeyHistory, Failure> {
    let (events, compacted) =
        progress::with_spinner("reading the history", fetch_events(client, key, only_deletions))
            .await?;
    if events.is_empty() {
        let failure = no_changes_error(key, compacted)
            .with_details(trailing_slash_hint(client, key).await + note);
        return Err(
            failure.append_details(compacted.map_or("", |_| from_backup::FROM_BACKUP_FLAG_HINT))
        );
    }
    Ok(KeyHistory { events, compacted, times: RevisionTimes::fetch(client).await })
}

/// Returns the events of a key (or of a prefix that ends in `/`), oldest first, and the compacted revision,
/// if any. Compacted history is represented by one put event for each key that existed at the compacted
/// revision. With `only_deletions`, the result lacks most puts, but is empty only if the key has no history.
async fn fetch_events(
    client: &Client,
    key: &[u8],
    only_deletions: bool,
) -> Result<(Vec<Event>, Option<i64>), Failure> {
    let has_put = Cell::new(false);
    let is_wanted = |event: &Event| {
        !only_deletions || event.r#type() == EventType::Delete || !has_put.replace(true)
    };
    let read = |from| {
        read_matching_events(client, key, key_or_prefix_span(key), from..=i64::MAX, &is_wanted)
    };
    let at = match read(1).await {
        Err(Error::WatchCanceled { compact_revision: at, .. }) if at > 0 => at,
        replayed => return Ok((replayed?, None)),
    };
    let all = GetOptions::new()
        .span(key_or_prefix_span(key))
        .revision(at)
        .limit(i64::from(only_deletions));
    has_put.set(false);
    let mut surviving_pairs = client.get(key, all).await?.kvs;
    surviving_pairs.sort_by_key(|kv| kv.mod_revision);
    let mut events: Vec<Event> =
        surviving_pairs.into_iter().map(|kv| Event { kv: Some(kv), ..Event::default() }).collect();
    // The `get` has already returned the puts made at the compacted revision. From the replayed events, keep
    // only deletions and later puts.
    let later = read(at).await?.into_iter();
    events.extend(later.filter(|event| {
        event.r#type() == EventType::Delete
            || event.kv.as_ref().is_some_and(|kv| kv.mod_revision > at)
    }));
    Ok((events, Some(at)))
}

fn print_event(
    change: &PastEvent<'_>,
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

fn to_json(PastEvent { time, event, .. }: &PastEvent<'_>, is_folder: bool) -> serde_json::Value {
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
