//! Gets a value, and lists the keys of a prefix.

use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::unread::keeping;
use kvd_api::wire::RangeResponse;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use prost::Message;
use serde_json::{Value, json};

use super::problem::{Problem, Result};
use super::query::{Query, etag};
use super::session::Session;
use crate::error::{JSON, TEXT};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
const BINARY: HeaderValue = HeaderValue::from_static("application/octet-stream");

fn range(query: &Query) -> RangeRequest {
    let (key, range_end) = query.bounds();
    RangeRequest {
        key,
        range_end,
        revision: query.revision,
        limit: query.limit,
        keys_only: query.is_keys_only,
        ..RangeRequest::default()
    }
}

pub(super) async fn get(session: &mut Session<'_>, query: &Query) -> Result<Response> {
    let reply: RangeResponse = session.ask(RANGE, &range(query)).await?;
    let pair = reply.decode_kvs()?.pop().ok_or_else(Problem::no_such_key)?;
    if query
        .if_match
        .is_some_and(|tag| !tag.matches(pair.mod_revision))
    {
        return Err(Problem::mismatch());
    }
    let tag = [(header::ETAG, etag(pair.mod_revision))];
    if query
        .if_none_match
        .is_some_and(|tag| tag.matches(pair.mod_revision))
    {
        return Ok((StatusCode::NOT_MODIFIED, tag).into_response());
    }
    let kind = str::from_utf8(&pair.value).map_or(BINARY, |_| TEXT);
    Ok((
        tag,
        [(header::CONTENT_TYPE, kind)],
        session.transcoder.respond(pair.value),
    )
        .into_response())
}

pub(super) async fn list(session: &mut Session<'_>, query: Query) -> Result<Response> {
    let (reply, _) = session.call(RANGE, &range(&query)).await?;
    let path = session.head.uri.path().to_owned();
    let transcoder = &session.transcoder;
    let text = transcoder
        .convert(reply, move |reply| page(&query, &path, reply))
        .await??;
    Ok(([(header::CONTENT_TYPE, JSON)], transcoder.respond(text)).into_response())
}

/// Writes a list as JSON, pair by pair, because a tree of all pairs would take several times the memory.
fn page(query: &Query, path: &str, reply: Bytes) -> Result<Bytes> {
    let range = RangeResponse::decode(reply.clone())?;
    let revision = match query.revision {
        0 => range.header.unwrap_or_default().revision,
        past => past,
    };
    let mut text = format!("{{\"revision\":{revision},\"kvs\":[");
    let mut last_key = Bytes::new();
    for encoded in range.kvs {
        let pair = KeyValue::decode(encoded)?;
        if !last_key.is_empty() {
            text.push(',');
        }
        text += &pair_json(&pair, query.is_keys_only).to_string();
        last_key = pair.key;
    }
    text.push(']');
    if range.more {
        let next = format!(
            "{path}?prefix{}&limit={}&revision={revision}&from={}%00",
            if query.is_keys_only { "&keys_only" } else { "" },
            query.limit,
            percent_encode(&last_key, NON_ALPHANUMERIC),
        );
        text += &format!(",\"next\":{}", Value::from(next));
    }
    text += "}\n";
    Ok(keeping(text, reply))
}

/// Returns a pair as JSON. A deleted one has only its key and its mod revision.
pub(super) fn pair_json(pair: &KeyValue, is_keys_only: bool) -> Value {
    let mut object = json!({ "mod_revision": pair.mod_revision });
    insert_bytes(&mut object, "key", &pair.key);
    if pair.version == 0 {
        return object;
    }
    object["create_revision"] = pair.create_revision.into();
    object["version"] = pair.version.into();
    if pair.lease != 0 {
        object["lease"] = format!("{:x}", pair.lease).into();
    }
    if !is_keys_only {
        insert_bytes(&mut object, "value", &pair.value);
    }
    object
}

fn insert_bytes(object: &mut Value, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}_base64")] = STANDARD.encode(bytes).into(),
    }
}
