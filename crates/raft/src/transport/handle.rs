//! The way of the application's calls to a peer.

use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Error, channel::ResponseFuture};
use tower::Service;

use super::client::Peer;

/// A channel to the application's services on a peer's port. It names the sender in each call, and uses the
/// connection for forwarded requests.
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

    /// Returns the handle once the peer has accepted this member. Released versions answer some calls of
    /// members that they otherwise refuse.
    ///
    /// Errors: the refusal, or the failure to ask.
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
