//! Lays out a long answer of the KV service, before its pairs are read.
//!
//! Each nested message begins with its length. The index knows the lengths of all pairs, so the bytes around
//! the pairs can be written first:
//!
//! ```text
//!   header, op( range( header ─ pairs ─ count ) ), op( delete( header, deleted ─ pairs ) )
//! ```

use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{DeleteRangeResponse, RangeRequest, ResponseHeader, TxnResponse};
use kvd_api::wire::RangeResponse;
use kvd_member::admission::budget::Share;
use kvd_member::limits;
use kvd_member::replica::off_thread::in_turn;
use kvd_mvcc::{Hold, ListOptions, Listing, LongRange, Store};
use kvd_state::apply::{self, Deferred};
use prost::Message;

use super::long::{Pieces, begin_field, cuts, field_length, read_lent};
use crate::error::Result;
use crate::services::call::Call;

/// Number of pieces that are encoded before the connection needs them.
pub(crate) const AHEAD: usize = 2;

/// Numbers of fields in `rpc.proto`.
mod field {
    pub(super) const KVS: u32 = 2;
    pub(super) const PREV_KV: u32 = 2;
    pub(super) const PREV_KVS: u32 = 3;
    pub(super) const RESPONSES: u32 = 3;
    pub(super) const RESPONSE_RANGE: u32 = 1;
    pub(super) const RESPONSE_PUT: u32 = 2;
    pub(super) const RESPONSE_DELETE_RANGE: u32 = 3;
    pub(super) const RESPONSE_TXN: u32 = 4;
}

/// A piece of a message.
enum Part {
    Encoded(Vec<u8>),
    /// Pairs in memory, with the number of their field.
    Read(u32, Vec<Bytes>),
    /// Pairs in the store.
    Unread(u32, Arc<LongRange>, Range<usize>),
}

/// A message whose pairs are not encoded.
#[derive(Default)]
pub(crate) struct Layout {
    /// The parts with their lengths.
    parts: Vec<(Part, usize)>,
    length: usize,
    holds: Vec<Hold>,
}

/// The pairs of a range, with the other fields of its response.
struct Listed {
    response: RangeResponse,
    unread: Option<LongRange>,
}

impl Listed {
    fn new(listing: Listing, limit: usize) -> Listed {
        let (kvs, count, unread) = match listing {
            Listing::Whole(whole) => (whole.kvs, whole.count, None),
            Listing::Long(long) => (Vec::new(), long.count, Some(long)),
        };
        let response =
            RangeResponse { header: None, kvs, more: limit > 0 && count > limit as i64, count };
        Listed { response, unread }
    }

    fn of(response: RangeResponse) -> Listed {
        let unread = None;
        Listed { response, unread }
    }

    fn deferred(Deferred { request, pin, .. }: Deferred) -> Result<Listed> {
        if !apply::is_plain(&request) {
            return Ok(Listed::of(apply::range(&pin, &request)?));
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let listing = pin.list(&request.key, &request.range_end, limit)?;
        Ok(Listed::new(listing, limit))
    }
}

/// The reads that a response lacks, in the order of its operations.
struct Gaps {
    reads: Peekable<vec::IntoIter<Deferred>>,
    /// The number of the next operation.
    op: usize,
}

impl Gaps {
    fn new(reads: Vec<Deferred>) -> Gaps {
        let reads = reads.into_iter().peekable();
        Gaps { reads, op: 0 }
    }

    /// Returns the pairs that the next operation lacks.
    fn next(&mut self) -> Result<Option<Listed>> {
        let read = self.reads.next_if(|read| read.op == self.op);
        self.op += 1;
        read.map(Listed::deferred).transpose()
    }
}

/// These functions visit the index, and read pairs that must be sorted. Call them from a thread that may
/// block.
impl Layout {
    /// Lays out the response to a range. `header` completes the header of a revision.
    ///
    /// Errors: those of the range.
    pub(crate) fn of_range(
        store: &Store,
        request: &RangeRequest,
        header: impl FnOnce(i64) -> ResponseHeader,
    ) -> Result<Layout> {
        let (mut listed, revision) = if apply::is_plain(request) {
            let options = ListOptions {
                revision: request.revision,
                limit: usize::try_from(request.limit).unwrap_or(0),
                whole_bytes: 0,
            };
            let listing = store.list(&request.key, &request.range_end, &options)?;
            let revision = match &listing {
                Listing::Whole(whole) => whole.revision,
                Listing::Long(long) => long.revision,
            };
            (Listed::new(listing, options.limit), revision)
        } else {
            let response = apply::range(store, request)?;
            let revision = response.header.map_or(0, |header| header.revision);
            (Listed::of(response), revision)
        };
        listed.response.header = Some(header(revision));
        Ok(Layout::range(listed))
    }

    /// Lays out the response to a deletion.
    ///
    /// Errors: faults of the store.
    pub(crate) fn of_delete(
        response: &DeleteRangeResponse,
        reads: Vec<Deferred>,
    ) -> Result<Layout> {
        Ok(Layout::write(response, field::PREV_KVS, Gaps::new(reads).next()?))
    }

    /// Lays out the response to a transaction.
    ///
    /// Errors: faults of the store.
    pub(crate) fn of_txn(response: TxnResponse, reads: Vec<Deferred>) -> Result<Layout> {
        Layout::txn(response, &mut Gaps::new(reads))
    }

    fn txn(mut txn: TxnResponse, gaps: &mut Gaps) -> Result<Layout> {
        let ops = std::mem::take(&mut txn.responses);
        let mut layout = Layout::default();
        layout.push_encoded(txn.encode_to_vec());
        for op in ops {
            let listed = gaps.next()?;
            let mut nested = Layout::default();
            match op.response {
                Some(Response::ResponseRange(range)) => {
                    let header = range.header;
                    let mut listed = listed.unwrap_or(Listed::of(range));
                    listed.response.header = header;
                    nested.push_field(field::RESPONSE_RANGE, Layout::range(listed));
                }
                Some(Response::ResponsePut(put)) => {
                    let put = Layout::write(&put, field::PREV_KV, listed);
                    nested.push_field(field::RESPONSE_PUT, put);
                }
                Some(Response::ResponseDeleteRange(delete)) => {
                    let delete = Layout::write(&delete, field::PREV_KVS, listed);
                    nested.push_field(field::RESPONSE_DELETE_RANGE, delete);
                }
                Some(Response::ResponseTxn(txn)) => {
                    nested.push_field(field::RESPONSE_TXN, Layout::txn(txn, gaps)?);
                }
                None => {}
            }
            layout.push_field(field::RESPONSES, nested);
        }
        Ok(layout)
    }

    fn range(mut listed: Listed) -> Layout {
        let first =
            RangeResponse { header: listed.response.header.take(), ..RangeResponse::default() };
        let mut layout = Layout::default();
        layout.push_encoded(first.encode_to_vec());
        layout.push_pairs(field::KVS, &mut listed);
        layout.push_encoded(listed.response.encode_to_vec());
        layout
    }

    /// Lays out the response to a write, whose last field has the previous pairs.
    fn write(response: &impl Message, number: u32, previous: Option<Listed>) -> Layout {
        let mut layout = Layout::default();
        layout.push_encoded(response.encode_to_vec());
        if let Some(mut previous) = previous {
            layout.push_pairs(number, &mut previous);
        }
        layout
    }

    fn push(&mut self, part: Part, length: usize) {
        self.length += length;
        match (self.parts.last_mut(), part) {
            (Some((Part::Encoded(last), last_length)), Part::Encoded(more)) => {
                last.extend(more);
                *last_length += length;
            }
            (_, part) => self.parts.push((part, length)),
        }
    }

    fn push_encoded(&mut self, encoded: Vec<u8>) {
        let length = encoded.len();
        self.push(Part::Encoded(encoded), length);
    }

    fn push_field(&mut self, number: u32, content: Layout) {
        let mut beginning = Vec::new();
        begin_field(number, content.length, &mut beginning);
        self.push_encoded(beginning);
        self.holds.extend(content.holds);
        for (part, length) in content.parts {
            self.push(part, length);
        }
    }

    /// Takes the pairs out of `listed`.
    fn push_pairs(&mut self, number: u32, listed: &mut Listed) {
        let pairs = std::mem::take(&mut listed.response.kvs);
        let pieces = cuts(pairs.iter().map(Bytes::len), limits::PIECE_BYTES);
        let mut pairs = pairs.into_iter();
        for places in pieces {
            let piece: Vec<Bytes> = pairs.by_ref().take(places.len()).collect();
            let length = piece.iter().map(|pair| field_length(pair.len())).sum();
            self.push(Part::Read(number, piece), length);
        }
        let Some(mut long) = listed.unread.take() else {
            return;
        };
        self.holds.extend(long.hold.take());
        let long = Arc::new(long);
        let lengths = long.lengths.iter().map(|length| *length as usize);
        for places in cuts(lengths, limits::PIECE_BYTES) {
            let lengths = long.lengths[places.clone()].iter();
            let length = lengths.map(|length| field_length(*length as usize)).sum();
            self.push(Part::Unread(number, Arc::clone(&long), places), length);
        }
    }

    /// Returns the message. Its pieces are read and encoded in the turns of the caller.
    ///
    /// Errors: those of [`Pieces::new`].
    pub(crate) fn pieces(self, call: &Call, share: Option<Share>) -> Result<Pieces> {
        let client = call.client();
        let history = Arc::new(call.lender().history(self.holds));
        let pieces = stream::iter(self.parts).map(move |(part, length)| {
            let history = Arc::clone(&history);
            async move {
                match part {
                    Part::Encoded(encoded) => Ok(encoded.into()),
                    part => {
                        let reading = in_turn(client, length as u64, move || part.encode(length));
                        read_lent(&history, reading.await)
                    }
                }
            }
        });
        Pieces::new(self.length as u64, pieces.buffered(AHEAD), share)
    }
}

impl Part {
    /// Returns the bytes. Each pair is copied once, to its final place.
    fn encode(self, length: usize) -> Result<Bytes> {
        let mut message = Vec::with_capacity(length);
        match self {
            Part::Encoded(encoded) => message = encoded,
            Part::Read(number, pairs) => {
                for pair in pairs {
                    begin_field(number, pair.len(), &mut message);
                    message.extend_from_slice(&pair);
                }
            }
            Part::Unread(number, long, places) => {
                let mut starts = Vec::with_capacity(places.len());
                for length in &long.lengths[places.clone()] {
                    begin_field(number, *length as usize, &mut message);
                    starts.push(message.len());
                    message.resize(message.len() + *length as usize, 0);
                }
                let first = places.start;
                long.read(places, |place, pair| {
                    message[starts[place - first]..][..pair.len()].copy_from_slice(pair);
                })?;
            }
        }
        Ok(message.into())
    }
}
