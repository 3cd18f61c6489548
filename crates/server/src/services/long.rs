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
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use kvd_api::call::prefix;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{RangeRequest, TxnResponse};
use kvd_api::wire::RangeResponse;
use kvd_mvcc::{LongRange, Store};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use tokio::sync::oneshot;

use crate::error::{Error, Result};
use crate::limits;
use crate::replica::budget::Share;
use crate::replica::context::MemberContext;
use crate::replica::off_thread::read_off_thread;
use crate::state::apply;

/// Number of the field `kvs` in a `RangeResponse`.
const KVS: u32 = 2;
/// Number of pieces that are encoded before the connection needs them.
const AHEAD: usize = 2;

/// An answer of any length.
pub(crate) enum Answer<M> {
    /// A message that the thread of the connection encodes.
    Short(M),
    /// A message that is encoded while it is sent.
    Long(Pieces),
}

/// The message of a long answer.
pub(crate) struct Pieces {
    /// Size of the message.
    pub(crate) length: u64,
    pieces: BoxStream<'static, Result<Bytes>>,
    /// Memory for the answer.
    shares: Vec<Share>,
}

impl<M> Answer<M> {
    /// Keeps the memory for the answer until it is sent. The JSON gateway needs memory for the whole answer.
    ///
    /// Errors: [`WireError::NoMemory`].
    pub(super) async fn hold(
        &mut self,
        member: &MemberContext,
        share: Share,
        for_gateway: bool,
    ) -> Result<()> {
        let Answer::Long(pieces) = self else {
            return Ok(());
        };
        pieces.shares.push(share);
        if for_gateway {
            let bytes = pieces.length.saturating_mul(limits::JSON_ANSWER_FACTOR);
            pieces.shares.push(member.budget.share(bytes).await?);
        }
        Ok(())
    }
}

impl<M: Message + Default> Answer<M> {
    /// Returns the message, for a service that is the client.
    ///
    /// Errors: those of reading the pieces.
    pub(super) async fn message(self) -> Result<M> {
        match self {
            Answer::Short(message) => Ok(message),
            Answer::Long(pieces) => {
                let decoded = M::decode(pieces.whole().await?.0);
                decoded.map_err(|error| Error::Internal(format!("an own answer: {error}")))
            }
        }
    }
}

impl Pieces {
    /// Returns the pieces. The stream holds the memory for them.
    pub(crate) fn stream(self) -> impl Stream<Item = Result<Bytes>> + Send + 'static {
        let Pieces { pieces, shares, .. } = self;
        pieces.inspect(move |_| {
            let _until_sent = &shares;
        })
    }

    /// Returns the whole message, with the memory for it.
    ///
    /// Errors: those of reading the pieces.
    pub(crate) async fn whole(self) -> Result<(Bytes, Vec<Share>)> {
        let mut whole = BytesMut::with_capacity(usize::try_from(self.length).unwrap_or(0));
        let mut pieces = self.pieces;
        while let Some(piece) = pieces.try_next().await? {
            whole.extend_from_slice(&piece);
        }
        Ok((whole.freeze(), self.shares))
    }
}

/// Returns the memory that the answer to a range takes while it is read and sent, in bytes. Reads only
/// the index.
///
/// Errors: those of the range itself.
pub(super) fn memory_for(store: &Store, request: &RangeRequest) -> Result<u64> {
    let is_plain = apply::is_plain(request);
    let limit = match is_plain {
        true => usize::try_from(request.limit).unwrap_or(0),
        false => 0,
    };
    let (key, end) = (&request.key, &request.range_end);
    let size = store.measure(key, end, request.revision, limit)?;
    let content = match request.keys_only {
        true => size.key_bytes,
        false => size.bytes,
    };
    // Only a plain range can be read while it is sent.
    let (whole, each) = match is_plain {
        true => (
            limits::WHOLE_RANGE_BYTES as u64,
            limits::LONG_ANSWER_KEY_BYTES,
        ),
        false => (u64::MAX, limits::SORTED_ANSWER_KEY_BYTES),
    };
    let pieces = (AHEAD + 1) * limits::PIECE_BYTES;
    Ok(content.min(whole) + content.min(pieces as u64) + each * size.pairs)
}

/// Answers with the result of a transaction. Encodes a long one on another thread.
pub(super) async fn txn(store: &Store, response: TxnResponse) -> Result<Answer<TxnResponse>> {
    let length = response.encoded_len();
    if length <= limits::INLINE_RANGE_BYTES {
        return Ok(Answer::Short(response));
    }
    let encode = move |_: &Store| Ok(Bytes::from(response.encode_to_vec()));
    let encoded = read_off_thread(store, encode).await?;
    in_pieces(length as u64, stream::iter([Ok(encoded)]))
}

/// Answers with `response`, whose pairs are in memory.
pub(super) fn range(store: &Store, mut response: RangeResponse) -> Result<Answer<RangeResponse>> {
    let length = response.encoded_len();
    if length <= limits::INLINE_RANGE_BYTES {
        return Ok(Answer::Short(response));
    }
    let pairs = std::mem::take(&mut response.kvs);
    let cuts = cuts(pairs.iter().map(Bytes::len));
    let mut pairs = pairs.into_iter();
    let pieces = cuts.into_iter().map(move |places| {
        let piece: Vec<Bytes> = pairs.by_ref().take(places.len()).collect();
        piece
    });
    let store = store.clone();
    let pieces = stream::iter(pieces).map(move |piece| {
        let store = store.clone();
        async move { read_off_thread(&store, move |_| Ok(encode(piece))).await }
    });
    around(response, length as u64, pieces.buffered(AHEAD))
}

/// Answers with `response` and the pairs of `long`, which are read on the way.
pub(super) fn long_range(
    store: &Store,
    response: RangeResponse,
    mut long: LongRange,
) -> Result<Answer<RangeResponse>> {
    let pairs = long.lengths.iter().map(|length| field_length(*length));
    let length = response.encoded_len() as u64 + pairs.sum::<u64>();
    // Compaction waits until the answer is sent, but not for a client that does not read.
    let (sending, sent) = oneshot::channel::<()>();
    if let Some(hold) = long.hold.take() {
        tokio::spawn(async move {
            // The result does not matter: the hold ends in any case.
            let _over = tokio::time::timeout(limits::LONG_RANGE_HOLD, sent).await;
            drop(hold);
        });
    }
    let cuts = cuts(long.lengths.iter().map(|length| *length as usize));
    let (store, long) = (store.clone(), Arc::new(long));
    let pieces = stream::iter(cuts).map(move |places| {
        let _until_sent = &sending;
        let (store, long) = (store.clone(), Arc::clone(&long));
        async move { read_off_thread(&store, move |_| read_piece(&long, places)).await }
    });
    around(response, length, pieces.buffered(AHEAD))
}

/// Divides pairs of these lengths into pieces of [`limits::PIECE_BYTES`], and returns the places of
/// each piece.
fn cuts(lengths: impl Iterator<Item = usize>) -> Vec<Range<usize>> {
    let mut cuts: Vec<Range<usize>> = Vec::new();
    let mut bytes = 0;
    for (place, length) in lengths.enumerate() {
        bytes += length;
        match cuts.last_mut() {
            Some(piece) if bytes <= limits::PIECE_BYTES => piece.end = place + 1,
            _ => {
                cuts.push(place..place + 1);
                bytes = length;
            }
        }
    }
    cuts
}

/// Returns the length of a field that has an encoded pair of this length.
fn field_length(pair: u32) -> u64 {
    1 + encoded_len_varint(pair.into()) as u64 + u64::from(pair)
}

/// Reads the pairs at `places` as a part of the message. Each is copied once, to its final place.
fn read_piece(long: &LongRange, places: Range<usize>) -> Result<Bytes> {
    let lengths = &long.lengths[places.clone()];
    let length: u64 = lengths.iter().map(|length| field_length(*length)).sum();
    let mut message = Vec::with_capacity(usize::try_from(length).unwrap_or(usize::MAX));
    let mut starts = Vec::with_capacity(lengths.len());
    for length in lengths {
        encode_key(KVS, WireType::LengthDelimited, &mut message);
        encode_varint((*length).into(), &mut message);
        starts.push(message.len());
        message.resize(message.len() + *length as usize, 0);
    }
    let first = places.start;
    long.read(places, |place, pair| {
        message[starts[place - first]..][..pair.len()].copy_from_slice(pair);
    })?;
    Ok(message.into())
}

fn encode(kvs: Vec<Bytes>) -> Bytes {
    let part = RangeResponse {
        kvs,
        ..RangeResponse::default()
    };
    part.encode_to_vec().into()
}

/// Sends the fields of `response` before and after its `pairs`.
fn around(
    mut response: RangeResponse,
    length: u64,
    pairs: impl Stream<Item = Result<Bytes>> + Send + 'static,
) -> Result<Answer<RangeResponse>> {
    let first = RangeResponse {
        header: response.header.take(),
        ..RangeResponse::default()
    };
    let part = |part: RangeResponse| stream::iter([Ok(Bytes::from(part.encode_to_vec()))]);
    in_pieces(length, part(first).chain(pairs).chain(part(response)))
}

/// Makes an answer whose message has `length` bytes and consists of the `pieces`.
///
/// Errors: [`WireError::AnswerTooLong`].
fn in_pieces<M>(
    length: u64,
    pieces: impl Stream<Item = Result<Bytes>> + Send + 'static,
) -> Result<Answer<M>> {
    prefix(length).ok_or(WireError::AnswerTooLong)?;
    Ok(Answer::Long(Pieces {
        length,
        pieces: pieces.boxed(),
        shares: Vec::new(),
    }))
}
