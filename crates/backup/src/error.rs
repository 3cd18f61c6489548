//! The errors of a backup.

use crate::key::KeyId;
use crate::segment::{Kind, Segment};

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A backup error. Its message never contains credentials or encryption keys.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The URL is not a valid backup destination.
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
    /// A request to the destination failed.
    #[error("{destination}: cannot {action}: {problem}")]
    Store {
        /// The URL.
        destination: String,
        /// The operation, such as `write full/…`.
        action: String,
        /// The destination's response, or the reason why there is none.
        problem: String,
    },
    /// The destination did not answer in time. The operation may take effect later.
    #[error("{destination}: cannot {action}: no answer within {seconds} s")]
    Timeout {
        /// The URL.
        destination: String,
        /// The operation.
        action: String,
        /// The timeout that expired.
        seconds: u64,
    },
    /// A listed object no longer exists.
    #[error("{0} is missing")]
    Missing(String),
    /// An object is corrupt.
    #[error("{name} is damaged: {problem}")]
    Damaged {
        /// The object.
        name: String,
        /// The fault.
        problem: String,
    },
    /// An object is encrypted with a key that was not given.
    #[error("{name} is encrypted with the key {key}: pass that key with --backup-key-file")]
    WrongKey {
        /// The object.
        name: String,
        /// The ID of the key that it requires.
        key: KeyId,
    },
    /// An object from an earlier release, which recorded no key ID, cannot be decrypted.
    #[error("{0} cannot be decrypted: it is damaged, or --backup-key-file lacks its key")]
    Undecryptable(String),
    /// An object is not encrypted, although a key was given.
    #[error(
        "{0} is not encrypted, although a key was given: if it was written before \
         encryption was enabled, add --allow-unencrypted"
    )]
    Unencrypted(String),
    /// The key file cannot be used.
    #[error("backup key file {path}: {problem}")]
    KeyFile {
        /// The file.
        path: String,
        /// The reason.
        problem: String,
    },
    /// A newer release wrote the object.
    #[error("{name} has format {version}, but this release reads only format 1: use a newer kvutl")]
    NewerFormat {
        /// The object.
        name: String,
        /// The object's format version.
        version: u8,
    },
    /// The requested revision or time cannot be restored. The message says what is missing and what can be
    /// restored.
    #[error("{0}")]
    Unrestorable(String),
}

impl Error {
    /// Returns the segment that cannot be used, or `None` if the error is not about one object.
    pub fn segment(&self) -> Option<Segment> {
        let (Error::Missing(name)
        | Error::Undecryptable(name)
        | Error::Unencrypted(name)
        | Error::Damaged { name, .. }
        | Error::WrongKey { name, .. }
        | Error::NewerFormat { name, .. }) = self
        else {
            return None;
        };
        let (folder, name) = name.rsplit_once('/')?;
        let kind =
            [Kind::Full, Kind::Delta].into_iter().find(|kind| folder.ends_with(kind.folder()))?;
        Segment::parse(kind, name).map(|(segment, ..)| segment)
    }
}
