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

/// The minimum length of a setting's name at which one typo, or two typos, are still recognised as a
/// misspelling of it.
const ONE_TYPO_LENGTH_MIN: usize = 4;
const TWO_TYPOS_LENGTH_MIN: usize = 10;

/// A setting that is ignored because it is misspelled or lacks a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Misspelled {
    /// The flag, variable or key that the user wrote.
    pub name: String,
    /// Advice on what the user should write instead.
    pub correct: String,
    /// True if the mistake is a duration without a unit. `--check-config` rejects that even for a member that
    /// already has data.
    pub lacks_unit: bool,
}

impl fmt::Display for Misspelled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has no effect: write {} instead", self.name, self.correct)
    }
}

/// Returns the name in `names` of which `user_input` is most likely a misspelling. `user_input` may use other
/// separators, omit a trailing `file`, or have up to `edits_max` wrong, missing, extra or swapped letters.
/// Fewer edits are allowed for short names.
pub(crate) fn nearest<'a>(
    user_input: &str,
    names: impl Iterator<Item = &'a str>,
    edits_max: usize,
) -> Option<&'a str> {
    let user_input = strip_separators(&user_input.to_lowercase());
    let candidates = names.filter_map(|name| {
        let normalized_name = strip_separators(&name.to_lowercase());
        // A name with different digits is not a typo: `enable-v3` does not mean `enable-v2`.
        if !digits(&normalized_name).eq(digits(&user_input)) {
            return None;
        }
        let edit_distance = if normalized_name.strip_suffix("file") == Some(&user_input)
            && user_input.len() >= TWO_TYPOS_LENGTH_MIN - 1
        {
            1
        } else {
            strsim::osa_distance(&normalized_name, &user_input)
        };
        let allowed_edits = match normalized_name.len() {
            ..ONE_TYPO_LENGTH_MIN => 0,
            ONE_TYPO_LENGTH_MIN..TWO_TYPOS_LENGTH_MIN => 1,
            _ => 2,
        };
        (edit_distance <= allowed_edits.min(edits_max)).then_some((edit_distance, name))
    });
    candidates.min_by_key(|(edit_distance, _)| *edit_distance).map(|(_, name)| name)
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
