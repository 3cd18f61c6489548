//! Reads the gRPC messages in the body of a request.
//!
//! A long message gets a share of the memory before it is read. Until then the window of its stream holds the
//! client back. The message keeps the share, and a stream keeps nothing between its messages.

use std::io::Read;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use flate2::bufread::GzDecoder;
use futures_util::stream::{self, StreamExt};
use http_body_util::BodyExt;
use kvd_api::call::{PREFIX_BYTES, PeerInfo};
use kvd_api::error::{internal, message_too_long};
use kvd_api::unread::UPLOAD_STEPS;
use kvd_member::admission::ClientId;
use kvd_member::admission::budget::{Budget, Share, Use};
use kvd_member::admission::loans::{Lender, Resource};
use kvd_member::limits::SHORT_REQUEST_BYTES;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::transcode;
use tonic::body::Body;
use tonic::{Code, Status};

use super::head::Head;
use crate::services::call::Requests;

/// Memory that a request takes relative to its size, because it is copied into a command.
const COPIES: usize = 2;
/// Work after which other streams get their turn, in bytes.
const WORK_MAX: usize = 256 * 1024;
/// Work for a message besides its bytes.
const MESSAGE_WORK: usize = 1024;

struct Reader {
    body: Body,
    /// Bytes that have arrived and are not read.
    rest: Bytes,
    budget: Arc<Budget>,
    lender: Lender,
    client: ClientId,
    /// Maximum size of a message.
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
        lender: member.budget.loans.to(peer),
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
        let mut prefix = self.bytes(PREFIX_BYTES).await?;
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
            let share = self.share(length * COPIES).await?;
            return Ok(share.attach(self.bytes(length).await?));
        }
        let mut packed = None;
        if length <= SHORT_REQUEST_BYTES {
            self.work += SHORT_REQUEST_BYTES;
            let short = packed.insert(self.bytes(length).await?);
            if let Some(message) = inflate(short, SHORT_REQUEST_BYTES.min(self.limit))? {
                return Ok(message.into());
            }
        }
        // One share for both forms, because waiting for a second one could last for ever.
        let limit = self.limit;
        let share = self.share(length + self.limit).await?;
        let packed = match packed {
            Some(packed) => packed,
            None => self.bytes(length).await?,
        };
        let inflated = transcode(self.client, limit as u64, move || Ok(inflate(&packed, limit)));
        let message = inflated.await??.ok_or_else(|| message_too_long(None, limit))?;
        drop(share);
        let bytes = (message.len() * COPIES) as u64;
        Ok((self.budget.force(self.client, Use::Request, bytes)).attach(message))
    }

    fn share(&self, bytes: usize) -> impl Future<Output = Result<Share, Status>> + use<> {
        let budget = Arc::clone(&self.budget);
        let client = self.client;
        async move { Ok(budget.share(client, Use::Request, bytes as u64).await?) }
    }

    /// Reads a part of a message.
    async fn bytes(&mut self, length: usize) -> Result<Bytes, Status> {
        if self.rest.len() >= length {
            return Ok(self.rest.split_to(length));
        }
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let end = length.min(bytes.len() + SHORT_REQUEST_BYTES.max(length / UPLOAD_STEPS));
            let memory = Resource::Memory((length * COPIES) as u64);
            let recalled = Box::pin(self.lender.clone().recalled(memory));
            tokio::select! {
                biased;
                read = self.read_up_to(end, &mut bytes) => read?,
                error = recalled => return Err(error),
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
            // An empty slice keeps its buffer.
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
