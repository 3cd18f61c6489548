//! Converts one call's messages between JSON and protobuf, within the member's memory budget.
//!
//! A small message is converted inline. A large one needs a memory reservation and moves to a worker thread,
//! because the connection's thread may also run consensus.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header;
use kvd_api::call::PeerInfo;
use kvd_api::error::internal;
use kvd_api::unread::attach_guard;
use prost_reflect::MessageDescriptor;
use tokio::sync::oneshot;
use tonic::Status;

use crate::call::{MemoryReservation, Rpcs, Stage};
use crate::error::{Error, Result};
use crate::json;

/// Largest text or message that is converted on the thread of the connection, in bytes.
pub(crate) const INLINE_BYTES_MAX: usize = 16 * 1024;
/// A response above this size may be aborted if the client stops reading it while memory is short.
pub(crate) const RECLAIMABLE_BYTES_MIN: usize = 64 * 1024;
/// A request is in memory three times: as JSON, as a protobuf message and as a Raft command.
pub(crate) const MEMORY_PER_JSON_BYTE: u64 = 3;
/// The estimated memory that one JSON value occupies while it is decoded, in bytes.
const MEMORY_PER_JSON_VALUE: u64 = 128;

/// Converts messages for one client, and charges the memory to that client.
#[derive(Clone)]
pub(crate) struct Transcoder {
    pub(crate) rpcs: Arc<dyn Rpcs>,
    pub(crate) peer: PeerInfo,
    pub(crate) max_message_bytes: usize,
}

impl Transcoder {
    /// Reserves memory for a request with `bytes` of JSON, waiting if necessary.
    ///
    /// Fails like [`Rpcs::reserve`].
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<MemoryReservation> {
        let bytes = bytes as u64 * MEMORY_PER_JSON_BYTE;
        Ok(self.rpcs.reserve(&self.peer, Stage::Reading, bytes).await?)
    }

    /// Converts one JSON request of type `input` to protobuf. The result inherits the memory reservation of
    /// `text`.
    ///
    /// Fails with [`Error::BadJson`] or [`Error::MessageTooLarge`], or like [`Rpcs::reserve`].
    pub(crate) async fn decode(&self, input: &MessageDescriptor, text: Bytes) -> Result<Bytes> {
        let message = if text.len() <= INLINE_BYTES_MAX {
            Bytes::from(json::decode(input, &text)?)
        } else {
            let value_count = text.iter().filter(|byte| matches!(byte, b',' | b'{')).count() as u64;
            let bytes = value_count * MEMORY_PER_JSON_VALUE;
            let reservation = self.rpcs.reserve(&self.peer, Stage::Decoding, bytes).await?;
            let input = input.clone();
            let length = text.len();
            let decode = move || -> Result<Bytes> {
                let _reservation_guard = reservation;
                Ok(attach_guard(json::decode(&input, &text)?, text))
            };
            run_long(&*self.rpcs, &self.peer, length as u64, decode).await??
        };
        if message.len() > self.max_message_bytes {
            return Err(Error::MessageTooLarge {
                size: message.len(),
                max: self.max_message_bytes,
            });
        }
        Ok(message)
    }

    /// Converts a `message` of type `output` to JSON, wrapped in `before` and `after`. The result keeps the
    /// message alive, because the message's memory reservation also covers the JSON.
    ///
    /// Fails with [`Error::BadReply`].
    pub(crate) async fn encode(
        &self,
        output: &MessageDescriptor,
        message: Bytes,
        [before, after]: [&'static str; 2],
    ) -> Result<Bytes> {
        let output = output.clone();
        self.convert(message, move |message| {
            let mut text = Vec::with_capacity(message.len() * 2 + 16);
            text.extend_from_slice(before.as_bytes());
            json::long::encode(&output, message.clone(), &mut text)?;
            text.extend_from_slice(after.as_bytes());
            Ok(attach_guard(text, message))
        })
        .await?
    }

    /// Runs `work` on a message: inline if the message is small, and otherwise on a worker thread.
    ///
    /// Fails like [`Rpcs::run_long`].
    pub(crate) async fn convert<T: Send + 'static>(
        &self,
        message: Bytes,
        work: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> Result<T> {
        if message.len() <= INLINE_BYTES_MAX {
            return Ok(work(message));
        }
        Ok(run_long(&*self.rpcs, &self.peer, message.len() as u64, || work(message)).await?)
    }

    /// Builds a response with this body. A large body may be aborted if the client stops reading while memory
    /// is short.
    pub(crate) fn respond(&self, body: Bytes) -> Response {
        let length = body.len();
        let mut response = Response::new(if length <= RECLAIMABLE_BYTES_MIN {
            Body::from(body)
        } else {
            Body::from_stream(self.rpcs.reclaimable(&self.peer, body))
        });
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
        response
    }
}

/// Runs `work`, which processes `bytes`, through [`Rpcs::run_long`], and returns its result.
pub(crate) async fn run_long<T: Send + 'static>(
    rpcs: &dyn Rpcs,
    peer: &PeerInfo,
    bytes: u64,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::result::Result<T, Status> {
    let (sender, result) = oneshot::channel();
    // Ignore a failed send, which only means that the caller is no longer waiting.
    let work = Box::new(move || drop(sender.send(work())));
    rpcs.run_long(peer, bytes, work).await?;
    result.await.map_err(|_| {
        internal("the task that converts between JSON and protobuf ended without a result")
    })
}
