//! Small JSON files whose first line is a hash of the rest, so that damage is detected.

use std::io::{self, ErrorKind};
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use sha1::{Digest, Sha1};

use super::identity::write_durably;
use crate::error::{Error, Result};

/// Reads a checksummed JSON file. Returns `None` if it is missing, or logs a warning and returns `None` if
/// two attempts to read it fail.
pub(super) fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    match read(path).or_else(|_| read(path)) {
        Ok(value) => Some(value),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "ignoring a damaged file");
            None
        }
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let text = std::fs::read_to_string(path)?;
    let (_, json) = text
        .split_once('\n')
        .filter(|(seal, json)| *seal == hash(json))
        .ok_or(ErrorKind::InvalidData)?;
    Ok(serde_json::from_str(json)?)
}

/// Replaces the file with `value` as checksummed JSON. The new contents are durable when this returns.
pub(super) fn save(path: &Path, value: &impl Serialize) -> Result<()> {
    let json = serde_json::to_string_pretty(value)
        .map_err(|error| Error::Internal(error.to_string()))?
        + "\n";
    write_durably(path, format!("{}\n{json}", hash(&json)).as_bytes())
}

fn hash(json: &str) -> String {
    hex::encode(Sha1::digest(json))
}
