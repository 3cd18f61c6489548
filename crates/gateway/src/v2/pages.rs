//! `/v2/machines`, `/v2/stats/*`, `/v2/auth/*`.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use http::request::Parts;
use http::{HeaderName, Method, StatusCode};

use super::context::Api;
use super::error;
use super::guard::{self, Caller};
use crate::call::peer_of;
use crate::error::{JSON, TEXT, ok};
use crate::login::{AutopilotSummary, LoginChecker};

/// Returns a health-only response if a login is required and the caller has none, and otherwise `None`. Root
/// may log in with a password, and any user with a token.
async fn response_if_unauthenticated(api: &Api, head: &Parts) -> Option<Response> {
    let login_checker = LoginChecker { rpcs: api.rpcs.clone(), member: api.member.clone() };
    api.member.opened().await;
    let is_admitted = !api.member.requires_login()
        || matches!(guard::admit(api, &peer_of(head), &head.headers).await, Some(Caller::Root(_)))
        || login_checker.is_authenticated(head).await;
    if is_admitted {
        None
    } else {
        Some(ok(JSON, AutopilotSummary::of(&api.member.autopilot().await).to_public_json()))
    }
}

/// Lists the client URLs of all members.
pub(super) async fn machines(State(api): State<Arc<Api>>, head: Parts) -> Response {
    if head.method != Method::GET && head.method != Method::HEAD {
        return error::method_not_allowed("GET,HEAD");
    }
    if let Some(mut response) = response_if_unauthenticated(&api, &head).await {
        // Return an error status, because clients would parse a successful body as URLs.
        *response.status_mut() = StatusCode::UNAUTHORIZED;
        return response;
    }
    let mut urls: Vec<String> =
        api.member.members().into_iter().flat_map(|member| member.client_ur_ls).collect();
    urls.sort_unstable();
    ok(TEXT, urls.join(", "))
}

/// Answers a GET with `page`, if the caller may see it.
async fn stats(api: &Api, head: &Parts, page: impl FnOnce() -> Response) -> Response {
    if head.method != Method::GET {
        return error::method_not_allowed("GET");
    }
    response_if_unauthenticated(api, head).await.unwrap_or_else(page)
}

/// Serves `/v2/stats/store`: this member's operation counters.
pub(super) async fn store_stats(State(api): State<Arc<Api>>, head: Parts) -> Response {
    stats(&api, &head, || ok(JSON, api.tree.store_stats())).await
}

/// Serves `/v2/stats/self`: information about this member and its leader.
pub(super) async fn self_stats(State(api): State<Arc<Api>>, head: Parts) -> Response {
    stats(&api, &head, || ok(JSON, api.tree.self_stats())).await
}

/// Serves `/v2/stats/leader`: per-follower statistics, or a 403 if this member is not the leader.
pub(super) async fn leader_stats(State(api): State<Arc<Api>>, head: Parts) -> Response {
    stats(&api, &head, || match api.tree.leader_stats() {
        Some(stats) => ok(JSON, stats),
        None => error::message_error(StatusCode::FORBIDDEN, "not current leader"),
    })
    .await
}

/// Reports whether authentication is on. The v2 API cannot change that.
pub(super) async fn auth_enable(State(api): State<Arc<Api>>, method: Method) -> Response {
    let mut response = match method {
        Method::GET => ok(JSON, format!("{{\"enabled\":{}}}\n", api.member.auth_enabled())),
        Method::PUT | Method::DELETE => unsupported(),
        _ => return error::method_not_allowed("GET,PUT,DELETE"),
    };
    insert_cluster_id(&api, &mut response);
    response
}

/// Refuses requests for v2's users and roles, which kvd does not have.
pub(super) async fn auth_unsupported(State(api): State<Arc<Api>>, method: Method) -> Response {
    if ![Method::GET, Method::PUT, Method::DELETE].contains(&method) {
        return error::method_not_allowed("GET,PUT,DELETE");
    }
    let mut response = unsupported();
    insert_cluster_id(&api, &mut response);
    response
}

fn insert_cluster_id(api: &Api, response: &mut Response) {
    let name = HeaderName::from_static("x-etcd-cluster-id");
    response.headers_mut().insert(name, api.cluster_id());
}

fn unsupported() -> Response {
    let message = "kvd does not support v2 users and roles: use the v3 API (kvctl user, role, auth); \
                   while authentication is on, only root may use the v2 API";
    error::message_error(StatusCode::NOT_IMPLEMENTED, message)
}
