//! The errors of this crate.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

/// Result with this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An error from reading or writing a database file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system refused to read or write.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A snapshot file could not be read.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A snapshot is no regular file, its hash is missing or wrong, or its pages are damaged.
    #[error("{0}")]
    Snapshot(String),
    /// The database is damaged, or keys and values cannot be stored.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    pub(crate) fn format(problem: &str) -> Error {
        Error::Invalid(format!("not a bbolt database: {problem}"))
    }

    pub(crate) fn corrupt(page: u64, problem: impl Into<String>) -> Error {
        Error::Invalid(format!("page {page}: {}", problem.into()))
    }

    pub(crate) fn file(path: &Path, source: io::Error) -> Error {
        Error::File { path: path.to_owned(), source }
    }

    pub(crate) fn record(problem: impl Display) -> Error {
        Error::Invalid(format!("a record cannot be decoded: {problem}"))
    }

    pub(crate) fn order() -> Error {
        Error::Invalid("keys must be written in ascending order".to_owned())
    }

    pub(crate) fn length(what: &str, bytes: usize) -> Error {
        Error::Invalid(format!("a {what} of {bytes} bytes cannot be stored"))
    }

    /// Makes an [`Error::Snapshot`] of two hashes that differ.
    pub fn hash(expected: &[u8], actual: &[u8]) -> Error {
        let expected = format_as_go(expected);
        let actual = format_as_go(actual);
        Error::Snapshot(format!("expected sha256 {expected}, got {actual}"))
    }
}

fn format_as_go(bytes: &[u8]) -> String {
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", numbers.join(" "))
}
