//! The paths under `/v1` are kvd's own. They answer what etcd's API cannot, for the page at `/ui`, for
//! kvctl and for curl.
//!
//! | Path | Answer | Needs the permission for |
//! |---|---|---|
//! | `/v1/members` | the state of every member | `Maintenance.Status` |
//! | `/v1/history` | the metrics of every member in the last hour | the same; else only its own |
//! | `/v1/defragment` | defragments any member | `Operations.Relay` |
//! | `/v1/conditions` | the health conditions of this member | `Operations.Conditions` |
//! | `/v1/times` | the times of revisions | `Operations.Times` |
//! | `/v1/backup` | the state of the continuous backup | `Operations.Backup` |
//! | `/v1/folders` | the number and size of keys by folder | `Operations.CountFolders` |
//! | `/v1/quotas` | the quotas that the caller may see, with their usage | `Operations.ListQuotas` |
//! | `/v1/busiest` | the busiest prefixes, users and addresses | `Operations.Busiest` |
//! | `/v1/follow` | the cluster that this one follows; below it, the take-over | `Operations.Follow` |
//! | `/v1/snapshot` | the file that `etcdctl snapshot save` writes | `Maintenance.Snapshot` |
//! | `/v1/view` | a value of Kubernetes as YAML | `Operations.View` |
//!
//! Each path calls its RPC in process, with the credentials of the request. If the RPC refuses them, its
//! error is the answer. A path that reads keys, or whose cost a client can raise, must do its work in that
//! RPC, so that the limits and the audit log apply.

mod findings;
mod keys;
mod members;
mod operations;
mod snapshot;
pub(crate) mod view;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use axum::routing::any;
use http::request::Parts;
use http::{HeaderValue, header};
use kvd_api::error::internal;
use prost::Message;
use serde_json::Value;
use tokio::time::Instant;

use crate::call::{self, Replies, Rpcs};
use crate::error::{JSON, Result};
use crate::member::Member;

/// The member, and its services for the permissions.
struct V1 {
    rpcs: Arc<dyn Rpcs>,
    member: Arc<dyn Member>,
    /// False on a port for monitoring, which shows no names of keys or users.
    with_keys: bool,
}

/// Creates the routes under `/v1`. Without `with_keys` they tell nothing about keys.
pub(crate) fn router(rpcs: Arc<dyn Rpcs>, member: Arc<dyn Member>, with_keys: bool) -> Router {
    let mut router = Router::new()
        .route("/v1/members", any(members::members))
        .route("/v1/history", any(members::history))
        .route("/v1/conditions", any(operations::conditions))
        .route("/v1/times", any(operations::times))
        .route("/v1/backup", any(operations::backup));
    if with_keys {
        router = router
            .route("/v1/folders", any(keys::folders))
            .route("/v1/quotas", any(operations::quotas))
            .route("/v1/busiest", any(operations::busiest))
            .route("/v1/defragment", any(operations::defragment))
            .route("/v1/follow", any(operations::follow))
            .route("/v1/follow/check", any(operations::check_follow))
            .route("/v1/follow/take-over", any(operations::take_over))
            .route("/v1/follow/give-back", any(operations::give_back))
            .route("/v1/follow/finish", any(operations::finish))
            .route("/v1/snapshot", any(snapshot::snapshot));
    }
    router.with_state(Arc::new(V1 { rpcs, member, with_keys }))
}

impl V1 {
    /// Calls an RPC with the credentials of a request.
    async fn call(
        &self,
        head: &Parts,
        rpc: &str,
        message: &impl Message,
        deadline: Option<Instant>,
    ) -> Result<Replies> {
        let message = call::one(message.encode_to_vec().into());
        call::call(&self.rpcs, rpc, head, message, deadline).await
    }

    /// Calls a method of `kvdpb.Operations` with the credentials of a request.
    async fn operation<T: Message + Default>(
        &self,
        head: &Parts,
        method: &str,
        message: &impl Message,
        deadline: Option<Instant>,
    ) -> Result<T> {
        let rpc = format!("/kvdpb.Operations/{method}");
        let mut replies = self.call(head, &rpc, message, deadline).await?;
        let reply = replies.next().await?.unwrap_or_default();
        Ok(T::decode(reply).map_err(|error| internal(error.to_string()))?)
    }

    /// Succeeds if the caller may make this call, and the call succeeds.
    async fn authorize(&self, head: &Parts, rpc: &str, message: &impl Message) -> Result<()> {
        let deadline = Instant::now() + self.member.request_timeout();
        let mut replies = self.call(head, rpc, message, Some(deadline)).await?;
        while replies.next().await?.is_some() {}
        Ok(())
    }
}

pub(crate) fn answer(body: &Value) -> Response {
    uncached(JSON, format!("{body}\n"))
}

fn uncached(content_type: HeaderValue, body: String) -> Response {
    let mut response = Response::new(Body::from(body));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, content_type);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
