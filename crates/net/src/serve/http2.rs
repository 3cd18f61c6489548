//! Passes the requests of an HTTP/2 connection to their services.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::Map;
use http::{HeaderMap, Request};
use http_body_util::Either;
use kvd_api::call::{PeerInfo, parse_timeout};
use kvd_http2::FastPathResponse;
use kvd_member::admission::budget::{Budget, Buffers};
use kvd_member::admission::reclaim::Resource;
use kvd_member::admission::refusal::Overload;
use tonic::Status;
use tonic::body::Body as GrpcBody;

use super::body::RequestBody;
use super::pending::PendingConnectionGuard;
use super::services::{
    FastPathCall, FastPathCallFuture, Serve, ServedProtocols, ServiceResponseFuture, Services,
};

/// Connects one HTTP/2 connection to the listener's services and to the memory budget.
pub(super) struct ConnectionHandler<G, H> {
    pub(super) services: Services<G, H>,
    pub(super) protocols: ServedProtocols,
    pub(super) peer: PeerInfo,
    pub(super) budget: Option<Arc<Budget>>,
    /// The connection's reservations in the memory budget: index 1 is for large unary calls, and index 0 for
    /// all other calls. They exist only while the connection buffers data.
    pub(super) buffers: [Option<Buffers>; 2],
    /// Counts the connection towards the limit on connections without a request. The first request drops it.
    pub(super) pending_guard: Cell<Option<PendingConnectionGuard>>,
}

impl<G: Serve, H: Serve> kvd_http2::Handler for ConnectionHandler<G, H> {
    type Route = Box<dyn FastPathCall>;
    type FastPathFuture =
        Map<FastPathCallFuture, fn(FastPathResponse<GrpcBody>) -> FastPathResponse<Self::Body>>;
    type CallFuture = UnwrapInfallible<ServiceResponseFuture<G, H>>;
    type Body = Either<GrpcBody, H::Body>;

    fn route(&self, head: &Request<()>) -> Option<Self::Route> {
        self.services.route_fast_path(self.protocols, head)
    }

    fn is_get(call: &Self::Route) -> bool {
        call.is_get()
    }

    fn is_keep_alive(head: &Request<()>) -> bool {
        matches!(
            head.uri().path(),
            "/etcdserverpb.Lease/LeaseKeepAlive"
                | "/v3/lease/keepalive"
                | "/v3beta/lease/keepalive"
        )
    }

    fn refuse_gets(&self, call: &Self::Route, count: usize) -> HeaderMap {
        call.record_refused(count as u64);
        let refusal = Status::from(Overload::Deadline.into_error_for(count as u64));
        refusal.into_http::<()>().into_parts().0.headers
    }

    fn parse_timeout(value: &[u8]) -> Option<Duration> {
        parse_timeout(value)
    }

    fn call_fast_path(
        &self,
        call: &Self::Route,
        timeout: Option<Duration>,
        message: Bytes,
    ) -> Self::FastPathFuture {
        drop(self.pending_guard.take());
        call.start(&self.peer, timeout, message).map(|answer| match answer {
            FastPathResponse::Message(message) => FastPathResponse::Message(message),
            FastPathResponse::Response(response) => {
                FastPathResponse::Response(response.map(Either::Left))
            }
        })
    }

    fn call(&self, request: Request<kvd_http2::Body>) -> Self::CallFuture {
        drop(self.pending_guard.take());
        let mut request = request.map(RequestBody::Http2);
        request.extensions_mut().insert(self.peer.clone());
        UnwrapInfallible(self.services.serve(self.protocols, request))
    }

    fn wait_for_memory_pressure(&self, bytes: usize) -> kvd_http2::MemoryPressureSignal {
        let Some(budget) = &self.budget else {
            return Box::pin(std::future::pending());
        };
        let resources = budget.reclaimer.for_client(&self.peer);
        Box::pin(resources.reclaimed(Resource::Memory(bytes as u64)).map(drop))
    }

    fn is_memory_low(&self) -> bool {
        self.budget.as_ref().is_some_and(|it| it.was_short())
    }

    fn may_buffer(&mut self, is_large_unary_call: bool, bytes: usize) -> bool {
        let Some(budget) = &self.budget else {
            return true;
        };
        self.buffers[usize::from(is_large_unary_call)]
            .get_or_insert_with(|| Buffers::new(budget, is_large_unary_call))
            .may_hold(bytes as u64)
    }

    fn release_reserved_memory(&mut self) {
        self.buffers = [None, None];
    }

    fn record_unstarted_call(&self, call: &Self::Route) {
        call.record_unstarted(&self.peer);
    }

    fn record_shed_stream(&self) {
        Overload::Streams.record();
    }
}

/// Unwraps the result of a future that cannot fail.
pub(super) struct UnwrapInfallible<F>(F);

impl<F, T> Future for UnwrapInfallible<F>
where
    F: Future<Output = Result<T, std::convert::Infallible>> + Unpin,
{
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        match ready!(Pin::new(&mut self.0).poll(context)) {
            Ok(value) => Poll::Ready(value),
            Err(never) => match never {},
        }
    }
}
