//! Reads the gRPC messages in the body of a request.
//!
//! Memory for a large message is reserved before it is read. Until then, HTTP/2 flow control holds the client
//! back. The reservation lives as long as the message, so a stream holds no memory between messages.

use std::io::Read;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use flate2::bufread::GzDecoder;
use futures_util::stream::{self, StreamExt};
use http_body_util::BodyExt;
use kvd_api::call::{GRPC_PREFIX_BYTES, PeerInfo};
use kvd_api::error::{internal, message_too_long};
use kvd_api::unread::REQUEST_UPLOAD_STEPS;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{Budget, Purpose, Reservation};
use kvd_member::admission::reclaim::{ClientResources, Resource};
use kvd_member::limits::SHORT_REQUEST_BYTES;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::transcode;
use tonic::body::Body;
use tonic::{Code, Status};

use super::head::Head;
use crate::services::call::Requests;

/// A request reserves this many times its size in memory, because it is copied into a Raft proposal.
const COPIES: usize = 2;
/// After reading this many bytes, the reader yields so that other streams can run.
const WORK_MAX: usize = 256 * 1024;
/// A fixed cost per message, in bytes, that counts towards `WORK_MAX`, so that tiny messages also cause a
/// yield.
const MESSAGE_WORK: usize = 1024;

struct Reader {
    body: Body,
    /// Bytes that have arrived but have not been consumed yet.
    rest: Bytes,
    budget: Arc<Budget>,
    resources: ClientResources,
    client: ClientId,
    /// Maximum size of a message, in bytes.
    limit: usize,
    has_encoding: bool,
    work: usize,
}

/// Returns the uncompressed messages in a `body`.
pub(super) fn messages(
    member: &MemberContext,
    head: &Head,
    peer: &PeerInfo,
    body: Body,
) -> Requests<Bytes> {
    let reader = Reader {
        body,
        rest: Bytes::new(),
        budget: Arc::clone(&member.budget),
        resources: member.budget.reclaimer.for_client(peer),
        client: head.client(&member.auth, &member.raft, peer),
        limit: member.config.message_bytes_max(),
        has_encoding: head.encoding.is_some(),
        work: 0,
    };
    let messages = stream::try_unfold(reader, |mut reader| async move {
        Ok(reader.message().await?.map(|message| (message, reader)))
    });
    messages.boxed()
}

impl Reader {
    async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        if self.work >= WORK_MAX {
            self.work = 0;
            tokio::task::yield_now().await;
        }
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = self.bytes(GRPC_PREFIX_BYTES).await?;
        let flag = prefix.get_u8();
        let length = prefix.get_u32() as usize;
        self.check(flag, length)?;
        self.work += MESSAGE_WORK + length;
        if flag == 1 || length > SHORT_REQUEST_BYTES {
            return Box::pin(self.long_message(flag == 1, length)).await.map(Some);
        }
        self.bytes(length).await.map(Some)
    }

    fn check(&self, flag: u8, length: usize) -> Result<(), Status> {
        match flag {
            1 if !self.has_encoding => Err(internal(
                "protocol error: received message with compressed-flag but no grpc-encoding was specified",
            )),
            2.. => Err(internal(format!(
                "protocol error: received message with invalid compression flag: {flag} (valid flags are 0 \
                 and 1), while sending request"
            ))),
            _ if length > self.limit => Err(message_too_long(Some(length), self.limit)),
            _ => Ok(()),
        }
    }

    async fn long_message(&mut self, is_compressed: bool, length: usize) -> Result<Bytes, Status> {
        if !is_compressed {
            let reservation = self.reserve(length * COPIES).await?;
            return Ok(reservation.attach(self.bytes(length).await?));
        }
        let mut packed = None;
        if length <= SHORT_REQUEST_BYTES {
            self.work += SHORT_REQUEST_BYTES;
            let short = packed.insert(self.bytes(length).await?);
            if let Some(message) = inflate(short, SHORT_REQUEST_BYTES.min(self.limit))? {
                return Ok(message.into());
            }
        }
        // Reserve memory for the compressed and the decompressed message at once. Holding one reservation
        // while waiting for another could deadlock.
        let limit = self.limit;
        let reservation = self.reserve(length + self.limit).await?;
        let packed = match packed {
            Some(packed) => packed,
            None => self.bytes(length).await?,
        };
        let message = transcode(self.client, limit as u64, move || Ok(inflate(&packed, limit)))
            .await??
            .ok_or_else(|| message_too_long(None, limit))?;
        drop(reservation);
        let bytes = (message.len() * COPIES) as u64;
        Ok((self.budget.force(self.client, Purpose::Request, bytes)).attach(message))
    }

    fn reserve(&self, bytes: usize) -> impl Future<Output = Result<Reservation, Status>> + use<> {
        let budget = Arc::clone(&self.budget);
        let client = self.client;
        async move { Ok(budget.reserve(client, Purpose::Request, bytes as u64).await?) }
    }

    /// Reads exactly `length` bytes. Fails if the client sends too slowly while the member is short of
    /// memory.
    async fn bytes(&mut self, length: usize) -> Result<Bytes, Status> {
        if self.rest.len() >= length {
            return Ok(self.rest.split_to(length));
        }
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let end =
                length.min(bytes.len() + SHORT_REQUEST_BYTES.max(length / REQUEST_UPLOAD_STEPS));
            let memory = Resource::Memory((length * COPIES) as u64);
            let reclaimed = Box::pin(self.resources.clone().reclaimed(memory));
            tokio::select! {
                biased;
                read = self.read_up_to(end, &mut bytes) => read?,
                error = reclaimed => return Err(error),
            }
        }
        Ok(bytes.into())
    }

    async fn read_up_to(&mut self, end: usize, bytes: &mut Vec<u8>) -> Result<(), Status> {
        while bytes.len() < end {
            if !self.fill().await? {
                return Err(internal("Unexpected EOF decoding stream."));
            }
            let count = self.rest.len().min(end - bytes.len());
            bytes.extend_from_slice(&self.rest.split_to(count));
        }
        Ok(())
    }

    /// Waits until there are unread bytes. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            // Drop the consumed buffer before waiting: even an empty `Bytes` slice would keep it allocated.
            self.rest = Bytes::new();
            match self.body.frame().await {
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                Some(Err(status)) if status.code() != Code::Cancelled => return Err(status),
                Some(Err(_)) | None => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// Decompresses a message. Returns `None` if it has more than `limit` bytes.
fn inflate(packed: &[u8], limit: usize) -> Result<Option<Vec<u8>>, Status> {
    let mut message = Vec::new();
    let mut decoder = GzDecoder::new(packed).take(limit as u64 + 1);
    match decoder.read_to_end(&mut message) {
        Ok(length) => Ok((length <= limit).then_some(message)),
        Err(error) => Err(internal(format!("Error decompressing: {error}, while sending request"))),
    }
}
