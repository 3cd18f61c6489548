//! Events as JSON in the format of etcd, which uses Go's `encoding/json`.

use std::time::{Duration, UNIX_EPOCH};

use kvd_api::pb::kvdcommandpb::{V2Event, V2Node};
use kvd_base::go::escape_html;
use serde::Serialize;

#[derive(Serialize)]
struct Event<'a> {
    action: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<Node>,
    #[serde(rename = "prevNode", skip_serializing_if = "Option::is_none")]
    previous: Option<Node>,
}

/// A node whose zero values are left out.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Node {
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    dir: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    ttl: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<Node>,
    #[serde(skip_serializing_if = "is_zero")]
    modified_index: u64,
    #[serde(skip_serializing_if = "is_zero")]
    created_index: u64,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl From<&V2Node> for Node {
    fn from(node: &V2Node) -> Node {
        Node {
            key: lossy_string(&node.key),
            value: node.has_value.then(|| lossy_string(&node.value)),
            dir: node.dir,
            expiration: (node.expiration != 0).then(|| format_time(node.expiration)),
            ttl: node.ttl,
            nodes: node.nodes.iter().map(Node::from).collect(),
            modified_index: node.modified_index,
            created_index: node.created_index,
        }
    }
}

/// Formats an event as one line of JSON. If `no_value` is true and the event sets a value, the current and
/// previous nodes are omitted.
pub(super) fn event(event: &V2Event, no_value: bool) -> String {
    let sets_value = matches!(&event.action[..], "set" | "compareAndSwap" | "create" | "update");
    if no_value && sets_value {
        return json(&Event { action: &event.action, node: None, previous: None }) + "\n";
    }
    json(&Event {
        action: &event.action,
        node: event.node.as_ref().map(Node::from),
        previous: event.prev_node.as_ref().map(Node::from),
    }) + "\n"
}

/// Returns how many bytes `\uXXXX` escapes add to the keys and values of `nodes`.
pub(super) fn escape_overhead(nodes: &[V2Node]) -> u64 {
    let mut bytes = 0;
    for node in nodes {
        for chunk in node.key.utf8_chunks().chain(node.value.utf8_chunks()) {
            let escaped_bytes = chunk.valid().bytes().filter(|byte| {
                matches!(byte, ..b' ' | b'<' | b'>' | b'&') && !byte.is_ascii_whitespace()
            });
            bytes += 5 * (escaped_bytes.count() + chunk.invalid().len()) as u64;
        }
        bytes += escape_overhead(&node.nodes);
    }
    bytes
}

/// Formats `bytes` as a JSON string, replacing any invalid UTF-8.
pub(super) fn string(bytes: &[u8]) -> String {
    json(&lossy_string(bytes))
}

fn json(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).expect("strings and numbers always serialize");
    // Go writes the Unicode replacement character, which stands for invalid UTF-8, as an escape sequence.
    escape_html(&json).replace(char::REPLACEMENT_CHARACTER, "\\ufffd")
}

/// Decodes UTF-8, replacing each invalid byte with U+FFFD, as Go does.
fn lossy_string(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

/// Formats a time as Go's RFC 3339 with nanoseconds, without trailing zeros.
fn format_time(nanos: i64) -> String {
    let since_epoch = Duration::from_nanos(u64::try_from(nanos).unwrap_or(0));
    let time = humantime::format_rfc3339_nanos(UNIX_EPOCH + since_epoch).to_string();
    let text = time.trim_end_matches('Z').trim_end_matches('0');
    format!("{}Z", text.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_read_as_in_go() {
        let child = V2Node {
            key: "/a/b".into(),
            has_value: true,
            value: b"<\"\n\xff\x01>"[..].into(),
            modified_index: 5,
            created_index: 4,
            expiration: 1_500_000_000_120_000_000,
            ttl: 3,
            ..V2Node::default()
        };
        let parent = V2Node { dir: true, nodes: vec![child], ..V2Node::default() };
        let mut gotten =
            V2Event { action: "get".to_owned(), node: Some(parent), ..V2Event::default() };
        assert_eq!(
            event(&gotten, true),
            "{\"action\":\"get\",\"node\":{\"dir\":true,\"nodes\":[{\"key\":\"/a/b\",\
             \"value\":\"\\u003c\\\"\\n\\ufffd\\u0001\\u003e\",\
             \"expiration\":\"2017-07-14T02:40:00.12Z\",\"ttl\":3,\
             \"modifiedIndex\":5,\"createdIndex\":4}]}}\n"
        );
        assert_eq!(escape_overhead(gotten.node.as_slice()), 20);
        gotten.action = "set".to_owned();
        assert_eq!(event(&gotten, true), "{\"action\":\"set\"}\n");
        assert_eq!(format_time(1_000_000_000), "1970-01-01T00:00:01Z");
    }
}
