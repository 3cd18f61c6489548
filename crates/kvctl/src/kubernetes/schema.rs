//! The names and types of fields: built in for metadata and Secrets, and else from a descriptor set.

use std::collections::HashMap;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};

/// The type of an object whose kind is not known.
const OBJECT: &str = "Object";
/// The type of Secrets. It never comes from a descriptor set, so that their data is always found.
pub(super) const SECRET: &str = "Secret";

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
pub(super) struct Schema(HashMap<String, MessageType>);

impl Schema {
    /// Returns the built-in types.
    pub(super) fn new() -> Schema {
        use Shape::{Boolean, Integer, Text};
        let message = |name: &str| Shape::Message(name.to_owned());
        let time = || message(".meta.v1.Time");
        let mut schema = Schema(HashMap::new());
        schema.define(OBJECT, [(1, "metadata", message("Metadata"))]);
        schema
            .define("Pair", [(1, "key", Text), (2, "value", Text)])
            .is_map_entry = true;
        schema.define(
            SECRET,
            [
                (1, "metadata", message("Metadata")),
                (2, "data[]", message("Pair")),
                (3, "type", Text),
                (4, "stringData[]", message("Pair")),
                (5, "immutable", Boolean),
            ],
        );
        schema.define(
            "Metadata",
            [
                (1, "name", Text),
                (2, "generateName", Text),
                (3, "namespace", Text),
                (4, "selfLink", Text),
                (5, "uid", Text),
                (6, "resourceVersion", Text),
                (7, "generation", Integer),
                (8, "creationTimestamp", time()),
                (9, "deletionTimestamp", time()),
                (10, "deletionGracePeriodSeconds", Integer),
                (11, "labels[]", message("Pair")),
                (12, "annotations[]", message("Pair")),
                (13, "ownerReferences[]", message("Owner")),
                (14, "finalizers[]", Text),
                (15, "clusterName", Text),
                (17, "managedFields[]", Text),
            ],
        );
        schema.define(
            "Owner",
            [
                (1, "kind", Text),
                (3, "name", Text),
                (4, "uid", Text),
                (5, "apiVersion", Text),
                (6, "controller", Boolean),
                (7, "blockOwnerDeletion", Boolean),
            ],
        );
        schema
    }

    /// Adds a type. The name of a repeated field ends with `[]`.
    fn define<const N: usize>(
        &mut self,
        name: &str,
        fields: [(u32, &str, Shape); N],
    ) -> &mut MessageType {
        let message = self.0.entry(name.to_owned()).or_default();
        for (number, name, shape) in fields {
            let field = Field {
                name: name.trim_end_matches("[]").to_owned(),
                is_repeated: name.ends_with("[]"),
                shape,
            };
            message.fields.insert(number, field);
        }
        message
    }

    /// Adds the types of an encoded descriptor set. Returns false if it is none.
    pub(super) fn add_descriptors(&mut self, encoded: &[u8]) -> bool {
        let files = FileDescriptorSet::decode(encoded).unwrap_or_default().file;
        for file in &files {
            self.add_messages(&format!(".{}", file.package()), &file.message_type);
        }
        !files.is_empty()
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
                let field = Field {
                    name: it.name().to_owned(),
                    is_repeated: it.label() == Label::Repeated,
                    shape,
                };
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

    /// Returns the name of an object's type, such as `.k8s.io.api.apps.v1.Deployment`.
    pub(super) fn type_of(&self, api_version: &str, kind: &str) -> &str {
        if (api_version, kind) == ("v1", SECRET) {
            return SECRET;
        }
        let (group, version) = api_version.split_once('/').unwrap_or(("core", api_version));
        let package = group.split('.').next().unwrap_or(group);
        let end = format!(".{package}.{version}.{kind}");
        let names = self.0.keys().filter(|name| name.ends_with(&end));
        names.min().map_or(OBJECT, String::as_str)
    }
}
