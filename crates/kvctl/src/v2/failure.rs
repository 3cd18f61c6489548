//! Failures of the commands of API 2.

use std::io;

pub(super) const EXIT_SUCCESS: u8 = 0;
/// The command line is invalid. etcdctl also uses this code for some other errors.
pub(super) const EXIT_BAD_ARGS: u8 = 1;
/// No endpoint can be reached.
pub(super) const EXIT_BAD_CONNECTION: u8 = 2;
/// The command does not exist.
pub(super) const EXIT_UNKNOWN_COMMAND: u8 = 3;
/// The server refused the request.
pub(super) const EXIT_SERVER_ERROR: u8 = 4;
/// Not all members are healthy.
pub(super) const EXIT_CLUSTER_NOT_HEALTHY: u8 = 5;

/// The result of a command.
pub(super) type Outcome<T = ()> = Result<T, Failure>;

/// The reason why a command failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) code: u8,
    /// The text for stderr, with its line ends.
    pub(super) text: String,
}

impl Failure {
    pub(super) fn new(code: u8, text: impl Into<String>) -> Failure {
        let text = text.into();
        Failure { code, text }
    }

    /// Creates a failure in etcdctl's format, with two spaces after `Error:`.
    pub(super) fn with_error_prefix(code: u8, message: &str) -> Failure {
        Failure::new(code, format!("Error:  {message}\n"))
    }

    pub(super) fn bad_args(message: impl AsRef<str>) -> Failure {
        Failure::with_error_prefix(EXIT_BAD_ARGS, message.as_ref())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            // The reader closed the pipe.
            io::ErrorKind::BrokenPipe => Failure::new(EXIT_SUCCESS, ""),
            _ => Failure::bad_args(error.to_string()),
        }
    }
}
