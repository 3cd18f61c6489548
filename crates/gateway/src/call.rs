//! Calls the member's own RPCs in process, with encoded messages.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, BoxStream, StreamExt};
use http::HeaderMap;
use http::request::Parts;
use kvd_api::call::{PeerInfo, with_deadline};
use kvd_api::error::{WireError, internal};
use kvd_base::tasks;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use crate::error::Result;
use crate::{audit, metadata};

/// A stream of encoded messages, which ends after the first error.
pub type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// The member's RPCs.
pub trait Rpcs: Send + Sync + 'static {
    /// Calls the RPC at `path` on behalf of the client at `peer`. Each reply holds a memory reservation that
    /// is large enough for its JSON too, so keep the reply alive until the JSON is sent. In a stream, a large
    /// reply is split into several messages, with a [marker message](kvd_api::call::SPLIT_RESPONSE_MARKER)
    /// before and after them.
    ///
    /// Fails if the RPC fails before its first reply.
    fn call(
        &self,
        path: &str,
        metadata: HeaderMap,
        peer: PeerInfo,
        messages: Messages,
    ) -> BoxFuture<'static, Result<Messages, Status>>;

    /// Reserves `bytes` of memory for a client's request, waiting if necessary. By default there is no limit.
    ///
    /// Fails if the memory does not become available in time.
    fn reserve(
        &self,
        _peer: &PeerInfo,
        _stage: Stage,
        _bytes: u64,
    ) -> BoxFuture<'static, Result<MemoryReservation, Status>> {
        Box::pin(async { Ok(Box::new(()) as MemoryReservation) })
    }

    /// Wraps a large response in a stream that the member can abort to free its memory. That happens only if
    /// the client stops reading while memory is short. The stream then ends with an error.
    fn reclaimable(&self, peer: &PeerInfo, text: Bytes) -> Messages {
        self.reclaimable_pieces(peer, text.len(), single_message(text))
    }

    /// Like [`Rpcs::reclaimable`], for a response that is generated on demand and holds `memory` bytes until
    /// it ends.
    fn reclaimable_pieces(&self, _peer: &PeerInfo, _memory: usize, pieces: Messages) -> Messages {
        pieces
    }

    /// Completes if the member runs short of memory and wants back the `bytes` that are held for this slow
    /// client. Returns the error to send to the client.
    fn reclaimed(&self, _peer: &PeerInfo, _bytes: usize) -> BoxFuture<'static, Status> {
        Box::pin(std::future::pending())
    }

    /// Returns the error for a request that needs memory but cannot wait for it.
    fn refuse(&self) -> Status {
        WireError::NoMemory.into()
    }

    /// Runs `work`, which processes `bytes`, on a thread that serves no connection. The work first waits for
    /// a permit, which clients get in a fair order.
    ///
    /// Fails if the work does not finish.
    fn run_long(
        &self,
        _peer: &PeerInfo,
        _bytes: u64,
        work: Box<dyn FnOnce() + Send>,
    ) -> BoxFuture<'static, Result<(), Status>> {
        let task = tasks::spawn_blocking(work);
        Box::pin(async { task.await.map_err(|error| internal(error.to_string())) })
    }
}

/// A memory reservation for a request. Dropping it releases the memory.
pub type MemoryReservation = Box<dyn Send + Sync>;

/// The step of a request that needs memory.
#[derive(Clone, Copy, Debug)]
pub enum Stage {
    /// The request's JSON body is being received.
    Reading,
    /// The request's JSON is being converted to protobuf.
    Decoding,
    /// The response is being converted to JSON and sent.
    Responding,
}

/// Returns the client of an HTTP request.
pub(crate) fn peer_of(head: &Parts) -> PeerInfo {
    head.extensions.get::<PeerInfo>().cloned().unwrap_or_default()
}

/// Returns a stream with one message.
pub(crate) fn single_message(message: Bytes) -> Messages {
    stream::iter([Ok(message)]).boxed()
}

/// Calls the RPC at `path` for an HTTP request with this `head`. `deadline` also limits the time for reading
/// the replies.
///
/// Fails if the RPC fails, or with [`deadline_exceeded`](kvd_api::error::deadline_exceeded).
pub(crate) async fn call(
    rpcs: &Arc<dyn Rpcs>,
    path: &str,
    head: &Parts,
    messages: Messages,
    deadline: Option<Instant>,
) -> Result<Replies> {
    let peer = peer_of(head);
    audit::record_rpc_call();
    let call = rpcs.call(path, metadata::from_headers(&head.headers), peer, messages);
    Ok(Replies { messages: with_deadline(deadline, call).await?, deadline })
}

/// Calls a unary RPC on behalf of the client at `peer`.
///
/// Fails if the RPC fails.
pub(crate) async fn call_unary<M: Message + Default>(
    rpcs: &Arc<dyn Rpcs>,
    path: &str,
    peer: PeerInfo,
    metadata: HeaderMap,
    request: &impl Message,
) -> Result<M, Status> {
    let messages = single_message(request.encode_to_vec().into());
    let mut replies = rpcs.call(path, metadata, peer, messages).await?;
    let reply = replies
        .next()
        .await
        .unwrap_or_else(|| Err(internal("the gRPC call ended without a reply")))?;
    M::decode(reply).map_err(|error| internal(error.to_string()))
}

/// The stream of encoded replies from one RPC.
pub(crate) struct Replies {
    messages: Messages,
    deadline: Option<Instant>,
}

impl Replies {
    /// Returns the next message, or `None` after the last message of a successful call.
    ///
    /// Fails if the call fails or its deadline has passed.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        Ok(with_deadline(self.deadline, self.messages.next().map(Option::transpose)).await?)
    }
}
