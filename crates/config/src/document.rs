//! Loads and parses the file, and looks up its keys.

use std::io;
use std::path::Path;

use kvd_base::secret::HIDDEN;
use kvd_base::text_file::decode;
use serde_yaml_ng::Value;

use crate::plain;

/// Maximum size of the file, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Reads and [parses](parse) the file at `path`. Errors name the file.
pub fn read(path: &Path) -> io::Result<Value> {
    let text = read_limited(path).and_then(decode).map_err(|error| {
        io::Error::other(format!("open {}: {error}; check --config-file", path.display()))
    })?;
    parse(path, &text)
}

/// Parses the `text` of the file at `path`, and resolves its merge keys. Numbers and booleans become strings.
pub fn parse(path: &Path, text: &str) -> io::Result<Value> {
    let yaml_error = |error: serde_yaml_ng::Error| {
        let path = path.display();
        let error = redact_quoted_value(&error.to_string());
        io::Error::other(format!("error converting YAML to JSON: {path}: {error}"))
    };
    let mut document = plain::read(text).map_err(yaml_error)?;
    // The merged maps may have merge keys themselves.
    while has_merge_key(&document) {
        document.apply_merge().map_err(yaml_error)?;
    }
    Ok(document)
}

/// Returns the value of `key`, which the file may spell in any letter case, or `None` if it is missing or
/// empty. Fails if the value is a list or a map.
pub fn top_level_text<'d>(document: &'d Value, key: &str) -> io::Result<Option<&'d str>> {
    let entries = document.as_mapping().into_iter().flatten().filter(|(name, value)| {
        !value.is_null() && name.as_str().is_some_and(|name| name.to_lowercase() == key)
    });
    let Some((_, value)) = entries.last() else {
        return Ok(None);
    };
    let text = value
        .as_str()
        .ok_or_else(|| io::Error::other(format!("config file: {key} must be a single value")))?;
    Ok(Some(text).filter(|text| !text.is_empty()))
}

/// Reads the file. Fails if it is larger than `FILE_BYTES_MAX`.
fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = kvd_base::settings_file::load_at_most(path, FILE_BYTES_MAX + 1)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other("the file is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Reports whether a map in `value` has a merge key.
fn has_merge_key(value: &Value) -> bool {
    match value {
        Value::Mapping(map) => map.contains_key("<<") || map.values().any(has_merge_key),
        Value::Sequence(items) => items.iter().any(has_merge_key),
        _ => false,
    }
}

/// Hides the quoted value in a YAML parser error, because the value may be a password.
fn redact_quoted_value(error: &str) -> String {
    match (error.find(['"', '`']), error.rfind(", expected")) {
        (Some(start), Some(end)) if start < end => {
            format!("{}{HIDDEN}{}", &error[..start], &error[end..])
        }
        _ => error.to_owned(),
    }
}
