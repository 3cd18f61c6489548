//! Failures of a command, with their exit codes. Source: etcd `pkg/cobrautl/error.go`.

use std::fmt;
use std::io;

pub(crate) const SUCCESS: u8 = 0;
/// Any failure without a code of its own.
pub(crate) const ERROR: u8 = 1;
/// The response does not exist in this format.
pub(crate) const BAD_FEATURE: u8 = 4;
/// The arguments are wrong in number or contradict each other.
pub(crate) const BAD_ARGS: u8 = 128;

/// The result of a command.
pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// The reason why a command failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    error: anyhow::Error,
}

impl Failure {
    pub(crate) fn new(message: impl Into<String>) -> Failure {
        Failure::with_code(ERROR, message)
    }

    pub(crate) fn with_code(code: u8, message: impl Into<String>) -> Failure {
        let error = anyhow::Error::msg(message.into());
        Failure { code, error }
    }

    pub(crate) fn is_broken_pipe(&self) -> bool {
        self.error
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = self.error.to_string();
        for cause in self.error.chain().skip(1).map(ToString::to_string) {
            // Most errors say themselves what caused them; a path that was added does not.
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        f.write_str(&text)
    }
}

impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure { code: ERROR, error: error.into() }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn a_failure_names_its_cause_once() {
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        let failed: Result<(), _> = Err(missing()).context("a/b");
        let failure = Failure::from(failed.unwrap_err());
        assert_eq!(failure.to_string(), "a/b: entity not found");
        let failure = Failure::from(kvd_state::Error::Io { path: "a/b".into(), source: missing() });
        assert_eq!(failure.to_string(), "a/b: entity not found");
    }
}
