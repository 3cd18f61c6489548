//! The errors of a backup.

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a backup. No text has credentials or keys in it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The URL names no destination for backups.
    #[error(
        "backup URL {url:?}: {problem}; use s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH \
         or file:///FOLDER"
    )]
    Url {
        /// The URL, without a password.
        url: String,
        /// The reason.
        problem: String,
    },
    /// The destination did not do what was asked.
    #[error("{destination}: cannot {action}: {problem}")]
    Store {
        /// The URL.
        destination: String,
        /// The operation, such as `write full/…`.
        action: String,
        /// The answer.
        problem: String,
    },
    /// An object that a listing had is gone.
    #[error("{0} is missing")]
    Missing(String),
    /// An object is not as it was written.
    #[error("{name} is damaged: {problem}")]
    Damaged {
        /// The object.
        name: String,
        /// The fault.
        problem: String,
    },
    /// An object is encrypted, and no key was given, or another one.
    #[error("{name} is encrypted with another key: name the right one with --backup-key-file")]
    WrongKey {
        /// The object.
        name: String,
    },
    /// The key file cannot be used.
    #[error("backup key file {path}: {problem}")]
    KeyFile {
        /// The file.
        path: String,
        /// The reason.
        problem: String,
    },
    /// A newer release wrote the object.
    #[error("{name} has format {version}, and this release knows 1: use a newer kvutl")]
    NewerFormat {
        /// The object.
        name: String,
        /// Its format.
        version: u8,
    },
    /// The wanted point cannot be restored. The text says what is missing and what can be restored.
    #[error("{0}")]
    Unreachable(String),
}
