//! Shows an object that is stored as YAML.
//!
//! It splits the text by its indentation. A parser would expand aliases, with which a short value can take
//! all memory of a member.

use crate::viewer::{HIDDEN_FIELDS, SECRET, SECRET_LIST, View, Viewer, names_secret};

/// An entry of a mapping, with all of its lines.
#[derive(Clone, Copy)]
struct Entry<'t>(&'t str);

impl<'t> Entry<'t> {
    /// Returns the first line before and after its colon.
    fn head(self) -> (&'t str, &'t str) {
        self.0.lines().next().and_then(|line| line.split_once(':')).unwrap_or_default()
    }

    fn key(self) -> &'t str {
        self.head().0.trim().trim_matches(['"', '\''])
    }

    /// Returns the first word behind the colon.
    fn word(self) -> &'t str {
        self.head().1.split_whitespace().next().unwrap_or_default().trim_matches(['"', '\''])
    }

    fn children(self) -> Vec<Entry<'t>> {
        entries(self.0.split_once('\n').unwrap_or_default().1)
    }
}

/// Returns the indentation of a line, or `None` if it cannot begin an entry.
fn indentation(line: &str) -> Option<usize> {
    let content = line.trim_start();
    let continues = content.is_empty() || content.starts_with('#') || content.starts_with("- ");
    (!continues).then_some(line.len() - content.len())
}

fn entries(text: &str) -> Vec<Entry<'_>> {
    let level = text.lines().find_map(indentation).unwrap_or(0);
    let mut entries = Vec::new();
    let mut start = 0;
    let mut end = 0;
    for line in text.split_inclusive('\n') {
        if end > start && indentation(line) == Some(level) {
            entries.push(Entry(&text[start..end]));
            start = end;
        }
        end += line.len();
    }
    entries.extend((end > start).then(|| Entry(&text[start..])));
    entries
}

fn find<'t>(entries: &[Entry<'t>], key: &str) -> Option<Entry<'t>> {
    entries.iter().copied().find(|entry| entry.key() == key)
}

/// Returns `None` if `text` is no object.
pub(super) fn view(viewer: &Viewer, text: &str) -> Option<View> {
    let object = entries(text);
    find(&object, "apiVersion")?;
    let kind = find(&object, "kind")?.word();
    let name = find(&object, "metadata").and_then(|metadata| find(&metadata.children(), "name"));
    // The text may have several documents.
    let is_secret = object.iter().any(|entry| match entry.key() {
        "kind" => [SECRET, SECRET_LIST].contains(&entry.word()),
        "items" => names_secret(entry.0),
        _ => false,
    });
    let hides = is_secret && !viewer.shows_secrets;
    let mut yaml = String::new();
    for entry in object {
        let mut parts = vec![entry];
        if entry.key() == "metadata" && entry.word().is_empty() {
            yaml += &format!("{}:\n", entry.head().0);
            parts = entry.children();
        }
        for part in parts.into_iter().filter(|part| part.key() != "managedFields") {
            if hides && part.key() == "items" {
                yaml += &format!("items: {}\n", viewer.hidden(part.0));
            } else if hides && (HIDDEN_FIELDS.contains(&part.key()) || part.key() == "metadata") {
                yaml += &hide(viewer, part);
            } else {
                yaml += part.0;
            }
        }
    }
    let title = format!("{kind} {}", name.map_or("", Entry::word));
    Some(View { yaml, title, is_secret })
}

fn hide(viewer: &Viewer, entry: Entry<'_>) -> String {
    if !entry.word().is_empty() {
        return format!("{}: {}\n", entry.head().0, viewer.hidden(entry.0));
    }
    let lines = entry
        .children()
        .into_iter()
        .map(|child| format!("{}: {}\n", child.head().0, viewer.hidden(child.0)));
    format!("{}:\n{}", entry.head().0, lines.collect::<String>())
}
