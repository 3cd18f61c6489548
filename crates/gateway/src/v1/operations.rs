//! `/v1/follow`: the cluster that this one follows, as JSON.
//!
//! ```text
//! GET  /v1/follow
//! {"phase":"following","revision":1204331,"old_revision":1204340,"behind_ms":12,"trouble":"","writes":410,
//!  "direct_writes":12,"taken_over_at":null,"can_give_back":false,"failure":""}
//! POST /v1/follow/take-over?force=true&old-cluster-lost=true     {"revision":1204340}
//! POST /v1/follow/give-back                                      {}
//! ```

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::Method;
use kvd_api::pb::etcdserverpb::AuthUserListRequest;
use serde_json::Value;

use super::keys::USER_LIST;
use super::{V1, answer};
use crate::error::{self, Result};
use crate::form::Form;
use crate::member::FollowCall;

pub(super) async fn status(State(v1): State<Arc<V1>>, request: Request) -> Response {
    match request.method() {
        &Method::GET => call(&v1, request, FollowCall::Status).await,
        _ => error::only_get(),
    }
}

pub(super) async fn take_over(State(v1): State<Arc<V1>>, request: Request) -> Response {
    let mut form = Form::default();
    // A query that cannot be read has no options.
    let is_read = form.parse(request.uri().query().unwrap_or_default().as_bytes());
    let is_set = |name| is_read.is_ok() && form.get(name).is_some_and(|value| value == "true");
    let wish = FollowCall::TakeOver {
        force: is_set("force"),
        is_old_lost: is_set("old-cluster-lost"),
    };
    post(&v1, request, wish).await
}

pub(super) async fn give_back(State(v1): State<Arc<V1>>, request: Request) -> Response {
    post(&v1, request, FollowCall::GiveBack).await
}

async fn post(v1: &V1, request: Request, wish: FollowCall) -> Response {
    match request.method() {
        &Method::POST => call(v1, request, wish).await,
        _ => error::Error::MethodNotAllowed.into_response(),
    }
}

/// Answers an administrator.
async fn call(v1: &V1, request: Request, wish: FollowCall) -> Response {
    let answering = async {
        let (head, _) = request.into_parts();
        v1.authorize(&head, USER_LIST, &AuthUserListRequest {})
            .await?;
        let body: Result<Value> = v1.member.follow(wish).await.map_err(Into::into);
        body
    };
    match answering.await {
        Ok(body) => answer(&body),
        Err(error) => error.into_response(),
    }
}
