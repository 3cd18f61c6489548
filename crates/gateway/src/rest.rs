//! `/v1/kv`: the keys of the store, without base64.
//!
//! ```text
//! PUT /v1/kv/app/color   If-Match: "2"   red
//!   browser   rejects cross-origin requests
//!   query     reads the key, the parameters and the conditions
//!   read, write, watch, wait   build the gRPC requests and the HTTP response
//!   session   calls the RPCs as the client's user
//! ```
//!
//! So permissions, quotas, rate limits, the audit log and a migration apply as they do for gRPC.

pub(crate) mod browser;
mod condition;
mod events;
mod lease;
mod problem;
mod query;
mod read;
mod session;
mod text;
mod wait;
mod watch;
mod watcher;
mod write;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use kvd_api::access::KeyRange;
use kvd_api::pb::authpb::permission::Type;
use tokio::time::timeout;

use crate::audit;
use crate::login::basic_credentials;
use crate::login::token_cache::TokenCache;
use crate::member::Member;
use crate::paths::KV_PATH;
use crate::v3::Gateway;
use crate::v3::stream::JsonRequestReader;
use crate::v3::transcoder::Transcoder;
use problem::{Problem, Result};
pub(crate) use query::may_wait;
use query::{Operation, Query};
use session::Session;
use wait::Outcome;

struct RestApi {
    gateway: Arc<Gateway>,
    member: Arc<dyn Member>,
    /// The value of `--cors`.
    origins: BTreeSet<String>,
    tokens: Arc<TokenCache>,
}

impl RestApi {
    async fn open_session(&self, head: Parts, transcoder: Transcoder) -> Result<Session> {
        // The RPCs would wait indefinitely for a new cluster to form, and HTTP clients send no deadline.
        timeout(self.member.request_timeout(), self.member.opened())
            .await
            .map_err(|_| Problem::not_ready())?;
        Session::open(head, transcoder, Arc::clone(&self.member), Arc::clone(&self.tokens)).await
    }
}

/// Adds the `/v1/kv` routes to `other_routes`, and enables Basic authentication for everything under `/v1`.
/// `origins` lists the allowed CORS origins.
pub(crate) fn add_to(
    other_routes: Router,
    gateway: Arc<Gateway>,
    member: Arc<dyn Member>,
    origins: BTreeSet<String>,
) -> Router {
    let rest_api = Arc::new(RestApi { gateway, member, origins, tokens: Arc::default() });
    let other_routes =
        other_routes.layer(from_fn_with_state(Arc::clone(&rest_api), exchange_password_for_token));
    Router::new()
        .route("/v1/kv", any(serve))
        .route(&format!("{KV_PATH}/"), any(serve))
        .route("/v1/kv/{*key}", any(serve))
        .with_state(rest_api)
        .merge(other_routes)
}

/// Replaces the password of a request under `/v1` with a token.
async fn exchange_password_for_token(
    State(rest): State<Arc<RestApi>>,
    mut request: Request,
    next: Next,
) -> Response {
    if request.uri().path().starts_with("/v1/")
        && basic_credentials(request.headers()).is_some()
        && rest.member.auth_enabled()
    {
        if let Err(problem) = browser::check_origin(&request, &rest.origins) {
            return problem.into_response();
        }
        let (mut head, body) = request.into_parts();
        match log_in(&rest, head.clone()).await {
            Ok(headers) => head.headers = headers,
            // Continue without a login. The handler then rejects the caller in its own format, or shows only
            // public data.
            Err(problem) if problem.status == StatusCode::UNAUTHORIZED => {}
            Err(problem) => return problem.into_response(),
        }
        audit::record_login_token(&head.headers);
        request = Request::from_parts(head, body);
    }
    next.run(request).await
}

/// Returns the request's headers, with the password replaced by a valid token.
async fn log_in(rest: &RestApi, head: Parts) -> Result<HeaderMap> {
    let (head, transcoder, _) = rest.gateway.open(Request::from_parts(head, Body::empty()));
    let mut session = rest.open_session(head, transcoder).await?;
    session.renew_token().await?;
    Ok(session.head.headers)
}

async fn serve(State(rest): State<Arc<RestApi>>, request: Request) -> Response {
    match browser::check_origin(&request, &rest.origins) {
        Ok(origin) => browser::add_security_headers(respond(&rest, request).await, origin),
        Err(problem) => browser::add_security_headers(problem.into_response(), None),
    }
}

/// Answers a browser's `EventSource` while this process is joining a cluster or repairing its store, in a way
/// that makes the browser retry. Returns `None` for any other request. The response reveals nothing, so any
/// origin may read it.
pub(crate) fn defer_event_source(head: &Parts) -> Option<Response> {
    if !head.uri.path().starts_with(KV_PATH) || !watch::is_event_source(head) {
        return None;
    }
    let response = watch::refuse_event_source(head, Problem::not_ready());
    Some(browser::add_security_headers(response, Some(HeaderValue::from_static("*"))))
}

async fn respond(rest: &RestApi, request: Request) -> Response {
    if request.method() == Method::OPTIONS {
        return StatusCode::NO_CONTENT.into_response();
    }
    let (head, transcoder, body) = rest.gateway.open(request);
    let event_source_head = watch::is_event_source(&head).then(|| head.clone());
    match (execute(rest, head, transcoder, body).await, event_source_head) {
        (Err(problem), Some(head)) => watch::refuse_event_source(&head, problem),
        (outcome, _) => outcome.into_response(),
    }
}

async fn execute(
    rest: &RestApi,
    head: Parts,
    transcoder: Transcoder,
    body: JsonRequestReader,
) -> Result<Response> {
    // Read the body before validating, because a client that is still sending may miss an early error
    // response.
    let value = body.read_all_or_discard().await?;
    let query = Query::read(&head)?;
    let mut session = rest.open_session(head, transcoder).await?;
    let (key, end) = query.bounds();
    session.requested = Some(KeyRange { key, end });
    if matches!(query.operation, Operation::Put | Operation::Delete) {
        session.access = Type::Write;
    }
    if let Some(wait) = query.wait
        && let Outcome::Unchanged { revision, mod_revision } =
            wait::wait(&mut session, &query, wait).await?
    {
        let etag = mod_revision.map(|it| [(header::ETAG, condition::etag(it))]);
        let revision = [(read::REVISION_HEADER, revision)];
        return Ok((StatusCode::NOT_MODIFIED, etag, revision, ()).into_response());
    }
    match query.operation {
        Operation::Get => read::get(&mut session, &query).await,
        Operation::List => read::list(&mut session, query).await,
        Operation::Watch => watch::watch(session, query).await,
        Operation::Put => {
            write::put(&mut session, &query, &value).await.map_err(Problem::for_write)
        }
        Operation::Delete => write::delete(&mut session, &query).await.map_err(Problem::for_write),
    }
}
