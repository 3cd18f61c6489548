//! The HTTP endpoints that wrap the `kvdpb.Operations` service.
//!
//! ```text
//! GET  /v1/follow
//! {"phase":"following","revision":1204331,"old_revision":1204340,"behind_ms":12,"trouble":"","writes":410,
//!  "direct_writes":12,"taken_over_at":null,"can_give_back":false,"failure":"",…}
//! POST /v1/follow/check?quiet-for=30s                            {"conditions":[{"name":"phase",…},…]}
//! POST /v1/follow/take-over?quiet-for=30s                        {"revision":1204340}
//! POST /v1/follow/take-over?force=true&old-cluster-lost=true     {"revision":1204340}
//! POST /v1/follow/finish                                         {}
//! POST /v1/follow/give-back                                      {}
//! ```

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::request::Parts;
use http::{HeaderValue, Method};
use kvd_api::error::internal;
use kvd_api::pb::etcdserverpb::DefragmentRequest;
use kvd_api::pb::kvdpb::relay_request::Task;
use kvd_api::pb::kvdpb::{
    CheckFollowRequest, CheckFollowResponse, ListLimitsRequest, Quotas, RelayRequest, Report,
    ReportRequest, TakeOverRequest, TakeOverResponse,
};
use kvd_base::go::parse_duration;
use prost::Message;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::context::V1;
use crate::error::{self, JSON, Result, TEXT, invalid_argument, uncached, uncached_json};
use crate::form::Form;
use crate::metadata;

pub(super) async fn times(State(v1): State<Arc<V1>>, request: Request) -> Response {
    serve_report(&v1, request, "Times", TEXT).await
}

/// Serves `/v1/busiest` for this member, or for the member given in the `member` query parameter.
pub(super) async fn busiest(State(v1): State<Arc<V1>>, request: Request) -> Response {
    let message = match relay_request(&request, Task::Busiest(ReportRequest {})) {
        Ok(Some(message)) if request.method() == Method::GET => message,
        Ok(_) => return serve_report(&v1, request, "Busiest", JSON).await,
        Err(error) => return error.into_response(),
    };
    let deadline = Instant::now() + v1.member.request_timeout();
    let reply = v1.call_operation(&request.into_parts().0, "Relay", &message, Some(deadline)).await;
    reply.map(|Report { text }| uncached(JSON, text)).into_response()
}

/// Defragments this member, or the member given in the `member` query parameter.
pub(super) async fn defragment(State(v1): State<Arc<V1>>, request: Request) -> Response {
    let task = Task::Defragment(DefragmentRequest {});
    let message = match relay_request(&request, task) {
        Ok(message) => {
            message.unwrap_or(RelayRequest { member_id: v1.member.id().0, task: Some(task) })
        }
        Err(error) => return error.into_response(),
    };
    serve_post(&v1, request, "Relay", &message, |_: Report| "{}\n".to_owned()).await
}

/// Builds a request that relays `task` to the member given in the `member` query parameter. Returns `None` if
/// that parameter is absent.
///
/// Fails if the query is malformed, or `member` is not an ID.
fn relay_request(request: &Request, task: Task) -> Result<Option<RelayRequest>> {
    let mut form = Form::default();
    let query = request.uri().query().unwrap_or_default();
    form.parse(query.as_bytes()).map_err(invalid_argument)?;
    let Some(text) = form.get("member").map(|it| String::from_utf8_lossy(it)) else {
        return Ok(None);
    };
    let member_id = u64::from_str_radix(&text, 16).map_err(|_| {
        invalid_argument(format!("invalid member {text:?}: use an ID from /v1/members"))
    })?;
    Ok(Some(RelayRequest { member_id, task: Some(task) }))
}

pub(super) async fn conditions(State(v1): State<Arc<V1>>, request: Request) -> Response {
    serve_report(&v1, request, "Conditions", JSON).await
}

pub(super) async fn backup(State(v1): State<Arc<V1>>, request: Request) -> Response {
    serve_report(&v1, request, "Backup", JSON).await
}

pub(super) async fn follow(State(v1): State<Arc<V1>>, request: Request) -> Response {
    serve_report(&v1, request, "Follow", JSON).await
}

pub(super) async fn quotas(State(v1): State<Arc<V1>>, request: Request) -> Response {
    if request.method() != Method::GET {
        return error::method_not_get();
    }
    quotas_response(&v1, &request.into_parts().0).await.into_response()
}

async fn quotas_response(v1: &V1, head: &Parts) -> Result<Response> {
    let deadline = Instant::now() + v1.member.request_timeout();
    let message = ListLimitsRequest { serializable: true };
    let Quotas { quotas } = v1.call_operation(head, "ListQuotas", &message, Some(deadline)).await?;
    let rate_limit = v1
        .member
        .own_rate_limit(&metadata::from_headers(&head.headers))
        .await
        .map_err(|error| internal(error.to_string()))?
        .unwrap_or_default();
    let quota_objects = quotas.into_iter().map(|usage| {
        let quota = usage.quota.unwrap_or_default();
        json!({
            "prefix": STANDARD.encode(&quota.prefix),
            "warn_only": quota.warn_only,
            "bytes": { "used": usage.bytes, "limit": quota.bytes },
            "keys": { "used": usage.keys, "limit": quota.keys },
            "history_bytes": { "used": usage.history_bytes, "limit": quota.history_bytes },
        })
    });
    Ok(uncached_json(&json!({
        "quotas": Value::from_iter(quota_objects),
        "rate_limit": { "requests": rate_limit.requests, "bytes": rate_limit.bytes },
    })))
}

pub(super) async fn check_follow(State(v1): State<Arc<V1>>, request: Request) -> Response {
    let quiet_for_ms = match cutover_options(&request) {
        Ok(options) => options.quiet_for_ms,
        Err(error) => return error.into_response(),
    };
    let message = CheckFollowRequest { quiet_for_ms };
    serve_post(&v1, request, "CheckFollow", &message, format_conditions).await
}

fn format_conditions(CheckFollowResponse { conditions }: CheckFollowResponse) -> String {
    let conditions = conditions.iter().map(|it| Value::from_iter(it.json_fields()));
    format!("{}\n", json!({ "conditions": Value::from_iter(conditions) }))
}

pub(super) async fn take_over(State(v1): State<Arc<V1>>, request: Request) -> Response {
    let message = match cutover_options(&request) {
        Ok(options) => options,
        Err(error) => return error.into_response(),
    };
    serve_post(&v1, request, "TakeOver", &message, format_revision).await
}

fn format_revision(TakeOverResponse { revision }: TakeOverResponse) -> String {
    format!("{{\"revision\":{revision}}}\n")
}

/// Reads the options in the query.
///
/// Fails if `quiet-for` is not a duration.
fn cutover_options(request: &Request) -> Result<TakeOverRequest> {
    let mut form = Form::default();
    if form.parse(request.uri().query().unwrap_or_default().as_bytes()).is_err() {
        // A malformed query sets no options.
        return Ok(TakeOverRequest::default());
    }
    let is_set = |name| form.get(name).is_some_and(|value| value == "true");
    let quiet_for_ms = form.get("quiet-for").map(|value| {
        let text = String::from_utf8_lossy(value);
        let nanos = parse_duration(&text).ok();
        let millis = nanos.and_then(|nanos| Some(u64::try_from(nanos).ok()? / 1_000_000));
        millis.ok_or_else(|| {
            invalid_argument(format!(
                "invalid quiet-for {text:?}: expected a duration, such as 30s"
            ))
        })
    });
    Ok(TakeOverRequest {
        force: is_set("force"),
        is_old_lost: is_set("old-cluster-lost"),
        quiet_for_ms: quiet_for_ms.transpose()?,
    })
}

pub(super) async fn give_back(State(v1): State<Arc<V1>>, request: Request) -> Response {
    serve_post(&v1, request, "GiveBack", &ReportRequest {}, take_text).await
}

pub(super) async fn finish(State(v1): State<Arc<V1>>, request: Request) -> Response {
    serve_post(&v1, request, "FinishFollow", &ReportRequest {}, take_text).await
}

fn take_text(report: Report) -> String {
    report.text
}

async fn serve_report(
    v1: &V1,
    request: Request,
    method: &str,
    content_type: HeaderValue,
) -> Response {
    if request.method() != Method::GET {
        return error::method_not_get();
    }
    // Allow twice the usual time, because a migration report queries two clusters.
    let deadline = Instant::now() + 2 * v1.member.request_timeout();
    let reply =
        v1.call_operation(&request.into_parts().0, method, &ReportRequest {}, Some(deadline)).await;
    reply.map(|Report { text }| uncached(content_type, text)).into_response()
}

/// Handles a POST by calling `method`. There is no deadline, because a cutover compares both stores.
async fn serve_post<T: Message + Default>(
    v1: &V1,
    request: Request,
    method: &str,
    message: &impl Message,
    format_body: fn(T) -> String,
) -> Response {
    if request.method() != Method::POST {
        return error::method_not_post();
    }
    let reply = v1.call_operation(&request.into_parts().0, method, message, None).await;
    reply.map(|reply| uncached(JSON, format_body(reply))).into_response()
}
