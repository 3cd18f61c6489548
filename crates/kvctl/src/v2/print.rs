//! Parses and prints the responses of `/v2/keys`.

use serde::Deserialize;

use super::args::CommandLine;
use super::client::Error;
use super::exchange::HttpResponse;
use super::failure::Outcome;
use crate::go_text::json::{Object, encode_array, encode_string};
use crate::print::Streams;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Node {
    pub(super) key: String,
    pub(super) dir: bool,
    pub(super) value: String,
    pub(super) nodes: Option<Vec<Node>>,
    pub(super) created_index: u64,
    pub(super) modified_index: u64,
    pub(super) expiration: Option<String>,
    pub(super) ttl: i64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct KeysReply {
    pub(super) action: String,
    pub(super) node: Node,
    pub(super) prev_node: Option<Node>,
    /// The value of `X-Etcd-Index`.
    #[serde(skip)]
    pub(super) index: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ErrorResponse {
    error_code: i64,
    message: String,
    cause: String,
    index: u64,
}

/// Reads a response of `/v2/keys`. Returns `None` if its body is empty.
pub(super) fn parse_keys_reply(response: &HttpResponse) -> Result<Option<KeysReply>, Error> {
    if response.status.is_success() {
        if response.body.is_empty() {
            return Ok(None);
        }
        let mut reply: KeysReply =
            serde_json::from_slice(&response.body).map_err(invalid_json_error)?;
        reply.index = response.index;
        return Ok(Some(reply));
    }
    let ErrorResponse { error_code, message, cause, index } =
        serde_json::from_slice(&response.body).map_err(invalid_json_error)?;
    Err(Error::other(format!("{error_code}: {message} ({cause}) [{index}]")))
}

fn invalid_json_error(_: serde_json::Error) -> Error {
    Error::other(
        "client: response is invalid json. The endpoint is probably not valid etcd cluster \
             endpoint",
    )
}

/// Prints a reply in the chosen format.
pub(super) fn print_reply(
    command_line: &CommandLine,
    reply: &KeysReply,
    to: &mut Streams<'_>,
) -> Outcome {
    let previous = reply.prev_node.clone().unwrap_or_default();
    let is_deletion = reply.action == "delete";
    match command_line.output_format() {
        "simple" if is_deletion => writeln!(to.out, "PrevNode.Value: {}", previous.value)?,
        "simple" => writeln!(to.out, "{}", reply.node.value)?,
        "extended" => {
            let Node { key, created_index, modified_index, ttl, value, .. } = &reply.node;
            writeln!(to.out, "Key: {key}\nCreated-Index: {created_index}")?;
            writeln!(to.out, "Modified-Index: {modified_index}")?;
            if reply.prev_node.is_some() {
                writeln!(to.out, "PrevNode.Value: {}", previous.value)?;
            }
            writeln!(to.out, "TTL: {ttl}\nIndex: {}", reply.index)?;
            if !is_deletion {
                writeln!(to.out, "\n{value}")?;
            }
        }
        "json" => {
            let previous = reply.prev_node.as_ref();
            let object = Object::new()
                .raw_field("action", &encode_string(&reply.action))
                .raw_field("node", &node_to_json(&reply.node))
                .raw_field("prevNode", &previous.map_or("null".to_owned(), node_to_json));
            writeln!(to.out, "{}", object.finish())?;
        }
        other => writeln!(to.err, "Unsupported output format: {other}")?,
    }
    // Flush each reply, because scripts read a watch's output line by line.
    to.out.flush()?;
    Ok(())
}

fn node_to_json(node: &Node) -> String {
    let nodes = match &node.nodes {
        Some(nodes) => encode_array(nodes.iter().map(node_to_json)),
        None => "null".to_owned(),
    };
    Object::new()
        .raw_field("key", &encode_string(&node.key))
        .bool_field("dir", node.dir)
        .raw_field("value", &encode_string(&node.value))
        .raw_field("nodes", &nodes)
        .raw_field("createdIndex", &node.created_index.to_string())
        .raw_field("modifiedIndex", &node.modified_index.to_string())
        .optional_field("expiration", node.expiration.as_deref().map(encode_string))
        .int_field("ttl", node.ttl)
        .finish()
}
