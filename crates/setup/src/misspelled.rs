//! Settings that have no effect because their names are slightly wrong: `--config`, a key such as
//! `backup_to` or `backup-key-flie` in the config file, or a variable such as `KVD_BACKUP_KEY_FLIE`.
//!
//! etcd ignores them, so a running cluster may have them, and its members must still be able to restart, join
//! and restore. Those starts log a warning and set a metric for `kvctl doctor --production`.
//!
//! A duration that lacks its unit, such as `backup-keep: 30`, is treated in the same way.
//!
//! Differs from etcd: a member with such a setting does not bootstrap a new, empty cluster.

use std::fmt;

use crate::flags::table::strip_separators;

/// The name lengths from which one typo, and then two, still count as a near miss.
const ONE_TYPO_LENGTH: usize = 4;
const TWO_TYPOS_LENGTH: usize = 10;

/// An ignored setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Misspelled {
    /// The flag, variable or key that the user wrote.
    pub name: String,
    /// The name that would have an effect.
    pub correct: String,
    /// True if the mistake is a duration without a unit, which `--check-config` refuses for any start.
    pub lacks_unit: bool,
}

impl fmt::Display for Misspelled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has no effect: write {} instead", self.name, self.correct)
    }
}

/// Returns the name among `names` that `typed` is a near miss of. It may differ in its separators, lack the
/// word `file`, and have up to `edits_max` wrong, missing, extra or swapped letters. A short name may have
/// fewer.
pub(crate) fn nearest<'a>(
    typed: &str,
    names: impl Iterator<Item = &'a str>,
    edits_max: usize,
) -> Option<&'a str> {
    let typed = strip_separators(&typed.to_lowercase());
    let near = names.filter_map(|name| {
        let letters = strip_separators(&name.to_lowercase());
        // A different number is deliberate, as in `enable-v3`.
        if !digits(&letters).eq(digits(&typed)) {
            return None;
        }
        let edits = if letters.strip_suffix("file") == Some(&typed)
            && typed.len() >= TWO_TYPOS_LENGTH - 1
        {
            1
        } else {
            strsim::osa_distance(&letters, &typed)
        };
        let allowed = match letters.len() {
            ..ONE_TYPO_LENGTH => 0,
            ONE_TYPO_LENGTH..TWO_TYPOS_LENGTH => 1,
            _ => 2,
        };
        (edits <= allowed.min(edits_max)).then_some((edits, name))
    });
    near.min_by_key(|(edits, _)| *edits).map(|(_, name)| name)
}

fn digits(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(char::is_ascii_digit)
}

/// Checks that a member may bootstrap a new, empty cluster.
///
/// Fails if there are misspelled settings.
pub(crate) fn check_bootstrap(settings: &[Misspelled]) -> anyhow::Result<()> {
    let problems = Vec::from_iter(settings.iter().map(Misspelled::to_string));
    anyhow::ensure!(
        problems.is_empty(),
        "refusing to start a new, empty cluster, because {}",
        problems.join("; ")
    );
    Ok(())
}
