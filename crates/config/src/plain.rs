//! Parses YAML, but keeps numbers and booleans exactly as they are written.
//!
//! YAML treats `1.10` and `1e5` as numbers, and would return `1.1` and `100000.0`. That is wrong for a key
//! that expects a name. So the document is parsed twice: first to learn its structure, and then to read each
//! scalar as a string.

use std::fmt::{self, Formatter};

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_yaml_ng::{Error, Mapping, Value};

use crate::limits::only_document;

/// Parses a YAML document, returning each number and boolean as a string with its original spelling.
pub(crate) fn read(text: &str) -> serde_yaml_ng::Result<Value> {
    let shape = Value::deserialize(only_document(text)?).map_err(|error| {
        // serde_yaml_ng's `Value` cannot hold a 128-bit integer.
        let reason = error.to_string();
        if reason.contains("128, expected") {
            Error::custom(format!("{reason}: a number this long must be quoted"))
        } else {
            error
        }
    })?;
    let document = serde_yaml_ng::Deserializer::from_str(text).next();
    document.map_or(Ok(Value::Null), |document| VerbatimSeed(&shape).deserialize(document))
}

/// Converts a string that is a YAML number or boolean to that type. Returns any other value unchanged.
pub fn infer_type(value: &Value) -> Value {
    let typed_value = value.as_str().map(|text| only_document(text).and_then(Value::deserialize));
    match typed_value {
        Some(Ok(typed_value @ (Value::Bool(_) | Value::Number(_)))) => typed_value,
        _ => value.clone(),
    }
}

/// Parses a boolean, including YAML 1.1 spellings such as `yes` and `no`, which YAML 1.2 treats as strings.
pub fn parse_bool(value: &Value) -> Option<bool> {
    match infer_type(value) {
        Value::Bool(on) => Some(on),
        Value::String(word) => yes_or_no(&word),
        _ => None,
    }
}

/// Parses YAML 1.1's extra boolean spellings, such as `yes` and `off`.
pub fn yes_or_no(word: &str) -> Option<bool> {
    match word {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(true),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some(false),
        _ => None,
    }
}

/// Deserializes a value with the same structure as the wrapped `Value`, reading numbers and booleans as
/// strings.
struct VerbatimSeed<'a>(&'a Value);

impl<'de> DeserializeSeed<'de> for VerbatimSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Value, D::Error> {
        match self.0 {
            Value::Bool(_) | Value::Number(_) => String::deserialize(source).map(Value::String),
            Value::Sequence(_) => source.deserialize_seq(self),
            Value::Mapping(_) => source.deserialize_map(self),
            Value::Null | Value::String(_) | Value::Tagged(_) => Value::deserialize(source),
        }
    }
}

impl<'de> Visitor<'de> for VerbatimSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("the same document")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut verbatim_values = Vec::new();
        for shape in self.0.as_sequence().into_iter().flatten() {
            verbatim_values.extend(items.next_element_seed(VerbatimSeed(shape))?);
        }
        Ok(Value::Sequence(verbatim_values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Value, A::Error> {
        let mut verbatim_values = Mapping::new();
        for (key, value) in self.0.as_mapping().into_iter().flatten() {
            let key = pairs
                .next_key_seed(VerbatimSeed(key))?
                .ok_or_else(|| A::Error::custom("a key is missing"))?;
            verbatim_values.insert(key, pairs.next_value_seed(VerbatimSeed(value))?);
        }
        Ok(Value::Mapping(verbatim_values))
    }
}
