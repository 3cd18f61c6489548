//! Lets the application call its own services on a peer.

use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Error, channel::ResponseFuture};
use tower::Service;

use super::client::Peer;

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
}

impl Service<Request<Body>> for PeerHandle {
    type Response = Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        request.headers_mut().extend(self.peer.metadata.clone().into_headers());
        self.channel.call(request)
    }
}
