//! Turns the fields of a message into YAML values. Fields that the schema lacks keep their numbers.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_yaml_ng::{Mapping, Value};

use super::schema::{Field, Schema, Shape};
use super::wire::{Content, Fields};

/// Depth below which messages are shown as bytes.
const DEPTH_MAX: usize = 40;

/// Returns the fields of a message of the type `name`, which may be unknown.
pub(super) fn message(schema: &Schema, name: &str, fields: &Fields<'_>, depth: usize) -> Mapping {
    let mut mapping = Mapping::new();
    let mut by_number = fields.0.clone();
    by_number.sort_by_key(|(number, _)| *number);
    for run in by_number.chunk_by(|left, right| left.0 == right.0) {
        let number = run[0].0;
        let field = schema.get(name).and_then(|it| it.fields.get(&number));
        let shape = field.map(|field| &field.shape);
        let mut values: Vec<Value> =
            run.iter().map(|(_, it)| content(schema, shape, *it, depth)).collect();
        let value = match field {
            Some(field) if is_map(schema, field) => {
                Value::Mapping(values.into_iter().map(pair).collect())
            }
            _ if values.len() > 1 || field.is_some_and(|it| it.is_repeated) => {
                Value::Sequence(values)
            }
            _ => values.swap_remove(0),
        };
        let key = field.map_or(number.into(), |it| Value::from(it.name.as_str()));
        match value {
            Value::Mapping(inlined) if key == "" => mapping.extend(inlined),
            // The API server also writes the fields that are not set.
            _ if value.is_null() || value == "" => {}
            _ => mapping.extend([(key, value)]),
        }
    }
    mapping
}

fn is_map(schema: &Schema, field: &Field) -> bool {
    matches!(&field.shape, Shape::Message(name) if schema.get(name).is_some_and(|it| it.is_map_entry))
}

fn pair(entry: Value) -> (Value, Value) {
    let part = |name| entry.get(name).cloned().unwrap_or_else(|| "".into());
    (part("key"), part("value"))
}

fn content(schema: &Schema, shape: Option<&Shape>, content: Content<'_>, depth: usize) -> Value {
    let bytes = match (content, shape) {
        (Content::Number(number), Some(Shape::Boolean)) => return (number != 0).into(),
        (Content::Number(number), Some(Shape::Double)) => return f64::from_bits(number).into(),
        (Content::Number(number), _) => return number.cast_signed().into(),
        (Content::Bytes(bytes), _) => bytes,
    };
    let name = match shape {
        Some(Shape::Message(name)) => name,
        // A message nearly always has a control character, as its first tag or length.
        None if bytes.iter().take(2).any(u8::is_ascii_control) || !is_text(bytes) => "",
        _ => return text(bytes),
    };
    match Fields::read(bytes) {
        Some(fields) if depth < DEPTH_MAX => scalar(name, &fields)
            .unwrap_or_else(|| message(schema, name, &fields, depth + 1).into()),
        _ => text(bytes),
    }
}

/// Returns the value of the types that Kubernetes shows as a single value.
fn scalar(name: &str, fields: &Fields<'_>) -> Option<Value> {
    let is = |end| name.ends_with(end);
    Some(match fields.number(1) {
        0 if is(".meta.v1.Time") || is(".meta.v1.MicroTime") => Value::Null,
        seconds if is(".meta.v1.Time") || is(".meta.v1.MicroTime") => {
            let time =
                chrono::DateTime::from_timestamp(seconds, u32::try_from(fields.number(2)).ok()?)?;
            time.to_rfc3339_opts(chrono::SecondsFormat::AutoSi, true).into()
        }
        0 if is(".intstr.IntOrString") => fields.number(2).into(),
        _ if is(".intstr.IntOrString") => text(fields.bytes(3)),
        _ if is(".resource.Quantity") => text(fields.bytes(1)),
        _ if is(".runtime.RawExtension") => serde_json::from_slice(fields.bytes(1)).ok()?,
        _ => return None,
    })
}

fn is_text(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| !text.contains(is_unprintable))
}

fn is_unprintable(letter: char) -> bool {
    letter.is_control() && !matches!(letter, '\n' | '\r' | '\t')
}

pub(super) fn text(bytes: &[u8]) -> Value {
    if is_text(bytes) {
        String::from_utf8_lossy(bytes).as_ref().into()
    } else {
        format!("base64:{}", STANDARD.encode(bytes)).into()
    }
}
