//! Encodes long answers in pieces, on threads that serve no connection.
//!
//! If the thread of a connection encoded a long message, its other clients would wait, and an answer of
//! 1 GiB would be in memory twice. So the message of a long answer is sent in [`Pieces`]:
//!
//! ```text
//!   header ─ pairs ─ pairs ─ … ─ more, count
//!            └ encoded while earlier pairs are sent
//! ```
//!
//! This works because a reader of protobuf merges messages that follow each other. Such an answer is
//! never compressed.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, TryStreamExt};
use kvd_api::call::prefix;
use kvd_api::error::WireError;
use kvd_api::unread::{Items, keeping};
use kvd_member::admission::budget::Share;
use kvd_member::admission::loans::{Lender, Loan};
use kvd_member::limits;
use kvd_mvcc::Hold;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::error::{Error, Result};

/// An answer of any length.
pub(crate) enum Answer<M> {
    /// A message that the thread of the connection encodes, with the memory that it keeps until it is sent.
    Whole(M, Option<Share>),
    /// A message that is encoded while it is sent.
    Long(Pieces),
}

/// The message of a long answer.
pub(crate) struct Pieces {
    /// Size of the message.
    pub(crate) length: u64,
    pieces: BoxStream<'static, Result<Bytes>>,
    /// Memory for the answer.
    share: Option<Share>,
}

impl<M: Message + Default> Answer<M> {
    /// Returns the message, for a service that is the client.
    ///
    /// Errors: those of reading the pieces.
    pub(crate) async fn message(self) -> Result<M> {
        match self {
            Answer::Whole(message, _) => Ok(message),
            Answer::Long(pieces) => {
                let decoded = M::decode(&pieces.whole().await?[..]);
                decoded.map_err(|error| Error::Internal(format!("an own answer: {error}")))
            }
        }
    }
}

impl Pieces {
    /// Makes a message of `length` bytes that keeps `share` until it is sent.
    ///
    /// Errors: [`WireError::AnswerTooLong`].
    pub(crate) fn new(
        length: u64,
        pieces: impl Stream<Item = Result<Bytes>> + Send + 'static,
        share: Option<Share>,
    ) -> Result<Pieces> {
        prefix(length).ok_or(WireError::AnswerTooLong)?;
        Ok(Pieces { length, pieces: pieces.boxed(), share })
    }

    /// Returns the gRPC prefix and the pieces. The stream holds the memory for them.
    pub(crate) fn framed(self, lender: &Lender) -> Items<Bytes> {
        let piece = self.length.min(limits::EVENTS_PIECE_BYTES as u64);
        let memory = self.share.as_ref().map_or(piece, Share::bytes);
        let prefix = prefix(self.length).map(|prefix| Ok(Bytes::from_owner(prefix)));
        let framed = futures_util::stream::iter(prefix).chain(self.unframed());
        lender.bytes(memory, framed.err_into().boxed())
    }

    /// Returns the pieces. The stream holds the memory for them.
    pub(crate) fn unframed(self) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let Pieces { pieces, share, .. } = self;
        pieces.inspect(move |_| {
            let _until_sent = &share;
        })
    }

    /// Returns the whole message. It holds the memory for it.
    ///
    /// Errors: those of reading the pieces.
    pub(crate) async fn whole(mut self) -> Result<Bytes> {
        let mut whole = BytesMut::with_capacity(usize::try_from(self.length).unwrap_or(0));
        while let Some(piece) = self.pieces.try_next().await? {
            whole.extend_from_slice(&piece);
            drop(piece);
            // The next piece may be ready at once.
            tokio::task::yield_now().await;
        }
        Ok(keeping(whole, self.share))
    }
}

/// Returns the result of a `read` of lent `history`. If it has failed because that was taken back, the error
/// says so.
pub(crate) fn read_lent<T>(history: &Loan<Vec<Hold>>, read: Result<T>) -> Result<T> {
    read.map_err(|error| history.get().err().unwrap_or(error))
}

/// Divides fields of these lengths into pieces of up to `most` bytes, and returns the places of each piece.
/// A longer field is a piece of its own.
pub(crate) fn cuts(lengths: impl Iterator<Item = usize>, most: usize) -> Vec<Range<usize>> {
    let mut cuts: Vec<Range<usize>> = Vec::new();
    let mut bytes = 0;
    for (place, length) in lengths.enumerate() {
        bytes += length;
        match cuts.last_mut() {
            Some(piece) if bytes <= most => piece.end = place + 1,
            _ => {
                cuts.push(place..place + 1);
                bytes = length;
            }
        }
    }
    cuts
}

/// Returns the length of a field with so many bytes of content. Its number must be below 16.
pub(crate) fn field_length(content: usize) -> usize {
    1 + encoded_len_varint(content as u64) + content
}

/// Writes the beginning of a field with so many bytes of content.
pub(crate) fn begin_field(number: u32, content: usize, message: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, message);
    encode_varint(content as u64, message);
}
