//! Writes JSON as Go's `encoding/json` does: no spaces, members in order, zero values left out.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_base::go::escape_html;

/// A JSON object under construction. Every method except `raw_field` omits a zero value, as Go's `omitempty`
/// does.
#[derive(Debug)]
pub(crate) struct Object {
    text: String,
}

impl Object {
    pub(crate) fn new() -> Self {
        Object { text: "{".to_owned() }
    }

    /// Adds a field whose value is already encoded as JSON. `name` must need no escaping.
    pub(crate) fn raw_field(mut self, name: &str, value: &str) -> Self {
        if self.text.len() > 1 {
            self.text.push(',');
        }
        self.text.extend(["\"", name, "\":", value]);
        self
    }

    pub(crate) fn optional_field(self, name: &str, value: Option<String>) -> Self {
        match value {
            Some(value) => self.raw_field(name, &value),
            None => self,
        }
    }

    pub(crate) fn int_field(self, name: &str, value: i64) -> Self {
        if value == 0 { self } else { self.raw_field(name, &value.to_string()) }
    }

    pub(crate) fn uint_field(self, name: &str, value: u64) -> Self {
        if value == 0 { self } else { self.raw_field(name, &value.to_string()) }
    }

    pub(crate) fn bool_field(self, name: &str, value: bool) -> Self {
        if value { self.raw_field(name, "true") } else { self }
    }

    pub(crate) fn string_field(self, name: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.raw_field(name, &encode_string(value)) }
    }

    pub(crate) fn bytes_field(self, name: &str, value: &[u8]) -> Self {
        if value.is_empty() { self } else { self.raw_field(name, &encode_base64(value)) }
    }

    pub(crate) fn list_field(self, name: &str, values: impl IntoIterator<Item = String>) -> Self {
        let mut values = values.into_iter();
        let Some(first) = values.next() else { return self };
        let mut object = self.raw_field(name, "[");
        object.text += &first;
        values.for_each(|value| object.text.extend([",", &value]));
        object.text.push(']');
        object
    }

    pub(crate) fn finish(mut self) -> String {
        self.text.push('}');
        self.text
    }
}

/// Builds an array from values that are already encoded as JSON.
pub(crate) fn encode_array(values: impl IntoIterator<Item = String>) -> String {
    let values: Vec<String> = values.into_iter().collect();
    format!("[{}]", values.join(","))
}

/// Encodes bytes as Go does: base64 in quotes.
pub(crate) fn encode_base64(value: &[u8]) -> String {
    ["\"", &STANDARD.encode(value), "\""].concat()
}

/// Quotes a string and escapes the characters that Go escapes, among them `<`, `>` and `&`.
pub(crate) fn encode_string(value: &str) -> String {
    escape_html(&serde_json::Value::from(value).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_values_are_left_out_and_strings_escaped_as_in_go() {
        let object = Object::new()
            .int_field("zero", 0)
            .int_field("one", -1)
            .uint_field("big", u64::MAX)
            .bool_field("no", false)
            .bytes_field("bytes", b"foo")
            .string_field("text", "<a&\"b\"\n\u{1}>")
            .list_field("none", [])
            .list_field("some", [encode_string("x")])
            .finish();
        assert_eq!(
            object,
            "{\"one\":-1,\"big\":18446744073709551615,\"bytes\":\"Zm9v\",\
             \"text\":\"\\u003ca\\u0026\\\"b\\\"\\n\\u0001\\u003e\",\"some\":[\"x\"]}"
        );
    }
}
