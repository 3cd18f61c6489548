//! `/v1/snapshot`: the file that `etcdctl snapshot save` writes. `etcdutl` and `kvutl` restore it.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderValue, Method, header};
use kvd_api::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use prost::Message;

use super::context::V1;
use crate::call::Replies;
use crate::error::{self, Error, Result};

const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

pub(super) async fn snapshot(State(v1): State<Arc<V1>>, request: Request) -> Response {
    if request.method() != Method::GET {
        return error::method_not_get();
    }
    let (head, _) = request.into_parts();
    stream_snapshot(&v1, head).await.into_response()
}

/// Streams the snapshot file. A failure midway aborts the connection, so that the client cannot mistake a
/// partial file for a complete one.
async fn stream_snapshot(v1: &V1, head: http::request::Parts) -> Result<Response> {
    let mut replies = v1.call(&head, SNAPSHOT, &SnapshotRequest {}, None).await?;
    // Wait for the first chunk, so that an early error can still set the HTTP status.
    let first_chunk = next_chunk(&mut replies).await?;
    let chunk_stream =
        stream::try_unfold((replies, first_chunk), |(mut replies, previous_chunk)| async move {
            let Some(bytes) = previous_chunk else {
                return Ok::<_, Error>(None);
            };
            let following_chunk = next_chunk(&mut replies).await?;
            Ok(Some((bytes, (replies, following_chunk))))
        });
    let mut response = Response::new(Body::from_stream(chunk_stream));
    for (name, value) in [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CONTENT_DISPOSITION, "attachment; filename=\"snapshot.db\""),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

async fn next_chunk(replies: &mut Replies) -> Result<Option<Bytes>> {
    let Some(message) = replies.next().await? else {
        return Ok(None);
    };
    let message =
        SnapshotResponse::decode(message).map_err(|error| Error::BadReply(error.to_string()))?;
    Ok(Some(message.blob))
}
