//! A line of the audit log.

use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use super::entry::KeyOperation;

/// The fields of a line. Absent and empty ones are left out.
#[derive(Serialize)]
pub(super) struct AuditLine<'a> {
    pub(super) ts: String,
    pub(super) rpc: &'a str,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) user: Option<&'a str>,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) cn: Option<&'a str>,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) client: Option<SocketAddr>,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) gateway: bool,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) ops: &'a [KeyOperation],
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) more_ops: usize,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) names: &'a [String],
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) lease: Option<String>,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) truncated: bool,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) status: Option<u16>,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) code: Option<String>,
    pub(super) ms: f64,
}

fn is_absent<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl AuditLine<'_> {
    /// Returns the line as JSON, with a newline.
    pub(super) fn encode(&self) -> String {
        let json = serde_json::to_string(self).expect("texts and numbers are JSON");
        kvd_base::escape::json(&json).into_owned() + "\n"
    }
}

impl Serialize for KeyOperation {
    /// Writes a key as text, or as Base64 in the field `key64` if it is not UTF-8.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("op", self.op)?;
        match std::str::from_utf8(&self.key) {
            Ok(text) => map.serialize_entry("key", text)?,
            Err(_) => map.serialize_entry("key64", &STANDARD.encode(&self.key))?,
        }
        match std::str::from_utf8(&self.range_end) {
            Ok("") => {}
            Ok(text) => map.serialize_entry("range_end", text)?,
            Err(_) => map.serialize_entry("range_end64", &STANDARD.encode(&self.range_end))?,
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_text_or_base64() {
        let json = |key: &'static [u8], range_end: &'static [u8]| {
            let op = KeyOperation { op: "range", key: key.into(), range_end: range_end.into() };
            serde_json::to_string(&op).expect("JSON")
        };
        assert_eq!(json(b"a\n", b""), r#"{"op":"range","key":"a\n"}"#);
        assert_eq!(
            json(b"\xff\0", b"\xff"),
            r#"{"op":"range","key64":"/wA=","range_end64":"/w=="}"#
        );
    }
}
