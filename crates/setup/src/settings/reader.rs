//! Typed access to flag values.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use kvd_base::urls::{self, Url};

use crate::error::{Error, Result, invalid_settings};
use crate::flags::parse::Assignments;
use crate::flags::{table, value};

/// Reads flags as typed values. Their syntax was validated when they were set.
pub(super) struct FlagReader<'a> {
    pub(super) assignments: &'a Assignments,
}

impl FlagReader<'_> {
    pub(super) fn text(&self, name: &str) -> String {
        self.assignments.get(name).to_owned()
    }

    /// Returns `None` if the text is empty.
    pub(super) fn non_empty(&self, name: &str) -> Option<String> {
        Some(self.text(name)).filter(|text| !text.is_empty())
    }

    /// Returns `None` if the text is empty.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.non_empty(name).map(PathBuf::from)
    }

    pub(super) fn bool(&self, name: &str) -> bool {
        value::bool(self.assignments.get(name)).unwrap_or(false)
    }

    pub(super) fn uint(&self, name: &str) -> u64 {
        value::uint(self.assignments.get(name)).unwrap_or(0)
    }

    /// Reads a number. As in etcd, 0 selects the flag's default.
    pub(super) fn uint_or_default(&self, name: &str) -> u64 {
        match self.uint(name) {
            0 => value::uint(table::default_of(name)).unwrap_or(0),
            number => number,
        }
    }

    pub(super) fn int(&self, name: &str) -> i64 {
        value::int(self.assignments.get(name)).unwrap_or(0)
    }

    pub(super) fn size(&self, name: &str) -> usize {
        usize::try_from(self.uint(name)).unwrap_or(usize::MAX)
    }

    /// Reads a size. Returns `None` for 0.
    pub(super) fn positive_size(&self, name: &str) -> Option<usize> {
        Some(self.size(name)).filter(|size| *size > 0)
    }

    pub(super) fn string_set(&self, name: &str) -> BTreeSet<String> {
        value::list(self.assignments.get(name)).into_iter().collect()
    }

    /// Reads a duration. Fails if it is negative.
    pub(super) fn duration(&self, name: &'static str) -> Result<Duration> {
        let nanos = value::duration(self.assignments.get(name)).unwrap_or(0);
        if nanos < 0 {
            let value = self.assignments.get(name);
            return Err(invalid_settings(format!(
                "--{name} must not be negative (set to {value})"
            )));
        }
        Ok(value::to_duration(nanos))
    }

    /// Reads a duration. Returns `None` for 0.
    pub(super) fn positive_duration(&self, name: &'static str) -> Result<Option<Duration>> {
        Ok(Some(self.duration(name)?).filter(|duration| !duration.is_zero()))
    }

    /// Reads a duration. Fails if it is 0 or negative.
    pub(super) fn duration_above_zero(&self, name: &'static str) -> Result<Duration> {
        self.positive_duration(name)?.ok_or_else(|| not_positive(name, self.assignments.get(name)))
    }

    /// Reads URLs. Empty text means the default, as with etcd's `UniqueURLs`.
    pub(super) fn urls(&self, name: &str) -> Result<Vec<Url>> {
        let text = match self.assignments.get(name) {
            "" => table::default_of(name),
            text => text,
        };
        urls::parse_list(text).map_err(|error| initial_cluster_error(&error))
    }
}

pub(super) fn not_positive(flag: &str, value: &str) -> Error {
    invalid_settings(format!("--{flag} must be >0 (set to {value})"))
}

/// Wraps a URL error in etcd's message, which mentions the initial cluster whichever flag is at fault.
pub(super) fn initial_cluster_error(error: &urls::Error) -> Error {
    invalid_settings(format!("error setting up initial cluster: {error}"))
}

#[cfg(test)]
mod tests {
    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "there is no flag --follow-readonly")]
    fn reading_a_misspelt_flag_fails() {
        let assignments = &super::Assignments::default();
        super::FlagReader { assignments }.bool("follow-readonly");
    }
}
