//! Detects JSON and YAML values, so that `edit` and `apply` can warn of a change that breaks their syntax.

use serde::Deserialize as _;
use serde::de::Error as _;
use serde_yaml_ng::Value;

/// The detected format of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueFormat {
    Json,
    Yaml,
    Other,
}

pub(crate) struct SyntaxError {
    /// The format and the line, without any part of the value.
    pub(crate) summary: String,
    /// The parser's message, which may quote the value.
    pub(crate) message: String,
}

impl ValueFormat {
    /// Detects a value's format. A bare word or number counts as plain text.
    pub(crate) fn detect(value: &[u8]) -> ValueFormat {
        if matches!(value.trim_ascii_start(), [b'{' | b'[', ..])
            && ValueFormat::Json.syntax_error(value).is_none()
        {
            ValueFormat::Json
        } else if parse_yaml(value)
            .is_ok_and(|all| all.iter().any(|it| it.is_mapping() || it.is_sequence()))
        {
            ValueFormat::Yaml
        } else {
            ValueFormat::Other
        }
    }

    /// Returns the parser's error if `value` is not valid in this format.
    pub(crate) fn syntax_error(self, value: &[u8]) -> Option<SyntaxError> {
        let (name, line, reason) = match self {
            ValueFormat::Json => {
                let error = serde_json::from_slice::<serde_json::Value>(value).err()?;
                ("JSON", Some(error.line()), error.to_string())
            }
            ValueFormat::Yaml => {
                // Valid YAML may have more brackets or longer integers than the parser accepts.
                kvd_base::text_file::check_depth(&String::from_utf8_lossy(value)).ok()?;
                let error = parse_yaml(value).err()?;
                if error.to_string().contains("128, expected") {
                    return None;
                }
                ("YAML", error.location().map(|place| place.line()), error.to_string())
            }
            ValueFormat::Other => return None,
        };
        let place = line.map(|line| format!(" at line {line}")).unwrap_or_default();
        Some(SyntaxError {
            summary: format!("invalid {name}{place}"),
            message: format!("invalid {name}: {reason}"),
        })
    }

    pub(super) fn file_extension(self) -> &'static str {
        match self {
            ValueFormat::Json => ".json",
            ValueFormat::Yaml => ".yaml",
            ValueFormat::Other => ".txt",
        }
    }
}

/// Returns the error if `old` is valid JSON or YAML, and `new` is not.
pub(crate) fn new_syntax_error(key: &[u8], old: &[u8], new: &[u8]) -> Option<SyntaxError> {
    let byte_order_mark = "\u{feff}".as_bytes();
    // If the old value has the mark, its readers accept one.
    let (old, new) = match old.strip_prefix(byte_order_mark) {
        Some(old) => (old, new.strip_prefix(byte_order_mark).unwrap_or(new)),
        None => (old, new),
    };
    match ValueFormat::detect(old) {
        // A YAML file such as `{}` is also JSON.
        ValueFormat::Json if key.ends_with(b".yaml") || key.ends_with(b".yml") => {
            ValueFormat::Yaml.syntax_error(new)
        }
        format => format.syntax_error(new),
    }
}

fn parse_yaml(value: &[u8]) -> serde_yaml_ng::Result<Vec<Value>> {
    let text = kvd_base::text_file::decode(value.to_vec()).map_err(serde_yaml_ng::Error::custom)?;
    kvd_config::documents(&text)?.map(Value::deserialize).collect()
}

#[cfg(test)]
mod tests {
    use super::ValueFormat;

    #[test]
    fn formats_are_kept() {
        assert_eq!(ValueFormat::detect(b"{\"a\": 1}"), ValueFormat::Json);
        assert_eq!(ValueFormat::detect(b"a: 1\nb: 2\n"), ValueFormat::Yaml);
        assert_eq!(ValueFormat::detect(b"just words"), ValueFormat::Other);
        assert!(ValueFormat::Json.syntax_error(b"{\"a\": }").is_some());
        assert!(ValueFormat::Json.syntax_error(b"{}").is_none());
        assert!(ValueFormat::Yaml.syntax_error(b"a: [1").is_some());
        assert!(ValueFormat::Other.syntax_error(b"{").is_none());
    }
}
