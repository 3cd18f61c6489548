//! Routes each request on the client port to the handler of its RPC.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream;
use http::{HeaderMap, Request, Response};
use http_body::Body as HttpBody;
use kvd_api::call::PeerInfo;
use kvd_api::error::unimplemented;
use kvd_api::{ETCD_PROTO_DESCRIPTORS, HEALTH_AND_KVD_DESCRIPTORS};
use kvd_http2::FastPathResponse;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{Purpose, Reservation};
use kvd_member::admission::reclaim::ClientResources;
use kvd_member::replica::off_thread::transcode;
use kvd_telemetry::audit::PendingRecord;
use kvd_telemetry::traces::Tracer;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::Service;

use super::count::UndecodedCall;
use super::head::{Head, Host, RANGE, timeout_from};
use super::rpcs::Rpcs;
use super::streams::{self, Opening};
use super::unary::{self, BoxError, Route};
use crate::error::{Error, Result};
use crate::features::Features;
use crate::services::call::Requests;
use crate::services::leader_check::Replies;

struct Port {
    host: Arc<Host>,
    rpcs: Rpcs,
    /// The fallback, which serves gRPC reflection and rejects unknown RPCs.
    others: Routes,
}

/// All gRPC services of the client port, as a tower service. It is cheap to clone, and always ready.
#[derive(Clone)]
pub struct ClientPort(Arc<Port>);

/// A unary RPC with its headers already parsed, reusable for calls that differ only in their timeout.
pub struct UnaryCalls(Arc<Route>);

impl ClientPort {
    /// Fails only if the built-in service descriptors for gRPC reflection cannot be decoded.
    pub fn new(features: &Arc<Features>, tracer: Option<Tracer>) -> Result<ClientPort> {
        let member = &features.member;
        let v1 = configure_reflection().build_v1();
        let mut others = Routes::builder();
        others.add_service(v1.map_err(explain_unreadable)?);
        let v1alpha = configure_reflection().build_v1alpha();
        others.add_service(v1alpha.map_err(explain_unreadable)?);
        Ok(ClientPort(Arc::new(Port {
            host: Arc::new(Host {
                member: Arc::clone(member),
                features: Arc::clone(features),
                tracer,
            }),
            rpcs: Rpcs::new(&member.metrics),
            others: others.routes().prepare(),
        })))
    }

    /// Prepares calls that have the path and headers of `head`. Returns `None` unless the RPC is unary.
    pub fn unary(&self, head: &Request<()>) -> Option<UnaryCalls> {
        let route = self.route(head.uri().path(), head.headers())?;
        Some(UnaryCalls(Arc::new(route)))
    }

    /// Calls the RPC at `path` in process with encoded messages, for the gateway. Each reply holds its memory
    /// reservation until it is dropped.
    pub fn pass(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: PeerInfo,
        messages: Requests<Bytes>,
    ) -> BoxFuture<'static, Result<Replies<Bytes>, Status>> {
        if let Some(route) = self.route(path, headers) {
            let timeout = timeout_from(headers);
            return Box::pin(async move { route.pass(peer, timeout, messages).await });
        }
        match self.opening(path, headers, peer) {
            Some((opening, handler)) => (handler.pass)(opening, messages),
            None => Box::pin(ready(Err(unimplemented(path)))),
        }
    }

    /// Reserves memory for a request that the client at `peer` sends through the gateway. Fails with `too
    /// many requests` if none is free in time.
    pub fn reserve(
        &self,
        peer: &PeerInfo,
        kind: Purpose,
        bytes: u64,
    ) -> BoxFuture<'static, Result<Reservation, Status>> {
        let budget = Arc::clone(&self.0.host.member.budget);
        let client = ClientId::new(None, peer);
        Box::pin(async move { Ok(budget.reserve(client, kind, bytes).await?) })
    }

    pub fn resources(&self, peer: &PeerInfo) -> ClientResources {
        self.0.host.member.budget.reclaimer.for_client(peer)
    }

    /// Runs `work`, which processes about `bytes` bytes, on another thread, queued fairly between clients.
    /// Fails if `work` panics.
    pub fn run_long(
        &self,
        peer: &PeerInfo,
        bytes: u64,
        work: Box<dyn FnOnce() + Send>,
    ) -> BoxFuture<'static, Result<(), Status>> {
        let running = transcode(ClientId::new(None, peer), bytes, move || {
            work();
            Ok(())
        });
        Box::pin(async move { Ok(running.await?) })
    }

    fn route(&self, path: &str, headers: &HeaderMap) -> Option<Route> {
        let (rpc, handler) = self.0.rpcs.unary.get(path)?;
        Some(Route {
            host: Arc::clone(&self.0.host),
            head: Head::new(&self.0.host.member.metrics, rpc, headers),
            handler: Arc::clone(handler),
        })
    }

    fn opening(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: PeerInfo,
    ) -> Option<(Opening, &streams::Handler)> {
        let (rpc, handler) = self.0.rpcs.streams.get(path)?;
        let opening = Opening {
            host: Arc::clone(&self.0.host),
            head: Head::new(&self.0.host.member.metrics, rpc, headers),
            timeout: timeout_from(headers),
            peer,
        };
        Some((opening, handler))
    }
}

fn configure_reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(ETCD_PROTO_DESCRIPTORS)
        .register_encoded_file_descriptor_set(HEALTH_AND_KVD_DESCRIPTORS)
}

fn explain_unreadable(error: tonic_reflection::server::Error) -> Error {
    Error::Internal(format!("the service descriptors cannot be read: {error}"))
}

impl UnaryCalls {
    /// Handles a call whose whole `body` has already arrived, which avoids the cost of a body stream.
    pub fn call(
        &self,
        peer: &PeerInfo,
        timeout: Option<Duration>,
        body: Bytes,
    ) -> BoxFuture<'static, FastPathResponse<Body>> {
        let route = Arc::clone(&self.0);
        let peer = peer.clone();
        let message = route.arrived(&peer, body);
        Box::pin(async move { route.reply(peer, timeout, message).await })
    }

    /// Returns true if the RPC is `Range`.
    pub fn is_get(&self) -> bool {
        self.0.head.rpc.path == RANGE
    }

    /// Counts for `kvctl top` a call that was cancelled or refused before it began.
    pub fn count_unstarted(&self, peer: &PeerInfo) {
        if let Some(call) = UndecodedCall::new(&self.0.host, &self.0.head, peer) {
            call.count_as_failed();
        }
    }

    /// Counts in the gRPC metrics the calls that were refused before they began.
    pub fn count_refused(&self, count: u64) {
        self.0.head.rpc.counters.count_refused(count);
    }
}

impl<B> Service<Request<B>> for ClientPort
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let peer = request.extensions_mut().remove::<PeerInfo>().unwrap_or_default();
        let path = request.uri().path();
        let headers = request.headers();
        if let Some(route) = self.route(path, headers) {
            let timeout = timeout_from(headers);
            let message = route.arriving(&peer, request.into_body());
            return Box::pin(async move {
                Ok(match route.reply(peer, timeout, message).await {
                    FastPathResponse::Message(message) => {
                        unary::whole(None, stream::iter([Ok(message.into_bytes())]))
                    }
                    FastPathResponse::Response(response) => response,
                })
            });
        }
        if let Some((opening, handler)) = self.opening(path, headers, peer.clone()) {
            let response = (handler.respond)(opening, Body::new(request.into_body()));
            return Box::pin(response.map(Ok));
        }
        let mut line = PendingRecord::begin(&self.0.host.member.audit, path.to_owned(), &peer);
        let response = self.0.others.clone().call(request);
        Box::pin(async move {
            let response = response.await?;
            if let Some(line) = &mut line {
                let status = Status::from_header_map(response.headers());
                line.set_grpc_code(status.map_or(Code::Ok, |status| status.code()));
            }
            Ok(response)
        })
    }
}
