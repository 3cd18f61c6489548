//! The names and types of fields, which protobuf does not store.
//!
//! `fields.txt` has those of the built-in kinds. A line is a type and its fields, each as `NUMBER:NAME:TYPE`.
//! `TYPE` is `s`, `b`, `d`, `i` or a message, after `*` for a list and `%` for a map. A field without a name
//! is inlined. Kubernetes never reuses a number, so the table also fits other releases.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};

/// The types of the built-in kinds.
pub(super) static BUILT_IN: LazyLock<Schema> =
    LazyLock::new(|| Schema::from_table(include_str!("fields.txt")));
/// The type of an object whose kind is not known.
pub(super) const OBJECT: &str = ".meta.v1.PartialObjectMetadata";

/// The type of a field.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Shape {
    Integer,
    Boolean,
    Double,
    /// A text or bytes.
    Text,
    /// A message with this full name.
    Message(String),
}

pub(super) struct Field {
    pub(super) name: String,
    pub(super) shape: Shape,
    pub(super) is_repeated: bool,
}

#[derive(Default)]
pub(super) struct MessageType {
    pub(super) fields: HashMap<u32, Field>,
    /// True for the pair of a map: field 1 is the key, and field 2 the value.
    pub(super) is_map_entry: bool,
}

/// Types of messages by their full names.
#[derive(Default)]
pub struct Schema(HashMap<String, MessageType>);

impl Field {
    fn new(name: &str, shape: Shape, is_repeated: bool) -> Field {
        Field { name: name.to_owned(), shape, is_repeated }
    }
}

impl Schema {
    fn from_table(table: &str) -> Schema {
        let mut schema = Schema::default();
        let lines = table.lines().filter(|line| !line.starts_with('#'));
        for (name, fields) in lines.filter_map(|line| line.split_once(' ')) {
            for field in fields.split(' ') {
                schema.add_field(name, field).expect("tests read the table");
            }
        }
        schema
    }

    /// Adds a field of the table. Returns `None` if it is malformed.
    fn add_field(&mut self, message: &str, text: &str) -> Option<()> {
        let (package, _) = message.rsplit_once('.')?;
        let (number, rest) = text.split_once(':')?;
        let (name, kind) = rest.split_once(':')?;
        let mut shape = match kind.trim_start_matches(['*', '%']) {
            "s" => Shape::Text,
            "b" => Shape::Boolean,
            "d" => Shape::Double,
            "i" => Shape::Integer,
            foreign if foreign.contains('.') => Shape::Message(format!(".{foreign}")),
            local => Shape::Message(format!(".{package}.{local}")),
        };
        if kind.starts_with('%') {
            let entry = format!(".{message}.{name}");
            let fields = [
                (1, Field::new("key", Shape::Text, false)),
                (2, Field::new("value", shape, false)),
            ]
            .into();
            self.0.insert(entry.clone(), MessageType { fields, is_map_entry: true });
            shape = Shape::Message(entry);
        }
        let fields = &mut self.0.entry(format!(".{message}")).or_default().fields;
        fields.insert(number.parse().ok()?, Field::new(name, shape, kind.starts_with('*')));
        Some(())
    }

    /// Reads an encoded descriptor set. Returns `None` if it is none.
    pub fn from_descriptors(encoded: &[u8]) -> Option<Schema> {
        let files = FileDescriptorSet::decode(encoded).ok()?.file;
        let mut schema = Schema::default();
        for file in &files {
            schema.add_messages(&format!(".{}", file.package()), &file.message_type);
        }
        (!files.is_empty()).then_some(schema)
    }

    fn add_messages(&mut self, scope: &str, descriptors: &[DescriptorProto]) {
        for descriptor in descriptors {
            let name = format!("{scope}.{}", descriptor.name());
            self.add_messages(&name, &descriptor.nested_type);
            let fields = descriptor.field.iter().map(|it| {
                let shape = match it.r#type() {
                    Type::Message => Shape::Message(it.type_name().to_owned()),
                    Type::String | Type::Bytes => Shape::Text,
                    Type::Bool => Shape::Boolean,
                    Type::Double => Shape::Double,
                    _ => Shape::Integer,
                };
                let field = Field::new(it.name(), shape, it.label() == Label::Repeated);
                (it.number().unsigned_abs(), field)
            });
            let message = MessageType {
                fields: fields.collect(),
                is_map_entry: descriptor.options.as_ref().is_some_and(|it| it.map_entry()),
            };
            self.0.insert(name, message);
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&MessageType> {
        self.0.get(name)
    }

    /// Returns the name of an object's type, such as `.apps.v1.Deployment`, or `None` if it has none.
    pub(super) fn type_of(&self, api_version: &str, kind: &str) -> Option<&str> {
        let (group, version) = api_version.split_once('/').unwrap_or(("core", api_version));
        let package = group.split('.').next().unwrap_or(group);
        let end = format!(".{package}.{version}.{kind}");
        self.0.keys().filter(|name| name.ends_with(&end)).min().map(String::as_str)
    }
}
