//! Compares two revisions, and implements `diff`.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::sync::LazyLock;

use bytes::Bytes;
use kvd_base::amounts::counted;
use kvd_client::{Client, Event, EventType, GetOptions, KeyValue, Span};
use kvd_viewer::Viewer;
use serde_json::json;

use super::from_backup::{Backup, ClusterConnection};
use super::hunks::{diff_hunks, diff_lines};
use super::replay::{read_matching_events, revision_of};
use super::times::{EventTimes, describe_server_choice, resolve_diff_start, resolve_revision};
use crate::args::{DiffArgs, Globals};
use crate::commands::keys::batches::KeyReader;
use crate::commands::keys::pages::KeyPager;
use crate::commands::output::{
    bytes_to_json, excerpt, fits_in_excerpt, key_excerpt, notify, wants_json,
};
use crate::commands::progress;
use crate::commands::{Session, parse_prefix_argument};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;
use crate::revisions::Revisions;

/// The first key of a range and its end, as in a request.
pub(super) type KeyRange = (Bytes, Bytes);

/// A key that differs between two revisions. It exists in at least one of them.
pub(crate) struct Change {
    pub(crate) key: Bytes,
    /// The key-value pair at the older revision, or `None` if the key did not exist. The value may be empty
    /// until [`RevisionDiff::load_values`] loads it.
    pub(crate) before: Option<KeyValue>,
    /// The key-value pair at the newer revision, or `None` if the key did not exist.
    pub(crate) after: Option<KeyValue>,
}

impl Change {
    pub(super) fn has_different_values(&self) -> bool {
        self.before.as_ref().map(|kv| &kv.value) != self.after.as_ref().map(|kv| &kv.value)
    }

    /// Returns true if the value or the lease differs.
    pub(super) fn has_effect(&self) -> bool {
        !is_same_state(&self.before, &self.after)
    }
}

/// Compares values and leases. It ignores revisions, so that one undo can follow another.
fn is_same_state(a: &Option<KeyValue>, b: &Option<KeyValue>) -> bool {
    a.as_ref().map(|kv| (&kv.value, kv.lease)) == b.as_ref().map(|kv| (&kv.value, kv.lease))
}

/// The keys that differ between the revisions `from` and `to`.
pub(crate) struct RevisionDiff {
    pub(crate) changes: Vec<Change>,
    pub(crate) from: i64,
    pub(crate) to: i64,
}

/// Iterates over the keys in a range, fetching a page at a time.
struct KeyCursor {
    pages: KeyPager,
    page: std::vec::IntoIter<KeyValue>,
}

impl KeyCursor {
    fn new(client: &Client, (first, end): &KeyRange, revision: i64) -> Self {
        let mut pages = KeyPager::of_range(client, first.clone(), end.clone()).keys_only();
        pages.revision = revision;
        KeyCursor { pages, page: Vec::new().into_iter() }
    }

    async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        if self.page.len() == 0 {
            self.page = self.pages.next().await?.into_iter();
        }
        Ok(self.page.next())
    }
}

/// Compares the keys in a range at two revisions.
pub(crate) async fn compare_revisions(
    client: &Client,
    range: &KeyRange,
    from: i64,
    to: i64,
    with_values: bool,
) -> Result<RevisionDiff, Failure> {
    let comparing = async {
        let differences = compare_mod_revisions(client, range, from, to).await?;
        if with_values { differences.load_values(client).await } else { Ok(differences) }
    };
    progress::with_spinner("comparing", comparing).await
}

/// The key-value pairs in a key range at one revision.
pub(crate) struct KeysAtRevision {
    pub(crate) pairs: BTreeMap<Bytes, KeyValue>,
    pub(crate) revision: i64,
}

/// Compares the current keys in a range with those in a backup at `point`, which is a revision or a time.
pub(crate) async fn changes_since_backup(
    client: &Client,
    backup: &Backup,
    range: &KeyRange,
    point: &str,
    to: &mut Streams<'_>,
) -> Result<RevisionDiff, Failure> {
    let older = backup.read_range_at(point, range.clone(), to).await?;
    let mut pages = KeyPager::of_range(client, range.0.clone(), range.1.clone());
    let mut pairs = BTreeMap::new();
    loop {
        let page = pages.next().await?;
        if page.is_empty() {
            let revision = pages.revision;
            return Ok(RevisionDiff::compare_values(older, KeysAtRevision { pairs, revision }));
        }
        pairs.extend(page.into_iter().map(|kv| (kv.key.clone(), kv)));
    }
}

/// Returns the combined changes that `revisions` have made in `ranges`, which may overlap. If an unlisted
/// revision has changed a key in between, only the changes after it count.
pub(crate) async fn changes_in_revisions(
    client: &Client,
    backup: Option<&Backup>,
    ranges: &[KeyRange],
    revisions: &Revisions,
    to: &mut Streams<'_>,
) -> Result<RevisionDiff, Failure> {
    let mut changes = Vec::new();
    for range in ranges {
        let mut in_range = changes_in_range(client, backup, range, revisions, to).await?;
        // The sort is stable, so the changes of a key stay in order.
        in_range.sort_by(|a, b| a.key.cmp(&b.key));
        in_range.dedup_by(|later, earlier| {
            if later.key != earlier.key {
                return false;
            }
            if !is_same_state(&earlier.after, &later.before) {
                earlier.before = later.before.take();
            }
            earlier.after = later.after.take();
            true
        });
        changes.extend(in_range.into_iter().filter(Change::has_effect));
    }
    changes.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    changes.dedup_by(|a, b| a.key == b.key);
    Ok(RevisionDiff { changes, from: revisions.first() - 1, to: revisions.last() })
}

/// Returns the changes of `revisions`, oldest first. A key may have several.
async fn changes_in_range(
    client: &Client,
    backup: Option<&Backup>,
    range: &KeyRange,
    revisions: &Revisions,
    to: &mut Streams<'_>,
) -> Result<Vec<Change>, Failure> {
    let Some(backup) = backup else {
        if let [run] = revisions.runs() {
            return Ok(compare_revisions(client, range, run.start() - 1, *run.end(), true)
                .await?
                .changes);
        }
        return progress::with_spinner(
            "reading the history",
            replay_changes(client, range, revisions),
        )
        .await;
    };
    let mut changes = Vec::new();
    for run in revisions.runs() {
        let from = (run.start() - 1).to_string();
        changes.extend(
            compare_in_backup(backup, range, &from, &run.end().to_string(), to).await?.changes,
        );
    }
    Ok(changes)
}

/// Reads the changes from a watch, because a comparison would list the whole range twice for each run.
async fn replay_changes(
    client: &Client,
    (first, end): &KeyRange,
    revisions: &Revisions,
) -> Result<Vec<Change>, Failure> {
    // These reads fail if the history is compacted, or if it ends before the last revision.
    for revision in [revisions.first() - 1, revisions.last()] {
        client.get(first, GetOptions::new().keys_only().revision(revision)).await?;
    }
    let period = revisions.first()..=revisions.last();
    let is_listed = |event: &Event| revisions.contains(revision_of(event));
    let events =
        read_matching_events(client, first, Span::Range(end.clone()), period, &is_listed).await?;
    let previous = |kv: &KeyValue| (kv.version != 1).then(|| (kv.key.clone(), kv.mod_revision - 1));
    let mut reader =
        KeyReader::new(client, events.iter().filter_map(|event| previous(event.kv.as_ref()?)));
    let mut changes = Vec::with_capacity(events.len());
    for event in events {
        let is_put = event.r#type() == EventType::Put;
        let Some(kv) = event.kv else { continue };
        let before = match previous(&kv) {
            Some((key, revision)) => Some(read_existing(&mut reader, &key, revision).await?),
            None => None,
        };
        changes.push(Change { key: kv.key.clone(), before, after: is_put.then_some(kv) });
    }
    Ok(changes)
}

/// Compares the keys in a range at two points of a backup, each a revision or a time.
pub(super) async fn compare_in_backup(
    backup: &Backup,
    range: &KeyRange,
    from: &str,
    until: &str,
    to: &mut Streams<'_>,
) -> Result<RevisionDiff, Failure> {
    let older = backup.read_range_at(from, range.clone(), to).await?;
    Ok(RevisionDiff::compare_values(older, backup.read_range_at(until, range.clone(), to).await?))
}

/// Compares two revisions without reading values: pairs with the same `mod_revision` are equal.
async fn compare_mod_revisions(
    client: &Client,
    range: &KeyRange,
    from: i64,
    to: i64,
) -> Result<RevisionDiff, Failure> {
    let mut old = KeyCursor::new(client, range, from);
    let mut new = KeyCursor::new(client, range, to);
    let mut before = old.next().await?;
    let mut after = new.next().await?;
    let mut changes = Vec::new();
    loop {
        let (is_old, is_new) = match (&before, &after) {
            (None, None) => break,
            (Some(_), None) => (true, false),
            (None, Some(_)) => (false, true),
            (Some(before), Some(after)) => (before.key <= after.key, after.key <= before.key),
        };
        let pair = (before.take_if(|_| is_old), after.take_if(|_| is_new));
        if is_old {
            before = old.next().await?;
        }
        if is_new {
            after = new.next().await?;
        }
        let key = match &pair {
            (Some(before), Some(after)) if before.mod_revision == after.mod_revision => continue,
            // A slice would keep its whole page in memory.
            (Some(kv), _) | (None, Some(kv)) => Bytes::copy_from_slice(&kv.key),
            (None, None) => continue,
        };
        let before = pair.0.map(|kv| KeyValue { key: key.clone(), ..kv });
        let after = pair.1.map(|kv| KeyValue { key: key.clone(), ..kv });
        changes.push(Change { key, before, after });
    }
    Ok(RevisionDiff { changes, from: old.pages.revision, to: new.pages.revision })
}

impl RevisionDiff {
    /// Finds the keys whose values or leases differ between `older` and `newer`. It cannot compare
    /// `mod_revision` instead, because one side may come from another cluster's backup.
    fn compare_values(older: KeysAtRevision, mut newer: KeysAtRevision) -> RevisionDiff {
        let mut changes = Vec::new();
        for (key, before) in older.pairs {
            let after = newer.pairs.remove(&key);
            let before = Some(before);
            if !is_same_state(&before, &after) {
                changes.push(Change { key, before, after });
            }
        }
        changes.extend(newer.pairs.into_iter().map(|(key, after)| Change {
            key,
            before: None,
            after: Some(after),
        }));
        changes.sort_by(|a, b| a.key.cmp(&b.key));
        RevisionDiff { changes, from: older.revision, to: newer.revision }
    }

    /// Removes and returns the changes whose key has since been overwritten or deleted. In all changes,
    /// replaces `after` with the key's current state.
    pub(crate) async fn take_overwritten_changes(
        &mut self,
        client: &Client,
    ) -> Result<Vec<Change>, Failure> {
        let mut reader =
            KeyReader::new(client, self.changes.iter().map(|change| (change.key.clone(), 0)));
        let mut are_overwritten = Vec::new();
        for change in &mut self.changes {
            let current = reader.next().await?;
            are_overwritten.push(!is_same_state(&current, &change.after));
            change.after = current;
        }
        let mut are_overwritten = are_overwritten.into_iter();
        Ok(self.changes.extract_if(.., |_| are_overwritten.next() == Some(true)).collect())
    }

    /// Loads the values, and drops the keys whose value and lease are the same at both revisions.
    async fn load_values(mut self, client: &Client) -> Result<Self, Failure> {
        let pairs: Vec<_> = (self.changes.iter_mut())
            .flat_map(|change| [(&mut change.before, self.from), (&mut change.after, self.to)])
            .filter_map(|(kv, revision)| Some((kv.as_mut()?, revision)))
            .collect();
        let mut reader =
            KeyReader::new(client, pairs.iter().map(|(kv, revision)| (kv.key.clone(), *revision)));
        for (kv, revision) in pairs {
            *kv = read_existing(&mut reader, &kv.key, revision).await?;
        }
        self.changes.retain(Change::has_effect);
        Ok(self)
    }
}

/// Returns the next pair of `reader`, which is that of `key` at `revision`.
async fn read_existing(
    reader: &mut KeyReader<'_>,
    key: &Bytes,
    revision: i64,
) -> Result<KeyValue, Failure> {
    let kv = reader.next().await?.ok_or_else(|| {
        Failure::error(format!("{} does not exist at revision {revision}", excerpt(key)))
    })?;
    Ok(KeyValue { key: key.clone(), ..kv })
}

pub(crate) async fn diff(globals: &Globals, args: &DiffArgs, to: &mut Streams<'_>) -> Outcome {
    if args.from.is_empty() {
        return Err(Failure::bad_args("diff needs --from=REVISION or --from=TIME, such as 10m"));
    }
    let json = wants_json(globals)?;
    let prefix = parse_prefix_argument(&args.words)?;
    let viewer = args.view.viewer()?;
    let with_values = !args.keys_only;
    let client = &Session::open(globals, to).await?.client;
    let backup = Backup::open(&args.backup, ClusterConnection::Open(client), to).await?;
    if let Some(backup) = &backup {
        backup.warn_if_from_other_cluster(client, to).await?;
    }
    let bounds = Span::Prefix.bounds(Bytes::copy_from_slice(&prefix));
    let mut remark = None;
    let has_values = with_values || backup.is_some();
    let mut difference = match backup {
        Some(backup) if !matches!(&args.to[..], "0" | "now") => {
            compare_in_backup(&backup, &bounds, &args.from, &args.to, to).await?
        }
        Some(backup) => changes_since_backup(client, &backup, &bounds, &args.from, to).await?,
        None => {
            let from;
            (from, remark) = resolve_diff_start(client, &prefix, &args.from).await?;
            let until = resolve_revision(client, &prefix, &args.to).await?;
            for (text, revision) in [(&args.from, from), (&args.to, until)] {
                if let Some(choice) = describe_server_choice(client, text, revision).await {
                    notify(to, &choice)?;
                }
            }
            compare_revisions(client, &bounds, from, until, with_values).await?
        }
    };
    if has_values {
        // A diff does not show leases.
        difference.changes.retain(Change::has_different_values);
    }
    for change in &difference.changes {
        if json {
            let mut line =
                json!({ "key": bytes_to_json(&change.key), "change": change_kind(change) });
            if with_values {
                line["before"] = json!(change.before.as_ref().map(|kv| bytes_to_json(&kv.value)));
                line["after"] = json!(change.after.as_ref().map(|kv| bytes_to_json(&kv.value)));
            }
            writeln!(to.out, "{line}")?;
            continue;
        }
        write_change(change, with_values.then_some(&viewer), to)?;
    }
    let summary = summarize_changes(&difference.changes);
    notify(to, &format!("{summary} from revision {} to {}", difference.from, difference.to))?;
    remark
        .map_or(Ok(()), |remark| Err(Failure { is_before_history: true, ..Failure::error(remark) }))
}

/// Returns what happened to the key: `added`, `removed` or `changed`.
fn change_kind(change: &Change) -> &'static str {
    match (&change.before, &change.after) {
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    }
}

/// Returns a summary such as `2 keys added, 0 removed, 1 changed`.
fn summarize_changes(changes: &[Change]) -> String {
    let added = count_changes_of_kind(changes, "added");
    let removed = count_changes_of_kind(changes, "removed");
    let changed = count_changes_of_kind(changes, "changed");
    format!("{} added, {removed} removed, {changed} changed", counted(added, "key"))
}

fn count_changes_of_kind(changes: &[Change], kind: &str) -> u64 {
    changes.iter().filter(|change| change_kind(change) == kind).count() as u64
}

/// Colours `text` green if `sign` is `+`, and red if it is `-`. Does nothing unless standard output is a
/// terminal and `NO_COLOR` is unset.
fn colour_diff_text(sign: char, text: &str) -> String {
    static HAS_COLOUR: LazyLock<bool> =
        LazyLock::new(|| std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none());
    match (*HAS_COLOUR, sign) {
        (true, '+') => format!("\x1b[32m{text}\x1b[0m"),
        (true, '-') => format!("\x1b[31m{text}\x1b[0m"),
        _ => text.to_owned(),
    }
}

/// Prints the changed key. If `viewer` is given, also prints the key's old and new values.
fn write_change(change: &Change, viewer: Option<&Viewer>, to: &mut Streams<'_>) -> Outcome {
    let key = key_excerpt(&change.key);
    let (sign, kv) = match (&change.before, &change.after) {
        (Some(before), Some(after)) => {
            writeln!(to.out, "~ {key}")?;
            return viewer.map_or(Ok(()), |it| {
                write_value_diff(&it.text(&before.value), &it.text(&after.value), to)
            });
        }
        (Some(before), None) => ('-', before),
        (None, Some(after)) => ('+', after),
        (None, None) => return Ok(()),
    };
    let value = viewer.map(|viewer| format!(" = {}", excerpt(&viewer.title(&kv.value))));
    writeln!(
        to.out,
        "{}",
        colour_diff_text(sign, &format!("{sign} {key}{}", value.unwrap_or_default()))
    )?;
    // If the value is a Kubernetes object, print it as YAML below the key. For an encrypted object, the YAML
    // is a single line that repeats what was just printed, so skip it.
    match viewer.and_then(|viewer| viewer.yaml(&kv.value)) {
        Some(yaml) if yaml.lines().count() > 1 => write_indented(&yaml, to),
        _ => Ok(()),
    }
}

pub(crate) fn write_indented(text: &str, to: &mut Streams<'_>) -> Outcome {
    for line in text.lines() {
        writeln!(to.out, "  {}", kvd_base::escape::json(line))?;
    }
    Ok(())
}

/// Prints one line for each watch event, with its time in the local time zone. For an updated Kubernetes
/// object, also prints the YAML lines that changed.
pub(crate) fn write_events(
    events: &[Event],
    times: &EventTimes,
    viewer: &Viewer,
    to: &mut Streams<'_>,
) -> Outcome {
    for event in events {
        let kv = event.kv.clone().unwrap_or_default();
        let time = times.format_time(kv.mod_revision);
        let key = key_excerpt(&kv.key);
        let before = event.prev_kv.as_ref().map(|kv| &kv.value[..]);
        let whole = |sign, value| {
            colour_diff_text(sign, &format!("{sign} {key} = {}", excerpt(&viewer.title(value))))
        };
        let line = match (event.r#type(), before) {
            (EventType::Put, Some(before)) => {
                let before = viewer.text(before);
                if let Some(yaml) = viewer.yaml(&kv.value) {
                    writeln!(to.out, "{time} ~ {key}")?;
                    write_value_diff(&before, yaml.as_bytes(), to)?;
                    continue;
                }
                format!("~ {key}: {}", format_hunks(&before, &kv.value).join("; "))
            }
            (EventType::Put, None) => whole('+', &kv.value),
            (EventType::Delete, before) => whole('-', before.unwrap_or_default()),
        };
        writeln!(to.out, "{time} {line}")?;
    }
    Ok(())
}

/// Returns `old -> new` for each part in which two values differ.
fn format_hunks(before: &[u8], after: &[u8]) -> Vec<String> {
    diff_hunks(before, after)
        .into_iter()
        .map(|(old, new)| {
            format!("{} -> {}", colour_diff_text('-', &old), colour_diff_text('+', &new))
        })
        .collect()
}

/// Prints a diff of two values: line by line for multi-line text, and otherwise as `old -> new` excerpts.
pub(crate) fn write_value_diff(before: &[u8], after: &[u8], to: &mut Streams<'_>) -> Outcome {
    let (old, new) = match (std::str::from_utf8(before), std::str::from_utf8(after)) {
        (Ok(old), Ok(new)) if is_multiline(old) || is_multiline(new) => (old, new),
        _ => {
            return Ok(writeln!(to.out, "  {}", format_hunks(before, after).join("\n  "))?);
        }
    };
    for hunk in diff_lines(old, new).unified_diff().iter_hunks() {
        for change in hunk.iter_changes() {
            let line = change.value().trim_end_matches('\n');
            let line = format!("{}{}", change.tag(), kvd_base::escape::json(line));
            let sign = line.chars().next().unwrap_or(' ');
            writeln!(to.out, "  {}", colour_diff_text(sign, &line))?;
        }
    }
    Ok(())
}

fn is_multiline(text: &str) -> bool {
    // Ignore a trailing newline in a long value, so that the value is shown as excerpts instead of as one
    // huge line.
    if fits_in_excerpt(text.as_bytes()) {
        text.contains('\n')
    } else {
        text.trim_end().contains('\n')
    }
}
