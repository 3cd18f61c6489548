//! Lays out a large KV response before its key-value pairs are read.
//!
//! In protobuf, each nested message begins with its length. The index knows the lengths of all pairs, so the
//! bytes around the pairs can be encoded first:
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
use kvd_api::interest::Interest;
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{DeleteRangeResponse, RangeRequest, ResponseHeader, TxnResponse};
use kvd_api::wire::RangeResponse;
use kvd_member::admission::budget::Reservation;
use kvd_member::admission::{ActiveList, QueueId};
use kvd_member::limits;
use kvd_member::replica::off_thread::{read_off_thread, run_in_task, run_long_read};
use kvd_mvcc::{Hold, ListOptions, Listing, LongRange, Store};
use kvd_state::apply::{self, Deferred};
use prost::Message;

use super::long::{Pieces, begin_field, cuts, explain_reclaimed, field_length};
use crate::error::Result;
use crate::services::call::Call;

/// How many pieces of a large response are encoded in advance, before the connection is ready to send them.
pub(crate) const AHEAD: usize = 2;
/// This many pieces of a list are read before other large lists begin. The rest shares the threads with them.
const PREFERRED_PIECES: usize = 10;

/// Protobuf field numbers from `rpc.proto`.
pub(crate) mod field {
    pub(crate) const KVS: u32 = 2;
    pub(super) const PREV_KV: u32 = 2;
    pub(super) const PREV_KVS: u32 = 3;
    pub(super) const RESPONSES: u32 = 3;
    pub(super) const RESPONSE_RANGE: u32 = 1;
    pub(super) const RESPONSE_PUT: u32 = 2;
    pub(super) const RESPONSE_DELETE_RANGE: u32 = 3;
    pub(super) const RESPONSE_TXN: u32 = 4;
}

/// A consecutive piece of the encoded response.
enum Part {
    Encoded(Vec<u8>),
    /// Encoded key-value pairs that are in memory, with their protobuf field number.
    Read(u32, Vec<Bytes>),
    /// Key-value pairs that are not read yet: their protobuf field number, the range result that they belong
    /// to, and their indexes in that result.
    Unread(u32, Arc<LongRange>, Range<usize>),
}

/// The plan of a response whose total length is known, but whose key-value pairs are encoded only when sent.
#[derive(Default)]
pub(crate) struct Layout {
    /// Each part with its encoded length in bytes.
    parts: Vec<(Part, usize)>,
    length: usize,
    holds: Vec<Hold>,
}

/// The result of a range read. Its key-value pairs are either in `response`, or left in the store to be read
/// through `unread` while the response is sent.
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

/// Matches a transaction's operations with their large reads, which were postponed when it was applied.
struct Gaps {
    reads: Peekable<vec::IntoIter<Deferred>>,
    /// The zero-based number of the transaction's next operation, counting those in nested transactions.
    op: usize,
}

impl Gaps {
    fn new(reads: Vec<Deferred>) -> Gaps {
        let reads = reads.into_iter().peekable();
        Gaps { reads, op: 0 }
    }

    /// Advances to the next operation, and runs its deferred read if it has one.
    fn next(&mut self) -> Result<Option<Listed>> {
        let read = self.reads.next_if(|read| read.op == self.op);
        self.op += 1;
        read.map(Listed::deferred).transpose()
    }
}

/// These functions walk the index, and read any pairs that must be sorted, so they must run on a thread that
/// may block.
impl Layout {
    /// Lays out the response to a range. `header` builds the response header for the revision that was read.
    /// Fails if the revision is unavailable or the store cannot be read.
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

    /// Lays out a delete response, adding the previous pairs from `reads`. Fails if the store cannot be read.
    pub(crate) fn of_delete(
        response: &DeleteRangeResponse,
        reads: Vec<Deferred>,
    ) -> Result<Layout> {
        Ok(Layout::write(response, field::PREV_KVS, Gaps::new(reads).next()?))
    }

    /// Lays out a transaction's response, adding the results of `reads`. Fails if the store cannot be read.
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

    /// Lays out a put or delete response, appending the `previous` pairs as field `number`.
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

    /// Moves the pairs of `listed` into the layout as field `number`, split into pieces.
    fn push_pairs(&mut self, number: u32, listed: &mut Listed) {
        let pairs = std::mem::take(&mut listed.response.kvs);
        let pieces = cuts(pairs.iter().map(Bytes::len), limits::PIECE_BYTES);
        let mut pairs = pairs.into_iter();
        for positions in pieces {
            let piece: Vec<Bytes> = pairs.by_ref().take(positions.len()).collect();
            let length = piece.iter().map(|pair| field_length(pair.len())).sum();
            self.push(Part::Read(number, piece), length);
        }
        let Some(mut long) = listed.unread.take() else {
            return;
        };
        self.holds.extend(long.hold.take());
        let long = Arc::new(long);
        let lengths = long.lengths.iter().map(|length| *length as usize);
        for positions in cuts(lengths, limits::PIECE_BYTES) {
            let lengths = long.lengths[positions.clone()].iter();
            let length = lengths.map(|length| field_length(*length as usize)).sum();
            self.push(Part::Unread(number, Arc::clone(&long), positions), length);
        }
    }

    /// Turns the layout into a stream whose pieces are read and encoded on the threads for long reads. The
    /// first pieces of a large `list` take a turn. Fails if the response is too long for gRPC.
    pub(crate) fn pieces(
        self,
        call: &Call,
        reservation: Option<Reservation>,
        list: Option<Arc<ActiveList>>,
    ) -> Result<Pieces> {
        let client = call.client();
        let history = Arc::new(call.resources().history(self.holds));
        // Each piece is a job for another thread, which costs far more than reading a few pairs.
        let positions = cuts(self.parts.iter().map(|(_, length)| *length), limits::PIECE_BYTES);
        let mut parts = self.parts.into_iter();
        let pieces = positions
            .into_iter()
            .map(move |positions| parts.by_ref().take(positions.len()).collect::<Vec<_>>());
        let pieces = stream::iter(pieces).enumerate().map(move |(index, mut parts)| {
            let history = Arc::clone(&history);
            let list = list.clone().filter(|_| index < PREFERRED_PIECES);
            async move {
                if let [(Part::Encoded(encoded), _)] = &mut parts[..] {
                    return Ok(std::mem::take(encoded).into());
                }
                let length = parts.iter().map(|(_, length)| length).sum();
                let turn = list.map(|list| list.resume());
                let queue = if turn.is_some() { QueueId::ListStep } else { QueueId::Connection };
                let encode = move || {
                    let _turn = turn;
                    let mut message = Vec::with_capacity(length);
                    for (part, _) in parts {
                        part.encode(&mut message)?;
                    }
                    Ok(Bytes::from(message))
                };
                let piece = run_long_read(queue(client), length as u64, encode).await;
                explain_reclaimed(&history, piece)
            }
        });
        Pieces::new(self.length as u64, pieces.buffered(AHEAD), reservation)
    }
}

/// Lays out the response to a read, and returns its pieces. A large one first waits for its
/// [turn](kvd_member::admission::ListTurns).
pub(crate) async fn begin_list(
    call: &Call,
    reservation: Option<Reservation>,
    lay_out: impl FnOnce(&Store) -> Result<Layout> + Send + 'static,
) -> Result<Pieces> {
    // Leave out the memory for JSON, which says nothing about the size of the read.
    let copies = 1 + u64::from(call.peer.gateway) * limits::JSON_RESPONSE_FACTOR;
    let bytes = reservation.as_ref().map_or(0, Reservation::bytes) / copies;
    if bytes <= limits::INLINE_RANGE_BYTES as u64 {
        let layout = read_off_thread(&call.member.store, call.client(), lay_out).await?;
        return layout.pieces(call, reservation, None);
    }
    let call = call.clone();
    let deadline = Interest::current().deadline;
    run_in_task(async move {
        let cost = bytes.min((PREFERRED_PIECES * limits::PIECE_BYTES) as u64);
        let (list, _turn) = call.member.requests.lists.begin(call.client(), cost, deadline).await;
        let queue = QueueId::ListStep(call.client());
        let store = call.member.store.clone();
        let layout = run_long_read(queue, cost, move || lay_out(&store)).await?;
        layout.pieces(&call, reservation, Some(Arc::new(list)))
    })
    .await
}

impl Part {
    /// Appends this part to `message`, copying each pair only once.
    fn encode(self, message: &mut Vec<u8>) -> Result<()> {
        match self {
            Part::Encoded(encoded) => message.extend(encoded),
            Part::Read(number, pairs) => {
                for pair in pairs {
                    begin_field(number, pair.len(), message);
                    message.extend_from_slice(&pair);
                }
            }
            Part::Unread(number, long, positions) => {
                let mut starts = Vec::with_capacity(positions.len());
                for length in &long.lengths[positions.clone()] {
                    begin_field(number, *length as usize, message);
                    starts.push(message.len());
                    message.resize(message.len() + *length as usize, 0);
                }
                let first = positions.start;
                long.read(positions, |position, pair| {
                    message[starts[position - first]..][..pair.len()].copy_from_slice(pair);
                })?;
            }
        }
        Ok(())
    }
}
