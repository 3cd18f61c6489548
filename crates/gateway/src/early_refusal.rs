//! Delays an error response until the request's body has arrived, if the body is small.
//!
//! HTTP/2 resets a stream if the response finishes before the request does. curl 7 then reports a framing
//! error instead of showing the response.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http::{Version, header};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::sync::oneshot;

/// An error response waits for the request body only if the body is at most this large.
const BODY_BYTES_MAX: u64 = 64 << 10;
/// How long to wait for the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn wait_for_body(request: Request, next: Next) -> Response {
    let length = request
        .headers()
        .get(header::CONTENT_LENGTH)
        .and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
    if request.version() != Version::HTTP_2 || length.is_none_or(|it| it > BODY_BYTES_MAX) {
        return next.run(request).await;
    }
    let (sender, mut unread_body) = oneshot::channel();
    let unread_body_sender = Some(sender);
    let response =
        next.run(request.map(|body| Body::new(RecoverableBody { body, unread_body_sender }))).await;
    if !response.status().is_success()
        && let Ok(mut body) = unread_body.try_recv()
    {
        let drain_body = async { while let Some(Ok(_)) = body.frame().await {} };
        // Send the error response even if the body never arrives.
        let _ = tokio::time::timeout(BODY_TIMEOUT, drain_body).await;
    }
    response
}

/// A request body that is handed back to the middleware if the handler drops it unread.
struct RecoverableBody {
    body: Body,
    unread_body_sender: Option<oneshot::Sender<Body>>,
}

impl HttpBody for RecoverableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.unread_body_sender = None;
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RecoverableBody {
    fn drop(&mut self) {
        if let Some(sender) = self.unread_body_sender.take() {
            // The receiver is gone if the handler has already responded.
            let _ = sender.send(std::mem::take(&mut self.body));
        }
    }
}
