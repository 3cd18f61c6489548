//! Errors of TLS files and flags.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// The reason why TLS files or flags cannot be used. The messages match those of etcd and Go where possible.
#[derive(Debug, Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("open {}: {source}", path.display())]
    Read {
        /// The path as it was configured.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A generated file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// A path in the data directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Any other error. The message never quotes a file, which might contain a key.
    #[error("{0}")]
    Unusable(String),
}

pub(super) fn unusable_config_error(message: impl Into<String>) -> Error {
    Error::Unusable(message.into())
}

/// Returns [`Error::Unusable`] with the reason why the content of `path` cannot be used.
pub(super) fn bad_file_error(path: &Path, why: impl Display) -> Error {
    Error::Unusable(format!("{}: {why}", path.display()))
}

/// Returns [`Error::Unusable`] for settings that rustls refuses.
pub(super) fn setup_error(why: impl Display) -> Error {
    Error::Unusable(format!("TLS cannot be set up: {why}"))
}
