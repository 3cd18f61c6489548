//! `/v1/folders`: the number and size of keys by folder.
//!
//! ```text
//! GET /v1/folders?prefix=/registry/&depth=1
//! {"folders":[{"bytes":8100,"history_bytes":21000,"keys":12,"name":"L3JlZ2lzdHJ5L3BvZHMv"}],"revision":70}
//! ```
//!
//! The query takes `prefix`, `containing`, `depth` (0 lists each key separately), `revision`, `limit`, and
//! `from`, the key at which a page begins. It is percent-encoded. Names and `next`, the `from` of the next
//! page, are Base64 as in the JSON gateway. Sizes are those of stored key-value pairs; `value_bytes`, the
//! size of the value alone, is only there for a single key.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderValue, Method, header};
use kvd_api::access::KeyRange;
use kvd_api::call::with_deadline;
use kvd_api::folders::Folders;
use kvd_api::pb::kvdpb::CountFoldersRequest;
use kvd_api::unread::attach_guard;
use prost::Message;
use serde_json::json;
use tokio::time::Instant;

use super::context::V1;
use crate::call::peer_of;
use crate::error::{self, Error, JSON, Result, invalid_argument};
use crate::form::Form;
use crate::v3::transcoder::Transcoder;

const COUNT_FOLDERS_RPC: &str = "/kvdpb.Operations/CountFolders";

pub(super) async fn folders(State(v1): State<Arc<V1>>, request: Request) -> Result<Response> {
    if request.method() != Method::GET {
        return Ok(error::method_not_get());
    }
    let (head, _) = request.into_parts();
    let request = parse_query(head.uri.query().unwrap_or_default())?;
    // Limit only the wait for the member to start serving, which never ends if it cannot join a cluster. The
    // count itself has no time limit.
    let deadline = Instant::now() + v1.member.request_timeout();
    with_deadline(Some(deadline), v1.member.opened().map(Ok)).await?;
    let requested = [KeyRange::prefix(request.prefix.clone())];
    let mut replies =
        v1.call_for_keys(&head, COUNT_FOLDERS_RPC, &request, None, &requested).await?;
    let reply = replies.next().await?.unwrap_or_default();
    let transcoder = Transcoder {
        rpcs: Arc::clone(&v1.rpcs),
        peer: peer_of(&head),
        max_message_bytes: usize::MAX,
    };
    let text = transcoder.convert(reply, write_json).await??;
    let headers = [
        (header::CONTENT_TYPE, JSON),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    Ok((headers, transcoder.respond(text)).into_response())
}

/// Converts a reply to JSON. The result keeps the reply alive, because the reply's memory reservation also
/// covers the JSON.
fn write_json(reply: Bytes) -> Result<Bytes> {
    let page =
        Folders::decode(reply.clone()).map_err(|error| Error::BadReply(error.to_string()))?;
    let folders = page.folders.iter().map(|folder| {
        let mut folder_json = json!({
            "name": STANDARD.encode(&folder.name),
            "keys": folder.keys,
            "bytes": folder.bytes,
            "history_bytes": folder.history_bytes,
        });
        if let Some(bytes) = folder.value_bytes {
            folder_json["value_bytes"] = json!(bytes);
        }
        folder_json
    });
    let mut body = json!({ "revision": page.revision, "folders": folders.collect::<Vec<_>>() });
    if let Some(next) = page.next {
        body["next"] = json!(STANDARD.encode(next));
    }
    if page.v2_bytes > 0 {
        body["v2_bytes"] = json!(page.v2_bytes);
    }
    Ok(attach_guard(format!("{body}\n"), reply))
}

fn parse_query(query: &str) -> Result<CountFoldersRequest> {
    let mut form = Form::default();
    form.parse(query.as_bytes()).map_err(invalid_argument)?;
    let parameter = |name| form.get(name).cloned().unwrap_or_default();
    let revision = match &parameter("revision")[..] {
        [] => 0,
        text => std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| invalid_argument("revision must be a whole number".to_owned()))?,
    };
    Ok(CountFoldersRequest {
        prefix: parameter("prefix"),
        from: parameter("from"),
        revision,
        depth: read_number(&form, "depth")?.unwrap_or(1),
        containing: parameter("containing"),
        limit: read_number(&form, "limit")?,
    })
}

fn read_number(form: &Form, name: &str) -> Result<Option<u32>> {
    let Some(text) = form.get(name) else {
        return Ok(None);
    };
    match String::from_utf8_lossy(text).parse() {
        Ok(number) => Ok(Some(number)),
        Err(_) => {
            Err(invalid_argument(format!("invalid {name} {text:?}: expected a whole number")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_name_a_prefix_and_a_place_in_it() {
        let request = parse_query("prefix=%2Fa%ff&from=%2Fa%ff%2Fx&depth=2").expect("a query");
        assert_eq!(request.prefix, &b"/a\xff"[..]);
        assert_eq!(request.from, &b"/a\xff/x"[..]);
        assert_eq!((request.depth, request.limit), (2, None));
        assert_eq!(parse_query("").expect("a query").depth, 1);
        assert!(parse_query("depth=x").is_err() && parse_query("revision=x").is_err());
    }
}
