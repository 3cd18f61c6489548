//! The interface between a connection and the services that answer its requests.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Body as HttpBody;

use crate::body::Body;
use crate::message::MessageBytes;

/// The response to a fast-path call: a unary gRPC call whose small request was buffered whole.
pub enum FastPathResponse<B> {
    /// A length-prefixed gRPC message. The connection adds the headers and trailers of a successful call.
    Message(MessageBytes),
    /// Any other response, such as an error or a long or compressed message.
    Response(Response<B>),
}

/// A future that resolves when the process is short of memory, and asks a connection to free its buffers.
pub type MemoryPressureSignal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Answers the requests of one connection.
///
/// Its futures are polled by the task of the connection, so none may block.
pub trait Handler {
    /// Identifies the RPC that [`call_fast_path`](Handler::call_fast_path) runs. The connection caches it for
    /// requests whose headers differ at most in `grpc-timeout`, so it must not depend on that header.
    type Route;
    /// The future that [`call_fast_path`](Handler::call_fast_path) returns.
    type FastPathFuture: Future<Output = FastPathResponse<Self::Body>> + Unpin;
    /// The future that [`call`](Handler::call) returns.
    type CallFuture: Future<Output = Response<Self::Body>> + Unpin;
    /// The body of a response.
    type Body: HttpBody<Data = Bytes> + Unpin;

    /// Returns a route if the request is a unary call that [`call_fast_path`](Handler::call_fast_path) can
    /// serve. With `None`, the request goes to [`call`](Handler::call).
    fn route(&self, head: &Request<()>) -> Option<Self::Route>;

    /// Returns true if calls of this route only read. Under overload, such *gets* begin after other streams
    /// have been served, and may be [refused](Handler::refuse_gets).
    fn is_get(_route: &Self::Route) -> bool {
        false
    }

    /// Returns true if the request keeps leases alive. Its small responses are sent even while the connection
    /// is paused for lack of memory.
    fn is_keep_alive(_head: &Request<()>) -> bool {
        false
    }

    /// Records that `count` gets are refused because they have waited too long, given the route of the first.
    /// Returns the headers with which the connection ends them.
    fn refuse_gets(&self, _route: &Self::Route, _count: usize) -> HeaderMap {
        HeaderMap::new()
    }

    /// Reads the value of `grpc-timeout`. With `None`, the call has no deadline.
    fn parse_timeout(_value: &[u8]) -> Option<Duration> {
        None
    }

    /// Starts a unary gRPC call whose small request `body` has arrived in full.
    fn call_fast_path(
        &self,
        route: &Self::Route,
        timeout: Option<Duration>,
        body: Bytes,
    ) -> Self::FastPathFuture;

    /// Starts a request that [`call_fast_path`](Handler::call_fast_path) does not serve, such as a streaming
    /// RPC, plain HTTP, or a unary call with a large body.
    fn call(&self, request: Request<Body>) -> Self::CallFuture;

    /// Returns a future that resolves when the connection must free the `bytes` that it buffers for a stalled
    /// client.
    fn wait_for_memory_pressure(&self, _bytes: usize) -> MemoryPressureSignal {
        Box::pin(std::future::pending())
    }

    /// Returns true if the process is short of memory. The connection checks this before it polls its
    /// streams, and throttles large uploads while it is true.
    fn is_memory_low(&self) -> bool {
        false
    }

    /// Asks the memory budget whether the connection may buffer `bytes` in total. `is_large_unary_call`
    /// selects the separate budget for large unary calls.
    fn may_buffer(&mut self, _is_large_unary_call: bool, _bytes: usize) -> bool {
        true
    }

    /// Releases the memory that [`may_buffer`](Handler::may_buffer) has reserved.
    fn release_reserved_memory(&mut self) {}

    /// Records that a unary call was cancelled or refused before it reached the handler.
    fn record_unstarted_call(&self, _route: &Self::Route) {}

    /// Records that the connection aborted a stream to free memory.
    fn record_shed_stream(&self) {}
}
