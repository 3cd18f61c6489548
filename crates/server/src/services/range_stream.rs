//! RangeStream: returns a range in chunks, each about as large as the largest request.
//!
//! The first chunk has 10 keys. The number doubles after a chunk smaller than half of `--max-request-bytes`,
//! and halves after one larger than twice that. Small pairs therefore soon come by the thousand, and 1 MB
//! pairs one or two at a time. If large pairs follow many small ones, the index reveals their lengths before
//! they are read, and the chunk is shortened.
//!
//! All chunks show the store at one revision. The last chunk has the header, the count and `more`. While the
//! connection sends one chunk, only the next is read ahead.
//!
//! The stream pins that revision, so a compaction waits for it unless the pin is
//! [reclaimed](kvd_member::admission::reclaim).
//!
//! Source: etcd `server/etcdserver/v3_server.go`, `rangeStream`.

use std::sync::Arc;

use futures_util::stream;
use kvd_api::pb::etcdserverpb::{RangeRequest, RangeStreamResponse, ResponseHeader};
use kvd_api::wire::RangeResponse;
use kvd_base::tasks;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{Purpose, Reservation};
use kvd_member::admission::reclaim::{ClientResources, Reclaimable, Resource};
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

const FIRST_CHUNK_KEYS: i64 = 10;

/// A chunk that would exceed this multiple of the target size is read again with fewer pairs.
const TOO_LONG: usize = 16;

/// Streams the response to a validated `request`. Fails if its revision is compacted or in the future. The
/// stream fails if the caller loses permission to read the range.
pub(crate) fn stream(
    call: &Call,
    held: Held,
    reservation: Reservation,
    request: RangeRequest,
) -> Result<Replies<RangeStreamResponse>> {
    let member = Arc::clone(&call.member);
    let client = call.client();
    let cursor =
        Cursor::new(&member.store, &call.resources(), request, member.config.request_bytes_max)?;
    let read =
        move |cursor| tasks::spawn(read_chunk(Arc::clone(&member), held.clone(), client, cursor));
    let first = read(cursor);
    Ok(Box::pin(stream::try_unfold(Some(first), move |reading| {
        let _until_sent = &reservation;
        let read = read.clone();
        async move {
            let Some(reading) = reading else {
                return Ok::<_, Status>(None);
            };
            let (chunk, cursor) =
                reading.await.map_err(|error| Error::Internal(error.to_string()))??;
            let response = RangeStreamResponse { range_response: Some(chunk) };
            Ok(Some((response, cursor.map(read))))
        }
    })))
}

/// Like [`stream()`], for the gateway, whose clients may be many browsers on slow links. Chunks are small,
/// and each is read only after the previous one has been sent, so a stream holds little memory.
pub(crate) fn stream_on_demand(
    call: &Call,
    held: Held,
    request: RangeRequest,
) -> Result<Replies<RangeStreamResponse>> {
    let member = Arc::clone(&call.member);
    let client = call.client();
    let chunk_bytes = limits::SHORT_RESPONSE_BYTES.min(member.config.request_bytes_max);
    let cursor = Cursor::new(&member.store, &call.resources(), request, chunk_bytes)?;
    let next = move |(cursor, previous_reservation): (Option<Cursor>, Option<Reservation>)| {
        drop(previous_reservation);
        let member = Arc::clone(&member);
        let held = held.clone();
        async move {
            let Some(cursor) = cursor else {
                return Ok::<_, Status>(None);
            };
            let (bytes, cursor) = read_off_thread(&member.store, client, |_| cursor.fit()).await?;
            let mut reservation = None;
            if bytes > limits::SHORT_RESPONSE_BYTES as u64 {
                let memory = bytes * limits::JSON_RESPONSE_FACTOR;
                reservation = Some(
                    member.budget.reserve(client, Purpose::of_response(memory), memory).await?,
                );
            }
            let (chunk, cursor) = read_chunk(member, held, client, cursor).await?;
            let response = RangeStreamResponse { range_response: Some(chunk) };
            Ok(Some((response, (cursor, reservation))))
        }
    };
    Ok(Box::pin(stream::try_unfold((Some(cursor), None), next)))
}

/// Checks the caller's permission and reads the next chunk. The returned cursor is `None` after the last
/// chunk.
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

/// Tracks the progress of a RangeStream through its range.
struct Cursor {
    /// The unread part of the range. Its `limit` is the number of keys in the next chunk.
    request: RangeRequest,
    /// The client's limit on the total number of keys.
    limit: i64,
    /// Keys returned so far.
    sent: i64,
    /// The store's revision when the stream began, for the response header.
    revision: i64,
    pin: Reclaimable<Pin>,
    /// Target size of a chunk, in bytes.
    chunk_bytes: usize,
}

impl Cursor {
    fn new(
        store: &Store,
        resources: &ClientResources,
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
            pin: resources.register(Resource::History(pin.revision()), pin),
            chunk_bytes,
        })
    }

    /// Halves the number of keys in the next chunk until the chunk is near the target size or has a single
    /// key. Returns the chunk's size in bytes.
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

    /// Reads the next chunk's pairs, halving their number as long as the chunk would be far too large.
    fn read(&mut self, pin: &Pin) -> Result<RangeResponse> {
        loop {
            let is_one = self.request.limit <= 1;
            let bounds = RangeOptions {
                // Do not count all remaining keys: doing that for every chunk would take quadratic time.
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

    /// Reads the next chunk. The returned cursor is `None` after the last chunk.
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
