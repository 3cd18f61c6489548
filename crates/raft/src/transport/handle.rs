//! Lets the application call its own services on a peer.

use std::sync::Arc;
use std::task::{Context, Poll};

use kvd_api::error::{NotServingReason, peer_unavailable};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, StatusCode};
use tonic::transport::{Channel, Error, channel::ResponseFuture};
use tower::Service;
use tower::util::MapResponse;

use super::client::Peer;

type ResponseMapper = fn(Response<Body>) -> Response<Body>;

/// A gRPC channel to the application's own services on a peer. It adds the cluster, sender and receiver IDs
/// to each call, and uses the same connection as the requests that are forwarded to the leader.
#[derive(Clone)]
pub struct PeerHandle {
    peer: Arc<Peer>,
    channel: Channel,
}

impl PeerHandle {
    pub(crate) fn new(peer: Arc<Peer>) -> PeerHandle {
        let channel = peer.forward.channel();
        PeerHandle { peer, channel }
    }

    /// Returns the handle once the peer has accepted a probe from this member. This is needed because older
    /// releases serve some calls even for members that they otherwise refuse.
    ///
    /// Fails if the peer refuses this member or cannot be reached.
    pub async fn accepted(self) -> Result<PeerHandle, Status> {
        if !self.peer.is_connected() {
            self.peer.probe(0).await?;
        }
        Ok(self)
    }

    /// Returns true if the peer answers probes quickly, so neither its process nor its distance is to blame
    /// for a call that times out.
    pub fn is_prompt(&self) -> bool {
        self.peer.is_prompt()
    }

    /// Returns true if connections that carry large messages keep stalling, while probes get through.
    pub fn keeps_stalling(&self) -> bool {
        self.peer.keeps_stalling()
    }

    /// Returns what the latest attempts to connect reveal about a peer that does not respond, if anything.
    pub fn connection_failure(&self) -> Option<String> {
        self.peer.connection_failure()
    }

    /// Returns a channel that reports HTTP status 404 as [`NotServingReason::NotJoined`], because a peer port
    /// serves no gRPC until its member has joined. Use it only for a service that every release has.
    pub fn report_not_joined(self) -> MapResponse<PeerHandle, ResponseMapper> {
        MapResponse::new(self, replace_not_found as ResponseMapper)
    }
}

fn replace_not_found(response: Response<Body>) -> Response<Body> {
    if response.status() == StatusCode::NOT_FOUND {
        return peer_unavailable(NotServingReason::NotJoined.message()).into_http();
    }
    response
}

impl Service<Request<Body>> for PeerHandle {
    type Response = Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        request.headers_mut().extend(self.peer.metadata.current().into_headers());
        self.channel.call(request)
    }
}
