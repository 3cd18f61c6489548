//! Converts the messages of one call between JSON and protobuf, within the member's bounds.
//!
//! A short message is converted at once. A long one takes a memory reservation, and leaves the thread of the
//! connection, which may be that of consensus.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header;
use kvd_api::call::PeerInfo;
use kvd_api::error::internal;
use kvd_api::unread::keeping;
use prost_reflect::MessageDescriptor;
use tokio::sync::oneshot;
use tonic::Status;

use crate::call::{Reserved, Rpcs, Stage};
use crate::error::{Error, Result};
use crate::json;

/// Largest text or message that is converted on the thread of the connection, in bytes.
pub(crate) const SHORT_BYTES: usize = 16 * 1024;
/// Size of a text above which a client that does not read it may lose it, in bytes.
pub(crate) const LONG_BYTES: usize = 64 * 1024;
/// Memory that a request takes relative to its JSON: the text, the message and the command.
pub(crate) const COPIES: u64 = 3;
/// Memory that a value takes while it is decoded, in bytes.
const VALUE_BYTES: u64 = 128;

/// Converts for one client.
#[derive(Clone)]
pub(crate) struct Transcoder {
    pub(crate) rpcs: Arc<dyn Rpcs>,
    pub(crate) peer: PeerInfo,
    pub(crate) max_message_bytes: usize,
}

impl Transcoder {
    /// Waits for the memory for a request with `bytes` of JSON.
    ///
    /// Fails like [`Rpcs::reserve`].
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Reserved> {
        let bytes = bytes as u64 * COPIES;
        Ok(self.rpcs.reserve(&self.peer, Stage::Reading, bytes).await?)
    }

    /// Reads one JSON request of type `input`. Returns the encoded message, which keeps what `text` keeps.
    ///
    /// Fails with [`Error::BadJson`] or [`Error::MessageTooLarge`], or like [`Rpcs::reserve`].
    pub(crate) async fn decode(&self, input: &MessageDescriptor, text: Bytes) -> Result<Bytes> {
        let message = if text.len() <= SHORT_BYTES {
            Bytes::from(json::decode(input, &text)?)
        } else {
            let values = text.iter().filter(|byte| matches!(byte, b',' | b'{')).count() as u64;
            let bytes = values * VALUE_BYTES;
            let reservation = self.rpcs.reserve(&self.peer, Stage::Decoding, bytes).await?;
            let input = input.clone();
            let length = text.len();
            let decode = move || -> Result<Bytes> {
                let _until_decoded = reservation;
                Ok(keeping(json::decode(&input, &text)?, text))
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

    /// Writes a `message` of type `output` as JSON between two texts. A long result keeps the message,
    /// because that holds the memory for both.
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
            Ok(keeping(text, message))
        })
        .await?
    }

    /// Runs `work` on a message, and leaves the thread of the connection if that is long.
    ///
    /// Fails like [`Rpcs::run_long`].
    pub(crate) async fn convert<T: Send + 'static>(
        &self,
        message: Bytes,
        work: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> Result<T> {
        if message.len() <= SHORT_BYTES {
            return Ok(work(message));
        }
        Ok(run_long(&*self.rpcs, &self.peer, message.len() as u64, || work(message)).await?)
    }

    /// Returns a response with this body. A client that does not read a long one may lose it.
    pub(crate) fn respond(&self, body: Bytes) -> Response {
        let length = body.len();
        let mut response = Response::new(if length <= LONG_BYTES {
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
    // The caller may have given up.
    let work = Box::new(move || drop(sender.send(work())));
    rpcs.run_long(peer, bytes, work).await?;
    result.await.map_err(|_| {
        internal("the task that converts between JSON and protobuf ended without a result")
    })
}
