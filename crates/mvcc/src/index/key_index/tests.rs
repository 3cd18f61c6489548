//! Golden scripts for one key's revisions. Update with `UPDATE_GOLDENFILES=1`, then read the diff.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;

use proptest::prelude::*;

use super::*;
use crate::revision::RevKey;

/// The key under test. `None` before its first change, and when it has no revisions left.
#[derive(Default)]
struct Runner {
    key: Option<KeyIndex>,
}

impl Runner {
    fn dump(&self) -> String {
        let Some(key) = &self.key else {
            return "nothing".into();
        };
        if let Form::One(put, Liveness::Live { .. }) = &key.0 {
            return format!("head {}", show(put.key_state()));
        }
        let mut generations = vec![Vec::new()];
        for record in records(key, Revision::LAST) {
            let open = generations.last_mut().expect("never empty");
            if record.key().is_tombstone() {
                open.push(format!("{}(t)", record.revision()));
                generations.push(Vec::new());
            } else {
                open.push(record.revision().to_string());
            }
        }
        let generations = generations.iter().map(|it| format!("{{{}}}", it.join(", ")));
        generations.collect::<Vec<_>>().join(" ")
    }
}

/// Returns the records of `key` below `bound`, in order.
fn records(key: &KeyIndex, bound: Revision) -> Vec<RecordId> {
    let mut records = Vec::new();
    key.read_all(|changes| changes.list_below(bound, &mut records));
    records.sort();
    records
}

fn show(state: KeyState) -> String {
    let KeyState { modified, created, version, length } = state;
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
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let lease = args.take_key("lease").map_or(Ok(0), str::parse)?;
        let revision = args.next_pos().map(parse).transpose()?.unwrap_or_default();
        args.reject_next()?;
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
                        let key_state =
                            KeyState { modified: revision, created, version: 1, length };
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
                let key = self.key.take();
                self.key = key.and_then(|key| compacted(key, revision.main).0);
                let end = Revision::new(revision.main, i64::MAX);
                let kept = (self.key.iter())
                    .flat_map(|key| records(key, end))
                    .map(|record| record.revision().to_string())
                    .reduce(|a, b| format!("{a}, {b}"));
                writeln!(output, "keeps {}", show_or(kept, |kept| kept.to_string()))?;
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
fn two_puts_and_a_tombstone_take_32_bytes_in_the_tree_and_32_on_the_heap() {
    assert_eq!((size_of::<KeyIndex>(), size_of::<TwoPuts>()), (32, 32));
    let mut key = KeyIndex::new(first_put(Revision::new(2, 999), 5), -1);
    key.put(Revision::new(1 << 30, 999), i64::MAX, 1 << 21);
    // A forced restore skips a trillion revisions.
    key.tombstone(Revision::new(1 << 41, 30_000_000));
    assert!(matches!(key.0, Form::Two(..)), "{key:?}");
}

fn first_put(modified: Revision, length: u32) -> KeyState {
    KeyState { modified, created: modified.main, version: 1, length }
}

/// Returns numbers around the limits of the packed forms.
fn number(bits_max: u32) -> impl Strategy<Value = i64> {
    let bits = Vec::from_iter([24, 32, 40, 48].into_iter().filter(|bits| *bits <= bits_max));
    let large = (prop::sample::select(bits), -1..=0_i64).prop_map(|(bits, it)| (1 << bits) + it);
    prop_oneof![12 => 0..3_i64, 1 => large]
}

/// Compactions are rare, so that histories grow into chains.
fn action() -> impl Strategy<Value = usize> {
    prop_oneof![2 => 0..5_usize, 1 => 0..8_usize]
}

/// Every change of a key that is not compacted, with the state after it.
type Model = Vec<(Revision, Option<KeyState>)>;

fn state_before(model: &Model, bound: Revision) -> Option<KeyState> {
    model.iter().rfind(|(revision, _)| *revision < bound)?.1
}

/// Returns the number of changes that a compaction at `at` removes.
fn garbage(model: &Model, at: i64) -> usize {
    let is_visible = |it: &KeyState| state_before(model, Revision::new(at, i64::MAX)) == Some(*it);
    let first_kept = model.iter().position(|(revision, state)| match state {
        Some(state) => revision.main > at || is_visible(state),
        None => revision.main >= at,
    });
    first_kept.unwrap_or(model.len())
}

proptest! {
    #[test]
    fn every_form_reads_and_compacts_as_a_plain_list_does(
        version in number(32),
        steps in prop::collection::vec((action(), number(48), number(24), number(24)), 1..40),
    ) {
        let mut revision = Revision::new(2, 0);
        let first = KeyState { version: version + 1, ..first_put(revision, 1) };
        let mut model: Model = vec![(revision, Some(first))];
        let mut key = KeyIndex::new(first, 0);
        let mut lease = 0;
        for (action, mains, subs, length) in steps {
            revision = Revision::new(revision.main + mains, revision.sub + subs + 1);
            let latest = state_before(&model, revision);
            match action {
                0..4 => {
                    let mut put = first_put(revision, length as u32);
                    if let Some(latest) = latest {
                        put.created = latest.created;
                        put.version = latest.version + 1;
                    }
                    lease = -mains;
                    key.put(revision, lease, put.length);
                    model.push((revision, Some(put)));
                }
                4 | 5 => {
                    prop_assert_eq!(key.tombstone(revision), latest.map(|it| (it, lease)));
                    model.extend(latest.map(|_| (revision, None)));
                }
                _ => {
                    let position = (subs + 3 * length + 9 * mains) as usize % model.len();
                    let at = model[position].0.main + action as i64 - 6;
                    let (rest, mut removed) = compacted(key.clone(), at);
                    prop_assert!(removed.is_empty() || key.compaction_due() <= at);
                    removed.sort();
                    let count = garbage(&model, at);
                    let expected = model.drain(..count);
                    let expected = expected.map(|(it, state)| RevKey::new(it, state.is_none()));
                    prop_assert!(removed.iter().map(|it| it.key()).eq(expected));
                    prop_assert_eq!(rest.is_none(), model.is_empty());
                    let Some(rest) = rest else { break };
                    key = rest;
                }
            }
            let latest = state_before(&model, Revision::LAST);
            prop_assert_eq!(key.latest(), latest.map(|it| (it, lease)));
            prop_assert_eq!(key.exists(), latest.is_some());
            for (change, _) in &model {
                for bound in [*change, Revision::new(change.main, change.sub + 1)] {
                    prop_assert_eq!(key.before(bound), state_before(&model, bound));
                }
            }
        }
    }
}

/// Returns what a compaction at `at` leaves of `key`, and the records that it removes.
fn compacted(mut key: KeyIndex, at: i64) -> (Option<KeyIndex>, Vec<RecordId>) {
    let mut removed = Removed::default();
    let remains = key.compact(at, &mut removed);
    while removed.list_part() {}
    (remains.then_some(key), removed.records)
}
