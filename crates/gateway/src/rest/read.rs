//! Handles reads: gets a single value, or lists the keys under a prefix, either recursively or one level
//! deep.

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode, header};
use kvd_api::folders::prefix_end;
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::pb::kvdpb::ListLevelRequest;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use prost::Message;
use serde_json::Value;

use super::condition::etag;
use super::problem::{Problem, Result};
use super::query::Query;
use super::session::Session;
use super::text::{ChunkedText, Output};
use crate::error::{JSON, TEXT};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
const LIST_LEVEL: &str = "/kvdpb.Operations/ListLevel";
/// The header with the revision that a response reflects. A client passes it as `after` in its next `?wait`
/// request.
pub(super) const REVISION_HEADER: HeaderName = HeaderName::from_static("kvd-revision");
const OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// Checks that the client may read the keys of `query`, and returns the store's current revision.
pub(super) async fn current_revision(session: &mut Session, query: &Query) -> Result<i64> {
    // A count is cheap, because the index does not visit the keys for it.
    let probe = RangeRequest { revision: 0, count_only: true, ..query.range() };
    let reply: RangeResponse = session.call_unary(RANGE, &probe).await?;
    Ok(reply.header.unwrap_or_default().revision)
}

fn response_revision(query: &Query, reply: &RangeResponse) -> i64 {
    match query.revision {
        0 => reply.header.unwrap_or_default().revision,
        requested_revision => requested_revision,
    }
}

pub(super) async fn get(session: &mut Session, query: &Query) -> Result<Response> {
    let reply: RangeResponse = session.call_unary(RANGE, &query.range()).await?;
    let revision_header = [(REVISION_HEADER, response_revision(query, &reply))];
    Ok((revision_header, respond_with_value(session, query, &reply)).into_response())
}

fn respond_with_value(session: &Session, query: &Query, reply: &RangeResponse) -> Result<Response> {
    let kv = reply.decode_kvs()?.pop().ok_or_else(Problem::no_such_key)?;
    if !query.condition.passes_if_match(kv.mod_revision) {
        return Err(Problem::precondition_failed());
    }
    let etag_header = [(header::ETAG, etag(kv.mod_revision))];
    if !query.condition.passes_if_none_match(kv.mod_revision) {
        return Ok((StatusCode::NOT_MODIFIED, etag_header).into_response());
    }
    let content_type = str::from_utf8(&kv.value).map_or(OCTET_STREAM, |_| TEXT);
    let body = session.transcoder.respond(kv.value);
    Ok((etag_header, [(header::CONTENT_TYPE, content_type)], body).into_response())
}

pub(super) async fn list(session: &mut Session, query: Query) -> Result<Response> {
    let (reply, _) = match &query.separator {
        Some(separator) => {
            let request = ListLevelRequest {
                prefix: query.key.clone(),
                from: query.from.clone(),
                revision: query.revision,
                separator: separator.clone(),
                limit: query.limit,
            };
            session.call(LIST_LEVEL, &request).await?
        }
        None => session.call(RANGE, &query.range()).await?,
    };
    let transcoder = session.transcoder.clone();
    let respond = move |reply: Bytes| {
        let (text, revision) = render_page(&query, reply.clone())?;
        // `Content-Length` is needed up front. If the JSON does not fit in memory, it is rendered twice: to
        // measure it, and to send it.
        let (length, text) = match text.measure()? {
            (length, Some(text)) => (length, text),
            (length, None) => (length, render_page(&query, reply)?.0),
        };
        let headers = [(header::CONTENT_TYPE, JSON), (REVISION_HEADER, revision.into())];
        Ok((headers, text.respond(&transcoder, length)).into_response())
    };
    session.transcoder.convert(reply, respond).await?
}

/// Returns the JSON of a list, and its revision.
fn render_page(query: &Query, reply: Bytes) -> Result<(ChunkedText, i64)> {
    let range = RangeResponse::decode(reply.clone())?;
    let revision = response_revision(query, &range);
    let mut json_suffix = String::from("]");
    if range.more
        && let Some(last) = range.kvs.last()
    {
        let last = KeyValue::decode(last.clone())?;
        let next_page_key = if is_folder(&last) {
            prefix_end(&last.key)
        } else {
            [&last.key[..], b"\0"].concat().into()
        };
        json_suffix += &format!(",\"next\":{}", Value::from(query.link(revision, &next_page_key)));
    }
    let is_keys_only = query.is_keys_only;
    let mut items = range.kvs.into_iter();
    let mut is_first = true;
    let text = ChunkedText::new(reply, move |output| {
        if is_first {
            write!(output, "{{\"revision\":{revision},\"kvs\":[");
        }
        let Some(encoded) = items.next() else {
            writeln!(output, "{json_suffix}}}");
            return Ok(false);
        };
        if !is_first {
            write!(output, ",");
        }
        is_first = false;
        write_item(output, KeyValue::decode(encoded)?, is_keys_only);
        Ok(true)
    })?;
    Ok((text, revision))
}

fn write_item(output: &mut Output, kv: KeyValue, is_keys_only: bool) {
    if is_folder(&kv) {
        write!(output, "{{\"folder\":true");
        output.field(',', "key", kv.key);
        write!(output, "}}");
    } else {
        output.key_value(kv, None, is_keys_only);
    }
}

fn is_folder(kv: &KeyValue) -> bool {
    kv.mod_revision == 0
}
