//! HTTP endpoints on the peer port, for other members and for tools that check a cluster.
//!
//! Source: etcd `etcdhttp/peer.go`, `server/etcdserver/corrupt.go` (`hashKVHandler`),
//! `server/etcdserver/server.go` (`downgradeEnabledHandler`).

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use kvd_api::pb::etcdserverpb;
use kvd_base::ids::MemberId;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::error::{self, Error, JSON, ok};
use crate::member::Member;

/// The header with the cluster's ID, from which a joining member can tell that it has reached the wrong
/// cluster.
const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");

/// Header with kvd's version. It tells a joining member that it talks to kvd and not to etcd, with
/// which it cannot form a cluster.
pub const KVD_VERSION: HeaderName = HeaderName::from_static("x-kvd-version");

/// Header with the ID of the requesting member, in hexadecimal. A removed member gets status 410, as
/// from etcd's `/raft`.
pub const FROM_MEMBER: HeaderName = HeaderName::from_static("x-server-from");

/// A member in the list of `/members`. Zero values are left out, as Go does.
#[derive(Serialize)]
struct MemberInfo {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

fn to_member_infos(members: Vec<etcdserverpb::Member>) -> Vec<MemberInfo> {
    members
        .into_iter()
        .map(|member| MemberInfo {
            id: member.id,
            peer_urls: member.peer_ur_ls,
            is_learner: member.is_learner,
            name: member.name,
            client_urls: member.client_ur_ls,
        })
        .collect()
}

/// Answers `/members` with the members of the cluster.
pub(crate) async fn members(
    State(member): State<Arc<dyn Member>>,
    method: Method,
    headers: HeaderMap,
) -> Response {
    if method != Method::GET {
        return error::method_not_get();
    }
    let is_same_cluster =
        parse_id_header(&headers, &CLUSTER_ID_HEADER).is_none_or(|id| id == member.cluster_id());
    let mut response = match parse_id_header(&headers, &FROM_MEMBER) {
        Some(id) if is_same_cluster && member.is_removed(MemberId(id)) => error::removed(),
        _ => match serde_json::to_string(&to_member_infos(member.members())) {
            Ok(body) => ok(JSON, body + "\n"),
            Err(error) => return Error::BadReply(error.to_string()).into_response(),
        },
    };
    let headers = response.headers_mut();
    headers.insert(KVD_VERSION, HeaderValue::from_static(env!("CARGO_PKG_VERSION")));
    add_cluster_id_header(&mut response, member.as_ref());
    response
}

/// Answers `/members/hashkv` with the hash of this member's data at the revision in the body,
/// `{"revision":5}`.
pub(crate) async fn hash_kv(
    State(member): State<Arc<dyn Member>>,
    method: Method,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    if method != Method::GET {
        return error::method_not_get();
    }
    let cluster_id = headers.get(&CLUSTER_ID_HEADER).filter(|id| !id.is_empty());
    if cluster_id.is_some()
        && parse_id_header(&headers, &CLUSTER_ID_HEADER) != Some(member.cluster_id())
    {
        return error::cluster_id_mismatch();
    }
    let Some(revision) = parse_revision(&body) else {
        return error::bad_request("error unmarshalling request");
    };
    let hash = match timeout(member.request_timeout(), member.hash_kv(revision)).await {
        Ok(Ok(hash)) => hash,
        Ok(Err(reason)) => return error::bad_request(&reason.to_string()),
        Err(_) => return error::internal_server_error("timed out while computing the hash"),
    };
    let mut fields = json!({"header": {"revision": hash.header.unwrap_or_default().revision}});
    // Zero values are left out, as Go does.
    for (name, value) in [
        ("hash", i64::from(hash.hash)),
        ("compact_revision", hash.compact_revision),
        ("hash_revision", hash.hash_revision),
    ] {
        if value != 0 {
            fields[name] = value.into();
        }
    }
    let mut response = ok(JSON, fields.to_string());
    add_cluster_id_header(&mut response, member.as_ref());
    response
}

/// Answers `/downgrade/enabled`: `true` if a downgrade is in progress.
pub(crate) async fn downgrade_enabled(
    State(member): State<Arc<dyn Member>>,
    method: Method,
) -> Response {
    if method != Method::GET {
        return error::method_not_get();
    }
    let mut response = match timeout(member.request_timeout(), member.downgrade_enabled()).await {
        Ok(Ok(enabled)) => ok(HeaderValue::from_static("text/plain"), enabled.to_string()),
        Ok(Err(reason)) => {
            error::internal_server_error(&format!("failed linearized read: {reason}"))
        }
        Err(_) => error::internal_server_error("failed linearized read: context deadline exceeded"),
    };
    add_cluster_id_header(&mut response, member.as_ref());
    response
}

/// Reads the revision from a request's body. Returns `None` if the body is invalid.
fn parse_revision(body: &[u8]) -> Option<i64> {
    let request: Value = serde_json::from_slice(body).ok()?;
    match request.as_object()?.get("revision") {
        None | Some(Value::Null) => Some(0),
        Some(revision) => revision.as_i64(),
    }
}

/// Reads an ID from a header.
fn parse_id_header(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    let text = headers.get(name)?.to_str().ok()?;
    u64::from_str_radix(text, 16).ok()
}

fn add_cluster_id_header(response: &mut Response, member: &dyn Member) {
    let id = HeaderValue::from_str(&format!("{:x}", member.cluster_id()))
        .expect("hexadecimal digits are a header value");
    response.headers_mut().insert(CLUSTER_ID_HEADER, id);
}
