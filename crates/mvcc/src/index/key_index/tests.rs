//! Golden scripts for one key's revisions. Update with `UPDATE_GOLDENFILES=1`, then read the diff.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;

use super::*;

/// The key under test. `None` before its first change, and when it has no revisions left.
#[derive(Default)]
struct Runner {
    key: Option<KeyIndex>,
}

impl Runner {
    fn dump(&self) -> String {
        let revisions = |generation: &Generation, ended: bool| {
            let last = generation.changes.len().wrapping_sub(1);
            let changes = generation
                .changes
                .iter()
                .enumerate()
                .map(|(place, change)| {
                    let mark = if ended && place == last { "(t)" } else { "" };
                    format!("{}{mark}", change.revision())
                });
            format!("{{{}}}", changes.collect::<Vec<_>>().join(", "))
        };
        match &self.key {
            None => "nothing".into(),
            Some(KeyIndex::Head(head)) => format!("head {}", show(head.key_state())),
            Some(KeyIndex::History(history)) => {
                let mut changes: Vec<_> = history
                    .ended
                    .iter()
                    .map(|ended| revisions(ended, true))
                    .collect();
                changes.push(revisions(&history.open, false));
                changes.join(" ")
            }
        }
    }
}

fn show(state: KeyState) -> String {
    let KeyState {
        modified,
        created,
        version,
        length,
    } = state;
    // The scripts give each pair the length of its main revision.
    let main = u32::try_from(modified.main).expect("small");
    assert!(length == main, "{modified} has the length {length}");
    format!("{modified} created={created} version={version}")
}

fn show_or<T>(value: Option<T>, show: impl Fn(T) -> String) -> String {
    value.map_or_else(|| "none".into(), show)
}

fn parse(text: &str) -> Result<Revision, Box<dyn Error>> {
    let (main, sub) = text.split_once('.').unwrap_or((text, "0"));
    Ok(Revision::new(main.parse()?, sub.parse()?))
}

impl goldenscript::Runner for Runner {
    fn run(&mut self, command: &goldenscript::Command) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let lease = args.lookup_parse("lease")?.unwrap_or(0);
        let revision = args
            .next_pos()
            .map(|arg| parse(&arg.value))
            .transpose()?
            .unwrap_or_default();
        args.reject_rest()?;
        let mut output = String::new();
        let previous = |(key_state, lease)| format!("{} lease={lease}", show(key_state));
        match command.name.as_str() {
            "put" => {
                let length = u32::try_from(revision.main)?;
                let replaced = match &mut self.key {
                    Some(key) => {
                        let previous = key.latest();
                        key.put(revision, lease, length);
                        previous
                    }
                    None => {
                        let created = revision.main;
                        let key_state = KeyState {
                            modified: revision,
                            created,
                            version: 1,
                            length,
                        };
                        self.key = Some(KeyIndex::new(key_state, lease));
                        None
                    }
                };
                writeln!(output, "replaces {}", show_or(replaced, previous))?;
            }
            "delete" => {
                let deleted = self.key.as_mut().and_then(|key| key.tombstone(revision));
                writeln!(output, "deletes {}", show_or(deleted, previous))?;
            }
            "restore_tombstone" => self.key = Some(KeyIndex::from_tombstone(revision)),
            "get" => {
                let key_state = self.key.as_ref().and_then(|key| key.get(revision.main));
                writeln!(output, "{}", show_or(key_state, show))?;
            }
            "keep" => {
                let kept = self.key.as_ref().and_then(|key| key.keep(revision.main));
                writeln!(output, "keeps {}", show_or(kept, |kept| kept.to_string()))?;
            }
            "compact" => {
                let mut kept = Vec::new();
                if let Some(key) = &mut self.key {
                    key.compact(revision.main, &mut kept);
                }
                let kept = kept
                    .iter()
                    .map(Revision::to_string)
                    .reduce(|a, b| format!("{a}, {b}"));
                writeln!(output, "keeps {}", show_or(kept, |kept| kept.to_string()))?;
                self.key.take_if(|key| key.is_empty());
            }
            "dump" => writeln!(output, "{}", self.dump())?,
            name => return Err(format!("unknown command {name}").into()),
        }
        Ok(output)
    }
}

#[test]
fn scripts() {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/testscripts/key_index");
    for entry in std::fs::read_dir(dir).expect("the scripts are there") {
        let path = entry.expect("readable").path();
        goldenscript::run(&mut Runner::default(), path).expect("the script runs");
    }
}

#[test]
fn a_key_with_one_revision_is_a_head_of_32_bytes() {
    assert_eq!(size_of::<KeyIndex>(), 32);
}

#[test]
fn large_numbers_need_a_history() {
    let version = i64::from(u32::MAX) + 1;
    let key_state = KeyState {
        modified: Revision::new(9, 0),
        created: 3,
        version,
        length: 5,
    };
    let mut key = KeyIndex::new(key_state, 7);
    assert_eq!(key.latest(), Some((key_state, 7)));
    let mut kept = Vec::new();
    key.compact(9, &mut kept);
    assert_eq!(kept, [Revision::new(9, 0)]);
    assert_eq!(key.get(9), Some(key_state));
}
