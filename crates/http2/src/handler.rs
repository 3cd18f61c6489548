//! The services behind a connection.

use std::future::Future;
use std::pin::Pin;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body as HttpBody;

use crate::body::Body;

/// The response to a short call.
pub enum Quick<B> {
    /// A gRPC message with its prefix. The connection adds the headers and trailers of a successful call.
    Message(Bytes),
    /// Any other response, such as an error or a long or compressed message.
    Response(Response<B>),
}

/// The wait until the process wants memory back.
pub type Reclaim = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Answers the requests of one connection.
///
/// Its futures are polled by the task of the connection, so none may block.
pub trait Handler {
    /// Facts about a head that short calls need. Requests that repeat the head share them.
    type Route;
    /// The response to a short call.
    type Quick: Future<Output = Quick<Self::Body>> + Unpin;
    /// The reply to any other request.
    type Reply: Future<Output = Response<Self::Body>> + Unpin;
    /// The body of a reply.
    type Body: HttpBody<Data = Bytes> + Unpin;

    /// Returns the facts about a head if its calls are short: one message each way. `None` sends them
    /// to [`call`](Handler::call).
    fn route(&self, head: &Request<()>) -> Option<Self::Route>;

    /// Begins a short call whose whole body has arrived.
    fn quick(&self, route: &Self::Route, body: Bytes) -> Self::Quick;

    /// Begins any other request, also a short call whose body is long.
    fn call(&self, request: Request<Body>) -> Self::Reply;

    /// Waits until the process wants so many bytes back that wait for the client.
    fn reclaimed(&self, _bytes: usize) -> Reclaim {
        Box::pin(std::future::pending())
    }

    /// Returns true if long requests should wait in their clients. It is called whenever the streams are
    /// polled.
    fn lacks_memory(&self) -> bool {
        false
    }

    /// Returns true if the connection may hold so many bytes. `is_long`: they are for a few long calls.
    fn may_hold(&mut self, _is_long: bool, _bytes: usize) -> bool {
        true
    }

    /// Forgets what the connection has asked for.
    fn release(&mut self) {}

    /// Notes that a stream was refused or ended for lack of memory.
    fn note_shed(&self) {}
}
