//! Errors of TLS files and flags.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// The reason why TLS files or flags cannot be used. Texts are those of etcd and Go where they have
/// one.
#[derive(Debug, Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("open {}: {source}", path.display())]
    Read {
        /// From the flag.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A generated file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// Below the data directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Anything else. The text quotes no content of a file, which may be a key.
    #[error("{0}")]
    Unusable(String),
}

/// Returns [`Error::Unusable`] with this sentence.
pub(super) fn unusable(sentence: impl Into<String>) -> Error {
    Error::Unusable(sentence.into())
}

/// Returns [`Error::Unusable`] with the reason why the content of `path` cannot be used.
pub(super) fn bad_file(path: &Path, why: impl Display) -> Error {
    Error::Unusable(format!("{}: {why}", path.display()))
}

/// Returns [`Error::Unusable`] for settings that rustls refuses.
pub(super) fn refused(why: impl Display) -> Error {
    Error::Unusable(format!("TLS cannot be set up: {why}"))
}
