//! `Debug` implementations that redact what must never be logged: values, passwords, hashes, tokens, and
//! bytes that may contain them. They print only the lengths of those fields.
//!
//! `build.rs` omits the derived `Debug` for these messages. A test checks that every `bytes` field and every
//! secret string in the protocol is listed as either shown or hidden.

use std::fmt;

use crate::pb::{authpb, etcdserverpb, kvdcommandpb, kvdpb, kvdpeerpb, mvccpb, v3electionpb};
use crate::wire;

/// Prints the length of a secret.
struct RedactedSecret(usize);

impl fmt::Debug for RedactedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0)
    }
}

/// Implements `Debug`. Fields before the semicolon are printed, fields after it only as lengths.
macro_rules! hide {
    ($($message:ty { $($shown:ident),*; $($hidden:ident),+ })*) => {$(
        impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message).rsplit(':').next().unwrap_or_default())
                    $(.field(stringify!($shown), &self.$shown))*
                    $(.field(stringify!($hidden), &RedactedSecret(self.$hidden.len())))+
                    .finish()
            }
        }
    )*};
}

hide! {
    mvccpb::KeyValue { key, create_revision, mod_revision, version, lease; value }
    authpb::User { name, roles, options; password }
    etcdserverpb::PutRequest { key, lease, prev_kv, ignore_value, ignore_lease; value }
    etcdserverpb::SnapshotResponse { header, remaining_bytes, version; blob }
    etcdserverpb::AuthenticateRequest { name; password }
    etcdserverpb::AuthenticateResponse { header; token }
    etcdserverpb::AuthUserAddRequest { name, options; password, hashed_password }
    etcdserverpb::AuthUserChangePasswordRequest { name; password, hashed_password }
    kvdpb::ViewRequest { show_secrets; value }
    kvdpeerpb::FetchStoreReply { is_removed; chunk }
    v3electionpb::CampaignRequest { name, lease; value }
    v3electionpb::ProclaimRequest { leader; value }
    kvdcommandpb::Authenticate { name, auth_revision, is_adopted; token_digest, password_mac }
    kvdcommandpb::TokenRecord { user, is_adopted; password_mac }
    kvdcommandpb::UseTokens { ; digests }
    kvdcommandpb::ExpireTokens { term; digests }
    kvdcommandpb::CopiedRecord { key, runs; pair }
    kvdcommandpb::V2Request {
        method, path, dir, recursive, prev_index, prev_exist, refresh, now, ttl, lease;
        value, prev_value
    }
    kvdcommandpb::V2Node {
        key, dir, modified_index, created_index, expiration, ttl, nodes, has_value; value
    }
    kvdcommandpb::V2Error { code; cause }
    kvdpeerpb::ProposeRequest { term; commands, commands_in_term }
}

impl fmt::Debug for kvdpeerpb::FetchRecordsReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.pairs.values().map(|pair| pair.len()).sum();
        f.debug_struct("FetchRecordsReply").field("pairs", &RedactedSecret(bytes)).finish()
    }
}

impl fmt::Debug for etcdserverpb::Compare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Compare")
            .field("result", &self.result)
            .field("target", &self.target)
            .field("key", &self.key)
            .field("range_end", &self.range_end)
            .field("target_union", &self.target_union)
            .finish()
    }
}

impl fmt::Debug for etcdserverpb::compare::TargetUnion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, value): (_, &dyn fmt::Debug) = match self {
            Self::Version(version) => ("Version", version),
            Self::CreateRevision(revision) => ("CreateRevision", revision),
            Self::ModRevision(revision) => ("ModRevision", revision),
            Self::Lease(lease) => ("Lease", lease),
            Self::Value(value) => ("Value", &RedactedSecret(value.len())),
        };
        f.debug_tuple(name).field(value).finish()
    }
}

impl fmt::Debug for kvdpeerpb::Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("log_id", &self.log_id)
            .field("payload", &self.payload)
            .finish()
    }
}

impl fmt::Debug for kvdpeerpb::entry::Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Commands(commands) => {
                f.debug_tuple("Commands").field(&RedactedSecret(commands.len())).finish()
            }
            Self::Membership(members) => f.debug_tuple("Membership").field(members).finish(),
        }
    }
}

impl fmt::Debug for kvdpeerpb::SnapshotPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotPart").field("part", &self.part).finish()
    }
}

impl fmt::Debug for kvdpeerpb::snapshot_part::Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(header) => f.debug_tuple("Header").field(header).finish(),
            Self::Chunk(chunk) => {
                f.debug_tuple("Chunk").field(&RedactedSecret(chunk.len())).finish()
            }
            Self::End(_) => f.write_str("End"),
        }
    }
}

/// Prints the lengths of encoded messages.
struct RedactedList<'a>(&'a [bytes::Bytes]);

impl fmt::Debug for RedactedList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lengths = self.0.iter().map(|bytes| RedactedSecret(bytes.len()));
        f.debug_list().entries(lengths).finish()
    }
}

impl fmt::Debug for wire::RangeResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RangeResponse")
            .field("header", &self.header)
            .field("kvs", &RedactedList(&self.kvs))
            .field("more", &self.more)
            .field("count", &self.count)
            .finish()
    }
}

impl fmt::Debug for wire::WatchResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchResponse")
            .field("header", &self.header)
            .field("watch_id", &self.watch_id)
            .field("created", &self.created)
            .field("canceled", &self.canceled)
            .field("compact_revision", &self.compact_revision)
            .field("cancel_reason", &self.cancel_reason)
            .field("fragment", &self.fragment)
            .field("events", &RedactedList(&self.events))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::field_descriptor_proto::Type;
    use prost_types::{DescriptorProto, FileDescriptorSet};

    use super::*;

    const ALL: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/all_descriptor.bin"));

    /// Fields with bytes that a log may show.
    const SHOWN: [&str; 14] = [
        "key",
        "from",
        "next",
        "containing",
        "separator",
        "prefix",
        "keys",
        "range_end",
        "revision_key",
        "name",
        "path",
        "trace_id",
        "span_id",
        "parent_span_id",
    ];
    /// Text fields with secrets.
    const SECRET_TEXTS: [&str; 3] = ["password", "hashedPassword", "token"];
    /// Fields whose messages have their `Debug` in this module.
    const HIDDEN: [&str; 30] = [
        "authpb.User.password",
        "etcdserverpb.AuthUserAddRequest.hashedPassword",
        "etcdserverpb.AuthUserAddRequest.password",
        "etcdserverpb.AuthUserChangePasswordRequest.hashedPassword",
        "etcdserverpb.AuthUserChangePasswordRequest.password",
        "etcdserverpb.AuthenticateRequest.password",
        "etcdserverpb.AuthenticateResponse.token",
        "etcdserverpb.Compare.value",
        "etcdserverpb.PutRequest.value",
        "etcdserverpb.SnapshotResponse.blob",
        "kvdcommandpb.Authenticate.password_mac",
        "kvdcommandpb.Authenticate.token_digest",
        "kvdcommandpb.CopiedRecord.pair",
        "kvdcommandpb.ExpireTokens.digests",
        "kvdcommandpb.TokenRecord.password_mac",
        "kvdcommandpb.UseTokens.digests",
        "kvdcommandpb.V2Error.cause",
        "kvdcommandpb.V2Node.value",
        "kvdcommandpb.V2Request.prev_value",
        "kvdcommandpb.V2Request.value",
        "kvdpb.ViewRequest.value",
        "kvdpeerpb.Entry.commands",
        "kvdpeerpb.FetchRecordsReply.PairsEntry.value",
        "kvdpeerpb.FetchStoreReply.chunk",
        "kvdpeerpb.ProposeRequest.commands",
        "kvdpeerpb.ProposeRequest.commands_in_term",
        "kvdpeerpb.SnapshotPart.chunk",
        "mvccpb.KeyValue.value",
        "v3electionpb.CampaignRequest.value",
        "v3electionpb.ProclaimRequest.value",
    ];

    fn secrets(prefix: &str, message: &DescriptorProto, secret_fields: &mut BTreeSet<String>) {
        let name = format!("{prefix}.{}", message.name());
        for field in &message.field {
            let is_secret = match field.r#type() {
                Type::Bytes => !SHOWN.contains(&field.name()),
                Type::String => SECRET_TEXTS.contains(&field.name()),
                _ => false,
            };
            if is_secret {
                secret_fields.insert(format!("{name}.{}", field.name()));
            }
        }
        for nested in &message.nested_type {
            secrets(&name, nested, secret_fields);
        }
    }

    #[test]
    fn every_secret_of_the_protocol_is_hidden() {
        let files = FileDescriptorSet::decode(ALL).expect("descriptors");
        let mut secret_fields = BTreeSet::new();
        for file in &files.file {
            for message in &file.message_type {
                secrets(file.package(), message, &mut secret_fields);
            }
        }
        let hidden: BTreeSet<String> = HIDDEN.iter().map(ToString::to_string).collect();
        assert_eq!(secret_fields, hidden, "a new field of bytes is either shown or hidden");
    }

    #[test]
    fn no_debug_text_has_a_secret_in_it() {
        const SECRET: &str = "Zs3cretZ";
        let bytes = || bytes::Bytes::from_static(SECRET.as_bytes());
        let text = || SECRET.to_owned();
        let pair =
            || mvccpb::KeyValue { value: bytes(), key: "the key".into(), ..Default::default() };
        let put = etcdserverpb::PutRequest {
            value: bytes(),
            key: "the key".into(),
            ..Default::default()
        };
        let op = etcdserverpb::RequestOp {
            request: Some(etcdserverpb::request_op::Request::RequestPut(put)),
        };
        let compare = etcdserverpb::Compare {
            target_union: Some(etcdserverpb::compare::TargetUnion::Value(bytes())),
            ..Default::default()
        };
        let txn = etcdserverpb::TxnRequest {
            compare: vec![compare],
            success: vec![op],
            failure: Vec::new(),
        };
        let node = kvdcommandpb::V2Node { value: bytes(), ..Default::default() };
        let parent = kvdcommandpb::V2Node { nodes: vec![node], ..Default::default() };
        let entry = kvdpeerpb::Entry {
            payload: Some(kvdpeerpb::entry::Payload::Commands(bytes())),
            ..Default::default()
        };
        let chunk = kvdpeerpb::snapshot_part::Part::Chunk(bytes());
        let texts = [
            format!("{:?}", mvccpb::Event { kv: Some(pair()), prev_kv: Some(pair()), r#type: 0 }),
            format!("{txn:?}"),
            format!("{:?}", authpb::User { password: bytes(), ..Default::default() }),
            format!(
                "{:?}",
                etcdserverpb::AuthenticateRequest { password: text(), name: "alice".into() }
            ),
            format!("{:?}", etcdserverpb::AuthenticateResponse { token: text(), header: None }),
            format!(
                "{:?}",
                etcdserverpb::AuthUserAddRequest {
                    password: text(),
                    hashed_password: text(),
                    ..Default::default()
                }
            ),
            format!(
                "{:?}",
                etcdserverpb::AuthUserChangePasswordRequest {
                    password: text(),
                    hashed_password: text(),
                    ..Default::default()
                }
            ),
            format!("{:?}", etcdserverpb::SnapshotResponse { blob: bytes(), ..Default::default() }),
            format!("{:?}", v3electionpb::CampaignRequest { value: bytes(), ..Default::default() }),
            format!("{:?}", v3electionpb::ProclaimRequest { value: bytes(), ..Default::default() }),
            format!("{parent:?}"),
            format!(
                "{:?}",
                kvdpeerpb::AppendRequest { entries: vec![entry], ..Default::default() }
            ),
            format!("{:?}", kvdpeerpb::SnapshotPart { part: Some(chunk) }),
            format!(
                "{:?}",
                kvdpeerpb::ProposeRequest { commands: bytes(), term: 1, commands_in_term: bytes() }
            ),
            format!("{:?}", wire::RangeResponse { kvs: vec![bytes()], ..Default::default() }),
            format!("{:?}", wire::WatchResponse { events: vec![bytes()], ..Default::default() }),
        ];
        for text in &texts {
            assert!(!text.contains(SECRET), "{text}");
            assert!(text.contains("<8 bytes>"), "{text}");
        }
        assert!(texts[1].contains("PutRequest { key: b\"the key\""), "{}", texts[1]);
    }
}
