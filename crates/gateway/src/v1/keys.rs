//! `/v1/folders`: the number and size of keys by folder.
//!
//! ```text
//! GET /v1/folders?prefix=/registry/&depth=1
//! {"folders":[{"bytes":8100,"history_bytes":21000,"keys":12,"name":"L3JlZ2lzdHJ5L3BvZHMv"}],"revision":70}
//! ```
//!
//! The query takes `prefix`, `containing`, `depth` (0 for every key by itself), `revision`, `limit`, and
//! `from`, the place where a page begins. It is percent-encoded. Names and `next`, the `from` of the next
//! page, are Base64 as in the JSON gateway. Sizes are those of stored pairs; `value_bytes`, the size of the
//! value alone, is only there for a single key.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Method;
use kvd_api::folders::{FolderQuery, prefix_end};
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest, request_op};
use serde_json::{Value, json};

use super::{V1, answer};
use crate::call::peer_of;
use crate::error::{self, Result, refuse_argument};
use crate::form::Form;

const TXN: &str = "/etcdserverpb.KV/Txn";
/// Maximum number of folders in an answer.
const FOLDERS_MAX: usize = 10_000;

pub(super) async fn folders(State(v1): State<Arc<V1>>, request: Request) -> Response {
    if request.method() != Method::GET {
        return error::only_get();
    }
    match count(&v1, request).await {
        Ok(body) => answer(&body),
        Err(error) => error.into_response(),
    }
}

async fn count(v1: &V1, request: Request) -> Result<Value> {
    let (head, _) = request.into_parts();
    let query = read(head.uri.query().unwrap_or_default())?;
    v1.authorize(&head, TXN, &reading(&query)).await?;
    let counted = v1.member.folders(&peer_of(&head), query).await?;
    let folders = counted.folders.iter().map(|folder| {
        let mut line = json!({
            "name": STANDARD.encode(&folder.name),
            "keys": folder.keys,
            "bytes": folder.bytes,
            "history_bytes": folder.history_bytes,
        });
        if let Some(bytes) = folder.value_bytes {
            line["value_bytes"] = json!(bytes);
        }
        line
    });
    let mut body = json!({ "revision": counted.revision, "folders": folders.collect::<Vec<_>>() });
    if let Some(next) = counted.next {
        body["next"] = json!(STANDARD.encode(next));
    }
    Ok(body)
}

fn read(query: &str) -> Result<FolderQuery> {
    let mut form = Form::default();
    form.parse(query.as_bytes()).map_err(refuse_argument)?;
    let bytes = |name| form.get(name).cloned().unwrap_or_default();
    let prefix = bytes("prefix");
    let revision = match &bytes("revision")[..] {
        [] => 0,
        text => std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| refuse_argument("revision is no number".to_owned()))?,
    };
    // As in etcd, a zero byte stands for the smallest key, and for no end.
    let smallest = Bytes::from_static(b"\0");
    let (first, end) = if prefix.is_empty() {
        (smallest.clone(), smallest)
    } else {
        (prefix.clone(), prefix_end(&prefix))
    };
    let from = bytes("from");
    Ok(FolderQuery {
        key: first.max(from),
        range_end: end,
        revision,
        skip: prefix.len(),
        depth: read_number(&form, "depth", 1)?,
        containing: bytes("containing"),
        most: read_number(&form, "limit", FOLDERS_MAX)?.clamp(1, FOLDERS_MAX),
    })
}

fn read_number(form: &Form, name: &str, usual: usize) -> Result<usize> {
    match form.get(name) {
        None => Ok(usual),
        Some(text) => std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse::<u32>().ok())
            .map(|number| number as usize)
            .ok_or_else(|| refuse_argument(format!("{name} is no number: {text:?}"))),
    }
}

/// Returns a transaction that only a caller who may read these keys can make. It reads none of them,
/// because no key has a version below zero.
fn reading(query: &FolderQuery) -> TxnRequest {
    let never = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Version as i32,
        key: query.key.clone(),
        target_union: Some(TargetUnion::Version(-1)),
        ..Compare::default()
    };
    let range = RangeRequest {
        key: query.key.clone(),
        range_end: query.range_end.clone(),
        ..RangeRequest::default()
    };
    TxnRequest {
        compare: vec![never],
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestRange(range)),
        }],
        failure: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_name_a_range_and_a_place_in_it() {
        let query = read("prefix=%2Fa%ff&from=%2Fa%ff%2Fx&depth=2").expect("a query");
        assert_eq!(
            (&query.key[..], &query.range_end[..]),
            (&b"/a\xff/x"[..], &b"/b"[..])
        );
        assert_eq!((query.skip, query.depth, query.most), (3, 2, FOLDERS_MAX));
        let all = read("").expect("a query");
        assert_eq!((&all.key[..], &all.range_end[..]), (&b"\0"[..], &b"\0"[..]));
        assert!(read("depth=x").is_err() && read("revision=x").is_err());
    }
}
