//! Checks what the compiler cannot when `proto/` changes: the protocol levels of the fields in the log, and
//! the hand-written messages.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::encoding;
use prost::{Message, Name};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use super::etcdserverpb::ResponseHeader;
use crate::{PREVIOUS_PROTOCOL_LEVEL, PROTOCOL_LEVEL, wire};

const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/all_descriptor.bin"));
const LEVELS: &str = include_str!("levels.txt");
/// The number of fields up to [`PREVIOUS_PROTOCOL_LEVEL`]. Only a release changes it.
const RELEASED_FIELDS: usize = 276;
/// A log entry, and the messages that it contains as encoded bytes.
const LOGGED_MESSAGES: [&str; 3] = ["kvdpeerpb.Entry", "kvdcommandpb.Command", "mvccpb.KeyValue"];

const NEW_FIELD_STEPS: &str = "\
During a rolling upgrade, older members drop a field that they do not know, so their data can diverge.
1. Raise PROTOCOL_LEVEL, unless it has been raised since the last release: see CONTRIBUTING.md.
2. Keep the field out of the log below that level: refuse the request with `require_level`, or clear the
   field. Do so inside transactions too, and even if kvd ignores the field, because a later release may not.
   For a whole command, set its `level` in crates/state/src/apply/commands.rs instead.
3. Test the request on a cluster with a member of the last release (KVD_RELEASED).
4. Add the line to crates/api/src/pb/levels.txt, with the level in front.";

/// All messages and enums, by their full names.
#[derive(Default)]
struct Schema {
    messages: BTreeMap<String, DescriptorProto>,
    enums: BTreeMap<String, EnumDescriptorProto>,
}

impl Schema {
    fn load() -> Schema {
        let mut schema = Schema::default();
        for file in FileDescriptorSet::decode(DESCRIPTORS).expect("descriptors").file {
            schema.add(file.package(), &file.message_type, &file.enum_type);
        }
        schema
    }

    fn add(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|it| (format!("{scope}.{}", it.name()), it.clone())));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.clone());
        }
    }

    /// Adds a line for each field and enum value that is reachable from the type `name`.
    fn describe(&self, name: &str, lines: &mut BTreeSet<String>) {
        if let Some(enumeration) = self.enums.get(name) {
            for value in &enumeration.value {
                lines.insert(format!("{name}.{} = {}", value.name(), value.number()));
            }
            return;
        }
        for field in &self.messages[name].field {
            let line = format!("{name}.{} = {} {}", field.name(), field.number(), type_of(field));
            if lines.insert(line)
                && let Some(type_name) = field.type_name().strip_prefix('.')
            {
                self.describe(type_name, lines);
            }
        }
    }
}

fn type_of(field: &FieldDescriptorProto) -> String {
    let name = match field.type_name().rsplit_once('.') {
        Some((_, name)) => name.to_owned(),
        None => format!("{:?}", field.r#type()).to_lowercase(),
    };
    match field.label() {
        Label::Repeated => format!("repeated {name}"),
        _ if field.proto3_optional() => format!("optional {name}"),
        _ => name,
    }
}

#[test]
fn every_field_in_the_log_has_a_protocol_level() {
    let mut reachable = BTreeSet::new();
    let schema = Schema::load();
    for message in LOGGED_MESSAGES {
        schema.describe(message, &mut reachable);
    }
    let mut listed = BTreeSet::new();
    for line in LEVELS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (level, field) = line.split_once(' ').unwrap_or_default();
        assert!(
            level.parse::<u32>().is_ok_and(|level| level <= PROTOCOL_LEVEL),
            "levels.txt: {line:?} must begin with a level of at most {PROTOCOL_LEVEL}"
        );
        assert!(listed.insert(field.to_owned()), "levels.txt lists {field:?} twice");
    }
    let missing = Vec::from_iter(listed.difference(&reachable).cloned()).join("\n");
    assert!(
        missing.is_empty(),
        "These fields were changed or removed:\n{missing}\n\nExisting logs contain them, so keep their \
         numbers and types. If only a name changed, update crates/api/src/pb/levels.txt."
    );
    let unlisted = Vec::from_iter(reachable.difference(&listed).cloned()).join("\n");
    assert!(
        unlisted.is_empty(),
        "These fields can reach the log, but have no protocol level:\n{unlisted}\n\n{NEW_FIELD_STEPS}"
    );
}

#[test]
fn no_field_is_added_to_a_released_level() {
    let levels = LEVELS.lines().filter_map(|line| line.split_once(' ')?.0.parse::<u32>().ok());
    assert_eq!(
        levels.filter(|level| *level <= PREVIOUS_PROTOCOL_LEVEL).count(),
        RELEASED_FIELDS,
        "A new field needs a level above {PREVIOUS_PROTOCOL_LEVEL}.\n\n{NEW_FIELD_STEPS}"
    );
}

/// Encodes a message in which only `field` is set: twice if it is repeated, and otherwise once.
fn encode_sample(field: &FieldDescriptorProto) -> Vec<u8> {
    let tag = field.number().unsigned_abs();
    let mut bytes = Vec::new();
    match field.r#type() {
        Type::Bool => encoding::bool::encode(tag, &true, &mut bytes),
        Type::Int64 => encoding::int64::encode(tag, &i64::MIN, &mut bytes),
        Type::String => encoding::string::encode(tag, &"text".to_owned(), &mut bytes),
        Type::Message => encoding::message::encode(tag, &(), &mut bytes),
        other => panic!("update `{}` in wire.rs, and add a sample of {other:?} here", field.name()),
    }
    bytes.repeat(if field.label() == Label::Repeated { 2 } else { 1 })
}

/// Compares the names, numbers and types of a message's fields with its descriptor. Each value must equal the
/// one in [`encode_sample`].
macro_rules! assert_matches_descriptor {
    ($message:ident { $($field:ident: $value:expr,)* }) => {
        // This does not compile unless every field is listed.
        let wire::$message { $($field,)* } = wire::$message { $($field: $value,)* };
        let written = BTreeMap::from([$(
            (stringify!($field), wire::$message { $field, ..Default::default() }.encode_to_vec()),
        )*]);
        let schema = Schema::load();
        let fields = &schema.messages[&wire::$message::full_name()].field;
        let declared = BTreeMap::from_iter(fields.iter().map(|it| (it.name(), encode_sample(it))));
        assert_eq!(written, declared, "wire.rs and rpc.proto differ in {}", wire::$message::NAME);
    };
}

#[test]
fn hand_written_messages_match_their_descriptors() {
    assert_matches_descriptor!(RangeResponse {
        header: Some(ResponseHeader::default()),
        kvs: vec![Bytes::new(); 2],
        more: true,
        count: i64::MIN,
    });
    assert_matches_descriptor!(WatchResponse {
        header: Some(ResponseHeader::default()),
        watch_id: i64::MIN,
        created: true,
        canceled: true,
        compact_revision: i64::MIN,
        cancel_reason: "text".to_owned(),
        fragment: true,
        events: vec![Bytes::new(); 2],
    });
}
