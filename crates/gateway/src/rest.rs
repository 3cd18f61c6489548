//! `/v1/kv`: the keys of the store, without base64.
//!
//! ```text
//! PUT /v1/kv/app/color   If-Match: "2"   red
//!   browser   refuses the pages of other sites
//!   query     reads the key, the parameters and the conditions
//!   read, write, watch   make etcd's messages, and the answer
//!   session   calls the RPCs as the client's user
//! ```
//!
//! So permissions, quotas, rate limits, the audit log and a migration apply as they do for gRPC.

pub(crate) mod browser;
mod lease;
mod problem;
mod query;
mod read;
mod session;
mod watch;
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
use http::{HeaderMap, Method, StatusCode};
use kvd_api::pb::etcdserverpb::StatusRequest;

use crate::audit;
use crate::login::{STATUS, basic_credentials};
use crate::member::Member;
use crate::v3::Gateway;
use problem::Result;
pub(crate) use query::is_watch;
use query::{Operation, Query};
use session::{Session, TokenCache};

/// The path before the key and its slash.
pub(crate) const PATH: &str = "/v1/kv";

struct Rest {
    gateway: Arc<Gateway>,
    member: Arc<dyn Member>,
    /// The value of `--cors`.
    origins: BTreeSet<String>,
    tokens: TokenCache,
}

/// Adds the routes to `others`, and lets all under `/v1` take a password. The pages of `origins` may call.
pub(crate) fn add_to(
    others: Router,
    gateway: Arc<Gateway>,
    member: Arc<dyn Member>,
    origins: BTreeSet<String>,
) -> Router {
    let rest = Arc::new(Rest {
        gateway,
        member,
        origins,
        tokens: TokenCache::new(),
    });
    let others = others.layer(from_fn_with_state(Arc::clone(&rest), accept_password));
    Router::new()
        .route(PATH, any(serve))
        .route(&format!("{PATH}/"), any(serve))
        .route("/v1/kv/{*key}", any(serve))
        .with_state(rest)
        .merge(others)
}

/// Replaces the password of a request under `/v1` with a token.
async fn accept_password(
    State(rest): State<Arc<Rest>>,
    mut request: Request,
    next: Next,
) -> Response {
    if request.uri().path().starts_with("/v1/")
        && basic_credentials(request.headers()).is_some()
        && rest.member.auth_enabled()
    {
        if let Err(problem) = browser::admit(&request, &rest.origins) {
            return problem.into_response();
        }
        let (mut head, body) = request.into_parts();
        match log_in(&rest, head.clone()).await {
            Ok(headers) => head.headers = headers,
            // The route refuses the caller in its own format, or shows what is public.
            Err(problem) if problem.status == StatusCode::UNAUTHORIZED => {}
            Err(problem) => return problem.into_response(),
        }
        audit::note_login(&head.headers);
        request = Request::from_parts(head, body);
    }
    next.run(request).await
}

/// Returns the headers of a request with a token that the member has just accepted.
async fn log_in(rest: &Rest, head: Parts) -> Result<HeaderMap> {
    let (head, transcoder, _) = rest.gateway.open(Request::from_parts(head, Body::empty()));
    let mut session = Session::open(head, transcoder, &*rest.member, &rest.tokens).await?;
    session.call(STATUS, &StatusRequest {}).await?;
    Ok(session.head.headers)
}

async fn serve(State(rest): State<Arc<Rest>>, request: Request) -> Response {
    match browser::admit(&request, &rest.origins) {
        Ok(origin) => browser::protect(answer(&rest, request).await.into_response(), origin),
        Err(problem) => browser::protect(problem.into_response(), None),
    }
}

async fn answer(rest: &Rest, request: Request) -> Result<Response> {
    if request.method() == Method::OPTIONS {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let (head, transcoder, body) = rest.gateway.open(request);
    // First, because a client that is sending may miss an early answer.
    let value = body.whole_or_discarded().await?;
    let query = Query::read(&head)?;
    let mut session = Session::open(head, transcoder, &*rest.member, &rest.tokens).await?;
    match query.operation {
        Operation::Get => read::get(&mut session, &query).await,
        Operation::List => read::list(&mut session, query).await,
        Operation::Watch => watch::watch(&mut session, &query).await,
        Operation::Put => write::put(&mut session, &query, &value).await,
        Operation::Delete => write::delete(&mut session, &query).await,
    }
}
