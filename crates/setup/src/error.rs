//! Errors before the server starts, with their exit codes.

use std::borrow::Cow;

use kvd_base::secret::hide_credentials_in;
use thiserror::Error;

/// Exit code for a command line that cannot be read. Go's `flag` package uses the same.
pub const EXIT_USAGE: u8 = 2;
/// Exit code for all other errors before the start.
pub const EXIT_FAILURE: u8 = 1;

/// The result of reading settings.
pub type Result<T> = std::result::Result<T, Error>;

/// Shortens `text` for quoting in an error message, to its first line and at most 200 characters.
pub(crate) fn excerpt(text: &str) -> Cow<'_, str> {
    const CHARACTERS_MAX: usize = 200;
    let first_line = text.lines().next().unwrap_or_default();
    let end = first_line
        .char_indices()
        .nth(CHARACTERS_MAX)
        .map_or(first_line.len(), |(position, _)| position);
    if end == text.len() { Cow::Borrowed(text) } else { Cow::Owned(format!("{}…", &text[..end])) }
}

/// The reason why the settings cannot be used. Error messages match etcd's where possible.
#[derive(Debug, Error)]
pub enum Error {
    /// The command line has a syntax error.
    #[error("{0}")]
    Usage(String),
    /// A flag is set both on the command line and in the environment.
    #[error(
        "conflicting environment variable {variable:?} is shadowed by corresponding command-line \
         flag (either unset environment variable or disable flag)"
    )]
    Shadowed {
        /// The variable's full name, such as `ETCD_NAME`.
        variable: String,
    },
    /// Client listen URLs were set without advertised URLs, so clients could not learn the member's address.
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseClientMissing,
    /// A setting is invalid, or conflicts with another.
    #[error("{0}")]
    Unusable(String),
}

/// Builds an [`Error::Unusable`], hiding the credentials of any URL in the message.
pub(crate) fn invalid_settings(message: impl Into<String>) -> Error {
    Error::Unusable(hide_credentials_in(&message.into()))
}

impl Error {
    /// Returns the exit code. It is 2 for a command-line syntax error, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Usage(_) => EXIT_USAGE,
            _ => EXIT_FAILURE,
        }
    }
}
