//! Encodes large responses in pieces, away from the threads that serve connections.
//!
//! If a connection's thread encoded a large message, its other clients would have to wait, and a 1 GiB
//! response would be in memory twice. A large response is therefore sent in [`Pieces`]:
//!
//! ```text
//!   header ─ pairs ─ pairs ─ … ─ more, count
//!            └ encoded while earlier pairs are sent
//! ```
//!
//! This works because protobuf decoders merge concatenated messages. Such a response is never compressed.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use kvd_api::call::grpc_prefix;
use kvd_api::error::WireError;
use kvd_api::unread::{ResponseStream, attach_guard};
use kvd_member::admission::budget::Reservation;
use kvd_member::admission::reclaim::{ClientResources, Reclaimable};
use kvd_member::limits;
use kvd_mvcc::Hold;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::error::{Error, Result};

/// A service's response: a complete message, or a large one that is produced in pieces.
pub(crate) enum Payload<M> {
    /// A message that the connection's thread encodes, with the reservation to hold until it is sent.
    Whole(M, Option<Reservation>),
    /// A message that is encoded while it is sent.
    Long(Pieces),
}

/// A large response message of known length, whose bytes are produced while it is sent.
pub(crate) struct Pieces {
    /// Total size of the encoded message, in bytes.
    pub(crate) length: u64,
    pieces: BoxStream<'static, Result<Bytes>>,
    /// Held until the message has been sent.
    reservation: Option<Reservation>,
}

impl<M: Message + Default> Payload<M> {
    /// Returns the decoded message, for in-process callers such as the lock service. Fails if a piece cannot
    /// be read.
    pub(crate) async fn message(self) -> Result<M> {
        match self {
            Payload::Whole(message, _) => Ok(message),
            Payload::Long(pieces) => M::decode(&pieces.whole().await?[..]).map_err(|error| {
                Error::Internal(format!("cannot decode an internal response: {error}"))
            }),
        }
    }
}

impl Pieces {
    /// `pieces` must add up to `length` bytes. Fails if that is too long for a gRPC message.
    pub(crate) fn new(
        length: u64,
        pieces: impl Stream<Item = Result<Bytes>> + Send + 'static,
        reservation: Option<Reservation>,
    ) -> Result<Pieces> {
        grpc_prefix(length).ok_or(WireError::AnswerTooLong)?;
        Ok(Pieces { length, pieces: pieces.boxed(), reservation })
    }

    /// Streams the gRPC prefix and the pieces. The member may reclaim the stream's memory if the client is
    /// slow. A short message is one item, so that it is sent in as few frames as possible.
    pub(crate) fn framed(self, resources: &ClientResources) -> ResponseStream<Bytes> {
        let piece = self.length.min(limits::EVENTS_PIECE_BYTES as u64);
        let memory = self.reservation.as_ref().map_or(piece, Reservation::bytes);
        let prefix = grpc_prefix(self.length).map(|prefix| Ok(Bytes::from_owner(prefix)));
        let is_short = self.length <= limits::SHORT_RESPONSE_BYTES as u64;
        let mut framed = stream::iter(prefix).chain(self.unframed()).boxed();
        if is_short {
            framed = stream::once(framed.try_collect()).map_ok(BytesMut::freeze).boxed();
        }
        resources.bytes(memory, framed.err_into().boxed())
    }

    /// Streams the pieces without a gRPC prefix. The stream holds the memory reservation.
    pub(crate) fn unframed(self) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let Pieces { pieces, reservation, .. } = self;
        pieces.inspect(move |_| {
            let _until_sent = &reservation;
        })
    }

    /// Collects all pieces into one buffer, which holds the memory reservation. Fails if a piece cannot be
    /// read.
    pub(crate) async fn whole(mut self) -> Result<Bytes> {
        let mut whole = BytesMut::with_capacity(usize::try_from(self.length).unwrap_or(0));
        while let Some(piece) = self.pieces.try_next().await? {
            whole.extend_from_slice(&piece);
            drop(piece);
            // Yield, because the next piece may be ready at once and this loop would hog the thread.
            tokio::task::yield_now().await;
        }
        Ok(attach_guard(whole, self.reservation))
    }
}

/// Returns `read`, but replaces its error if the member has released the old revisions in `history` because
/// the client was slow. The new error tells the client that cause.
pub(crate) fn explain_reclaimed<T>(history: &Reclaimable<Vec<Hold>>, read: Result<T>) -> Result<T> {
    read.map_err(|error| history.get().err().unwrap_or(error))
}

/// Groups consecutive fields of the given `lengths` into pieces of up to `most` bytes, and returns each
/// piece's range of positions. A larger field gets a piece to itself.
pub(crate) fn cuts(lengths: impl Iterator<Item = usize>, most: usize) -> Vec<Range<usize>> {
    let mut cuts: Vec<Range<usize>> = Vec::new();
    let mut bytes = 0;
    for (position, length) in lengths.enumerate() {
        bytes += length;
        match cuts.last_mut() {
            Some(piece) if bytes <= most => piece.end = position + 1,
            _ => {
                cuts.push(position..position + 1);
                bytes = length;
            }
        }
    }
    cuts
}

/// Returns the encoded size of a protobuf field with `content` bytes. The field number must be below 16.
pub(crate) fn field_length(content: usize) -> usize {
    1 + encoded_len_varint(content as u64) + content
}

/// Writes the tag and length of a protobuf field with `content` bytes.
pub(crate) fn begin_field(number: u32, content: usize, message: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, message);
    encode_varint(content as u64, message);
}
