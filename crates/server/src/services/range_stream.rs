//! RangeStream: returns a range in chunks, each about as large as the largest request.
//!
//! The first chunk has 10 keys. After a chunk below half of `--max-request-bytes` the number
//! doubles, and after one above twice of that it halves. So small pairs soon come by the thousand,
//! and pairs of a megabyte one or two at a time. Large pairs after many small ones would make a chunk
//! that is far too long; the index knows their lengths, so fewer of them are read.
//!
//! All chunks show the store at one revision. The last chunk has the header, the count and `more`. The next
//! chunk is read while the connection sends one, and none after it.
//!
//! That revision is a [loan](kvd_member::admission::loans), so a compaction does not end the stream.
//!
//! Source: etcd `server/etcdserver/v3_server.go`, `rangeStream`.

use std::sync::Arc;

use futures_util::stream;
use kvd_api::pb::etcdserverpb::{RangeRequest, RangeStreamResponse, ResponseHeader};
use kvd_api::wire::RangeResponse;
use kvd_base::tasks;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{Share, Use};
use kvd_member::admission::loans::{Lender, Loan, Resource};
use kvd_member::limits;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::read_off_thread;
use kvd_mvcc::{Pin, RangeOptions, Store};
use kvd_state::apply;
use kvd_state::auth::Held;
use prost::Message;
use tonic::Status;

use super::call::Call;
use super::leader_check::Replies;
use crate::error::{Error, Result};

/// Keys in the first chunk.
const FIRST_CHUNK_KEYS: i64 = 10;

/// Size of a chunk above which fewer pairs are read, relative to the wanted size.
const TOO_LONG: usize = 16;

/// Streams the answer to a checked `request`. Ends if the caller loses the permission to read the
/// range.
///
/// Errors: the revision is compacted, or in the future.
pub(crate) fn stream(
    call: &Call,
    held: Held,
    share: Share,
    request: RangeRequest,
) -> Result<Replies<RangeStreamResponse>> {
    let member = Arc::clone(&call.member);
    let client = call.client();
    let cursor =
        Cursor::new(&member.store, &call.lender(), request, member.config.request_bytes_max)?;
    let read =
        move |cursor| tasks::spawn(read_chunk(Arc::clone(&member), held.clone(), client, cursor));
    let first = read(cursor);
    Ok(Box::pin(stream::try_unfold(Some(first), move |reading| {
        let _until_sent = &share;
        let read = read.clone();
        async move {
            let Some(reading) = reading else {
                return Ok::<_, Status>(None);
            };
            let read_to_end = reading.await.map_err(|error| Error::Internal(error.to_string()))?;
            let (chunk, cursor) = read_to_end?;
            let response = RangeStreamResponse { range_response: Some(chunk) };
            Ok(Some((response, cursor.map(read))))
        }
    })))
}

/// Does the same for the gateway, whose clients may be many browsers on slow links. The chunks are small, and
/// each one is read only when the previous one has been sent, so a stream holds little memory.
pub(crate) fn stream_on_demand(
    call: &Call,
    held: Held,
    request: RangeRequest,
) -> Result<Replies<RangeStreamResponse>> {
    let member = Arc::clone(&call.member);
    let client = call.client();
    let chunk_bytes = limits::SHORT_ANSWER_BYTES.min(member.config.request_bytes_max);
    let cursor = Cursor::new(&member.store, &call.lender(), request, chunk_bytes)?;
    let next = move |(cursor, previous_share): (Option<Cursor>, Option<Share>)| {
        drop(previous_share);
        let member = Arc::clone(&member);
        let held = held.clone();
        async move {
            let Some(cursor) = cursor else {
                return Ok::<_, Status>(None);
            };
            let (bytes, cursor) = read_off_thread(&member.store, client, |_| cursor.fit()).await?;
            let mut share = None;
            if bytes > limits::SHORT_ANSWER_BYTES as u64 {
                let memory = bytes * limits::JSON_ANSWER_FACTOR;
                share = Some(member.budget.share(client, Use::of_answer(memory), memory).await?);
            }
            let (chunk, cursor) = read_chunk(member, held, client, cursor).await?;
            let response = RangeStreamResponse { range_response: Some(chunk) };
            Ok(Some((response, (cursor, share))))
        }
    };
    Ok(Box::pin(stream::try_unfold((Some(cursor), None), next)))
}

/// Reads the next chunk. Returns no cursor with the last one.
async fn read_chunk(
    member: Arc<MemberContext>,
    held: Held,
    client: ClientId,
    cursor: Cursor,
) -> Result<(RangeResponse, Option<Cursor>)> {
    let Cursor { request, .. } = &cursor;
    held.check(&member.auth, &request.key, &request.range_end)?;
    let (mut chunk, cursor) = read_off_thread(&member.store, client, |_| cursor.chunk()).await?;
    if let Some(header) = &mut chunk.header {
        *header = member.header(header.revision);
    }
    Ok((chunk, cursor))
}

/// The state of a streamed range.
struct Cursor {
    /// The rest of the range. Its limit is that of the next chunk.
    request: RangeRequest,
    /// Limit of the whole range.
    limit: i64,
    /// Number of sent keys.
    sent: i64,
    /// The store's revision at the start.
    revision: i64,
    pin: Loan<Pin>,
    /// Wanted size of a chunk in bytes.
    chunk_bytes: usize,
}

impl Cursor {
    fn new(
        store: &Store,
        lender: &Lender,
        mut request: RangeRequest,
        chunk_bytes: usize,
    ) -> Result<Cursor> {
        let pin = store.pin(request.revision)?;
        let revision = if request.revision > 0 { store.current_revision() } else { pin.revision() };
        let limit = if request.limit > 0 { request.limit } else { i64::MAX };
        request.limit = if request.count_only { 0 } else { FIRST_CHUNK_KEYS.min(limit) };
        Ok(Cursor {
            request,
            limit,
            sent: 0,
            revision,
            pin: lender.lend(Resource::History(pin.revision()), pin),
            chunk_bytes,
        })
    }

    /// Lowers the limit until the next chunk is near the wanted size or has one pair. Returns its size.
    fn fit(mut self) -> Result<(u64, Cursor)> {
        if self.request.count_only {
            return Ok((0, self));
        }
        let pin = self.pin.get()?;
        loop {
            let request = &self.request;
            let options = RangeOptions {
                limit: usize::try_from(request.limit).unwrap_or(usize::MAX),
                ..RangeOptions::default()
            };
            let size = pin.measure(&request.key, &request.range_end, &options)?;
            let bytes = apply::pair_bytes(request, size);
            if request.limit <= 1 || bytes <= self.chunk_bytes as u64 * 2 {
                return Ok((bytes, self));
            }
            self.request.limit /= 2;
        }
    }

    /// Reads the next pairs. Lowers the limit if they are much larger than those before.
    fn read(&mut self, pin: &Pin) -> Result<RangeResponse> {
        loop {
            let is_one = self.request.limit <= 1;
            let bounds = RangeOptions {
                // Counting the rest for each chunk would take quadratic time.
                count_max: 1,
                bytes_max: if is_one { 0 } else { self.chunk_bytes * TOO_LONG },
                ..RangeOptions::default()
            };
            match apply::range_within(pin, &self.request, bounds) {
                Err(kvd_mvcc::Error::TooLong) => self.request.limit /= 2,
                read => return Ok(read?),
            }
        }
    }

    /// Reads the next chunk. Returns no cursor with the last one.
    fn chunk(mut self) -> Result<(RangeResponse, Option<Cursor>)> {
        let pin = self.pin.get()?;
        let header = Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() });
        if self.request.count_only {
            let counted = apply::range(&pin, &self.request)?;
            return Ok((RangeResponse { header, ..counted }, None));
        }
        let mut chunk = self.read(&pin)?;
        chunk.header = None;
        self.sent += i64::try_from(chunk.kvs.len()).unwrap_or(i64::MAX);
        let next_key = match chunk.kvs.last() {
            Some(last) if chunk.more => Some(apply::key_after(last)?),
            _ => None,
        };
        chunk.count = 0;
        match next_key {
            Some(next_key) if self.sent < self.limit => {
                chunk.more = false;
                self.request.limit =
                    next_limit(self.request.limit, chunk.encoded_len(), self.chunk_bytes)
                        .min(self.limit - self.sent);
                self.request.key = next_key;
                Ok((chunk, Some(self)))
            }
            next_key => {
                chunk.header = header;
                chunk.count = self.sent;
                if let Some(next_key) = next_key {
                    self.request.key = next_key;
                    self.request.count_only = true;
                    chunk.count += apply::range(&pin, &self.request)?.count;
                }
                Ok((chunk, None))
            }
        }
    }
}

fn next_limit(limit: i64, chunk_bytes: usize, wanted_bytes: usize) -> i64 {
    if chunk_bytes < wanted_bytes / 2 {
        limit.saturating_mul(2)
    } else if chunk_bytes > wanted_bytes.saturating_mul(2) {
        (limit / 2).max(1)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests;
