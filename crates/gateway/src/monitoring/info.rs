//! `/version` and `/debug/vars`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use http::request::Parts;
use http::{HeaderValue, Method, header};
use serde_json::json;

use crate::error::{self, JSON, ok};
use crate::login::LoginChecker;
use crate::member::Member;

/// Answers `/version` with etcd's three versions. Source: etcd `etcdhttp/version.go`.
pub(crate) async fn version(State(member): State<Arc<dyn Member>>, method: Method) -> Response {
    if method != Method::GET {
        return error::method_not_get();
    }
    let versions = member.versions();
    let server_version = json!(versions.server);
    let cluster_version = json!(versions.cluster.unwrap_or_else(|| "not_decided".to_string()));
    let storage_version = json!(versions.storage.unwrap_or_else(|| "unknown".to_string()));
    let body = format!(
        "{{\"etcdserver\":{server_version},\"etcdcluster\":{cluster_version},\"storage\":{storage_version}}}"
    );
    ok(JSON, body)
}

/// Serves `/debug/vars`, with the subset of etcd's variables that apply to kvd.
///
/// `memstats` reports the process's memory under Go's field names. `Alloc`, `HeapAlloc` and `HeapInuse` are
/// the resident memory excluding file mappings. `Sys` and `HeapSys` are the total resident memory. Garbage
/// collection counters are omitted.
pub(crate) async fn vars(State(login_checker): State<LoginChecker>, head: Parts) -> Response {
    if head.method != Method::GET {
        return error::method_not_get();
    }
    let member = &login_checker.member;
    let stats = member.process_stats();
    let memory_stats = json!({
        "Alloc": stats.private_bytes,
        "HeapAlloc": stats.private_bytes,
        "HeapInuse": stats.private_bytes,
        "HeapSys": stats.resident_bytes,
        "Sys": stats.resident_bytes,
    });
    let mut vars =
        vec![("file_descriptor_limit", json!(stats.fd_limit)), ("memstats", memory_stats)];
    if login_checker.may_see_command_line(&head).await {
        vars.insert(0, ("cmdline", json!(member.command_line())));
    }
    let lines: Vec<String> =
        vars.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    let mut response = Response::new(Body::from(format!("{{\n{}\n}}\n", lines.join(",\n"))));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}
