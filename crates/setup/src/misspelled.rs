//! Settings that have no effect because their names are slightly wrong: `--config`, or a key such as
//! `backup_to` in the config file.
//!
//! etcd ignores them, so a running cluster may have them, and its members must still be able to restart, join
//! and restore. Those starts log a warning and set a metric for `kvctl doctor --production`.
//!
//! Differs from etcd: a member with such a setting does not bootstrap a new, empty cluster.

use std::fmt;

/// An ignored setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Misspelled {
    /// The flag, variable or key that the user wrote.
    pub name: String,
    /// The name that would have an effect.
    pub correct: String,
}

impl fmt::Display for Misspelled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} has no effect: write {} instead",
            self.name, self.correct
        )
    }
}

/// Checks that a member may bootstrap a new, empty cluster.
///
/// Errors: there are misspelled settings.
pub(crate) fn check_bootstrap(settings: &[Misspelled]) -> anyhow::Result<()> {
    let problems = Vec::from_iter(settings.iter().map(Misspelled::to_string));
    anyhow::ensure!(
        problems.is_empty(),
        "refusing to start a new, empty cluster, because {}",
        problems.join("; ")
    );
    Ok(())
}
