//! Tells a proxy's interference from a server's answer.
//!
//! Every answer of a gRPC server ends with a `grpc-status`. A proxy that has lost its server, or has waited
//! too long for it, sends an error page instead, or ends the stream without a status. tonic would make up a
//! status that looks like the server's, so [`CheckedChannel`] inspects the HTTP response first. It fails with
//! an [`Interference`], which [`crate::retry`] finds as the source of the status.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{FutureExt as _, Map};
use hyper::body::{Body as HttpBody, Frame};
use tonic::body::Body;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{Request, Response, StatusCode};
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Channel};
use tonic::{Code, Status};
use tower::{BoxError, Service};

/// Follows the HTTP status in the error for a page.
pub(crate) const PAGE_TEXT: &str = "instead of a gRPC response, probably from a proxy";

/// A response that no gRPC server has completed.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Interference {
    #[error("received HTTP {0} {PAGE_TEXT}")]
    Page(StatusCode),
    #[error("the response ended without a gRPC status, probably because a proxy closed it")]
    Truncation,
}

/// A channel that fails with an [`Interference`] unless a response is complete gRPC.
#[derive(Clone, Debug)]
pub(crate) struct CheckedChannel(pub(crate) Channel);

type Unchecked = Result<Response<Body>, transport::Error>;
type Checked = Result<Response<CheckedBody>, BoxError>;

impl Service<Request<Body>> for CheckedChannel {
    type Response = Response<CheckedBody>;
    type Error = BoxError;
    type Future = Map<ResponseFuture, fn(Unchecked) -> Checked>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map(check_head)
    }
}

fn check_head(response: Unchecked) -> Checked {
    let response = response?;
    let status = response.status();
    let has_grpc_status = response.headers().contains_key(Status::GRPC_STATUS);
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|name| name.as_bytes().starts_with(b"application/grpc"));
    // A gRPC server answers every valid call with 200, so a gRPC status on an error page is the proxy's. A
    // status in a 204 is meant for the client: that is how nginx is usually told to speak gRPC.
    if !status.is_success() || !(is_grpc || has_grpc_status) {
        return Err(Interference::Page(status).into());
    }
    Ok(response.map(|body| CheckedBody { body, has_grpc_status }))
}

/// A response body that fails if it ends without a gRPC status.
pub(crate) struct CheckedBody {
    body: Body,
    has_grpc_status: bool,
}

impl HttpBody for CheckedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
        if frame.as_ref().is_some_and(Frame::is_data) {
            return Poll::Ready(frame.map(Ok));
        }
        let trailers = frame.as_ref().and_then(Frame::trailers_ref);
        match trailers.and_then(Status::from_header_map) {
            // In the middle of a message, tonic would replace this status with Internal.
            Some(status) if status.code() != Code::Ok => Poll::Ready(Some(Err(status.into()))),
            None if !self.has_grpc_status => {
                Poll::Ready(Some(Err(Interference::Truncation.into())))
            }
            _ => {
                self.has_grpc_status = true;
                Poll::Ready(frame.map(Ok))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grpc_status_is_passed_on_unless_it_comes_with_an_error_page() {
        for (status, is_passed_on) in [(200, true), (204, true), (429, false), (503, false)] {
            let response = Response::builder().status(status).header(Status::GRPC_STATUS, "14");
            let response = response.body(Body::empty()).expect("a response");
            assert_eq!(check_head(Ok(response)).is_ok(), is_passed_on, "{status}");
        }
    }
}
