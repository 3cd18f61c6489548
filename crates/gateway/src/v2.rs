//! etcd's v2 API: `/v2/keys`, `/v2/members`, `/v2/machines`, `/v2/stats`, `/v2/auth`.
//!
//! ```text
//! PUT /v2/keys/a?prevExist=false   value=x&ttl=5
//!   form     reads query and body as Go's net/http does (`form.rs` of this crate)
//!   request  checks the parameters in etcd's order
//!   guard    checks the caller, if authentication is on
//!   keys     calls the member's V2
//!   json     writes the event, or the error with its code, as etcd does
//! ```
//!
//! The members come from the gRPC Cluster service, which is called in process.
//!
//! Source: etcd 3.4 `etcdserver/api/v2http`.

mod body;
mod context;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod guard;
mod json;
mod keys;
mod members;
mod pages;
mod request;

use std::sync::Arc;

use axum::Router;
use axum::routing::any;

use self::context::Api;
pub use self::context::{V2, V2Watching};
use crate::call::Rpcs;
use crate::login::token_cache::TokenCache;
use crate::member::Member;

/// Creates the routes under `/v2`.
pub(crate) fn router(tree: Arc<dyn V2>, member: Arc<dyn Member>, rpcs: Arc<dyn Rpcs>) -> Router {
    Router::new()
        .route("/v2/keys", any(keys::serve))
        .route("/v2/keys/", any(keys::serve))
        .route("/v2/keys/{*path}", any(keys::serve))
        .route("/v2/members", any(members::serve))
        .route("/v2/members/", any(members::serve))
        .route("/v2/members/{*id}", any(members::serve))
        .route("/v2/machines", any(pages::machines))
        .route("/v2/stats/store", any(pages::store_stats))
        .route("/v2/stats/self", any(pages::self_stats))
        .route("/v2/stats/leader", any(pages::leader_stats))
        .route("/v2/auth/enable", any(pages::auth_enable))
        .route("/v2/auth/users", any(pages::auth_unsupported))
        .route("/v2/auth/users/{*name}", any(pages::auth_unsupported))
        .route("/v2/auth/roles", any(pages::auth_unsupported))
        .route("/v2/auth/roles/{*name}", any(pages::auth_unsupported))
        .with_state(Arc::new(Api { tree, member, rpcs, tokens: TokenCache::default() }))
}
