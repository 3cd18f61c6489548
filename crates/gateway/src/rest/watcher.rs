//! Opens the gRPC watch behind an event stream or a wait.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::HeaderValue;
use kvd_api::error::{WireError, with_code};
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest};
use kvd_api::wire::WatchResponse;
use prost::Message;
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use super::problem::Result;
use super::query::Query;
use super::session::Session;
use crate::call::Replies;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The reply stream of a successfully created watch.
pub(super) struct Watcher(Replies);

impl Watcher {
    /// Watches the keys of `query`, and asks for its progress at `first_progress_at` and then once per
    /// `progress_interval`. The member answers that request only after it has sent all earlier events.
    pub(super) async fn open(
        session: &mut Session,
        query: &Query,
        start_revision: i64,
        first_progress_at: Instant,
        progress_interval: Duration,
    ) -> Result<Watcher> {
        let (key, range_end) = query.bounds();
        let create_request = request(RequestUnion::CreateRequest(WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: true,
            ..WatchCreateRequest::default()
        }));
        let progress_requests = stream::unfold(first_progress_at, move |due| async move {
            sleep_until(due).await;
            let progress_request = request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            Some((Ok(progress_request.encode_to_vec().into()), Instant::now() + progress_interval))
        });
        // Require a leader, so that a partitioned member ends the stream and the client resumes elsewhere.
        let headers = &mut session.head.headers;
        headers.insert("grpc-metadata-hasleader", HeaderValue::from_static("true"));
        let (create_reply, replies) =
            session.call_once(WATCH, &create_request, Some(progress_requests.boxed())).await?;
        if let Err(problem) = decode(create_reply) {
            return Err(session.explain(problem).await);
        }
        Ok(Watcher(replies))
    }

    /// Returns the next encoded watch response, or the [marker](kvd_api::call::SPLIT_RESPONSE_MARKER) that
    /// precedes and follows a response which is split into several messages.
    pub(super) async fn next(&mut self) -> Result<Bytes> {
        Ok(self.0.next().await?.ok_or(WireError::ServerStopped)?)
    }
}

fn request(request: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request) }
}

/// Decodes a reply. Returns the reason as an error if the reply cancels the watcher.
pub(super) fn decode(reply: Bytes) -> Result<WatchResponse> {
    let response = WatchResponse::decode(reply)?;
    if response.compact_revision != 0 {
        return Err(WireError::Compacted.into());
    }
    if response.canceled {
        return Err(with_code(Code::Unavailable, &response.cancel_reason).into());
    }
    Ok(response)
}
