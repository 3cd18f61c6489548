//! Small files of JSON whose first line is a hash of the rest, so that damage is noticed.

use std::io::ErrorKind;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use sha1::{Digest, Sha1};

use super::identity::write_durably;
use crate::error::{Error, Result};

/// Reads a file. Returns `None` if it is missing, and with a warning if it is damaged.
pub(super) fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let value = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        read => read.ok().and_then(|text| {
            let (_, json) = text
                .split_once('\n')
                .filter(|(seal, json)| *seal == hash(json))?;
            serde_json::from_str(json).ok()
        }),
    };
    if value.is_none() {
        tracing::warn!(path = %path.display(), "ignoring a damaged file");
    }
    value
}

/// Replaces a file. It is durable on return.
///
/// Errors: [`Error::Io`].
pub(super) fn save(path: &Path, value: &impl Serialize) -> Result<()> {
    let json = serde_json::to_string_pretty(value);
    let json = json.map_err(|error| Error::Internal(error.to_string()))? + "\n";
    write_durably(path, format!("{}\n{json}", hash(&json)).as_bytes())
}

fn hash(json: &str) -> String {
    hex::encode(Sha1::digest(json))
}
