//! Sends a snapshot, in as many streams as it takes.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use kvd_api::error::internal;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::{RESUME_WAIT, Snapshot, SnapshotData};
use crate::limits::Purpose;
use crate::pace::Pace;
use crate::state_machine::{Fault, SnapshotSource};
use crate::transport::client::{Peer, unreachable};
use crate::transport::codec;
use crate::transport::transfers::Transfer;
use crate::type_config::{TypeConfig, Vote};

/// Maximum number of chunks between the disk and the network.
const CHUNKS_AHEAD: usize = 4;
/// Bytes of sent chunks that are kept. Flow control lets fewer be on their way, so a break loses no others.
const KEPT_BYTES: u64 = 12 << 20;
/// Time before each question for the offset.
const RESUME_PAUSE: Duration = Duration::from_millis(200);
/// Most streams in a row that bring the receiver nothing.
const FRUITLESS_MAX: usize = 10;

/// Streams `snapshot` to `peer` and waits until the peer has installed it.
pub(crate) async fn send(
    peer: &Arc<Peer>,
    vote: &Vote,
    snapshot: Snapshot,
) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
    let SnapshotData::Source(source) = snapshot.snapshot else {
        return Err(NetworkError::from_string("a snapshot without content").into());
    };
    let meta = &snapshot.meta;
    let header = pb::SnapshotHeader {
        vote: Some(codec::vote_out(vote)),
        position: Some(codec::position_out(
            meta.last_log_id.as_ref(),
            &meta.last_membership,
        )),
        size_hint: source.size_hint(),
        transfer_id: rand::random_range(1..=u64::MAX),
        resumes_at: None,
    };
    let (parts, unsent) = mpsc::channel(CHUNKS_AHEAD);
    let reader = peer.clone();
    let reading = tokio::task::spawn_blocking(move || read_source(source, &parts, &reader));
    let upload = Upload {
        peer,
        header,
        unsent,
        sent: VecDeque::new(),
        sent_bytes: 0,
        transfer: Arc::default(),
    };
    let reply = tokio::select! {
        biased;
        reply = upload.run() => reply,
        status = cancellation(peer, &reading) => Err(status),
    };
    let read = reading
        .await
        .unwrap_or_else(|error| Err(Fault::new(error.to_string())));
    match (reply, read) {
        (Ok(reply), _) => {
            let vote = codec::vote_in(reply.vote).map_err(|error| NetworkError::new(&error))?;
            Ok(SnapshotResponse::new(vote))
        }
        (Err(_), Err(fault)) => {
            tracing::error!(peer = format!("{:x}", peer.id), %fault, "cannot read a snapshot");
            Err(NetworkError::new(&fault).into())
        }
        (Err(status), Ok(())) => Err(unreachable(&status)),
    }
}

/// Waits until the transfer is [cancelled](crate::Node::cancel_transfers) while it is `reading` the snapshot.
async fn cancellation<T>(peer: &Peer, reading: &JoinHandle<T>) -> Status {
    loop {
        peer.transfers.cancelled.notified().await;
        if !reading.is_finished() {
            tracing::warn!(
                peer = format!("{:x}", peer.id),
                "cancelled the transfer of a snapshot, because the store is full and a compaction waits for \
                 it. It begins again. If that repeats, raise --quota-backend-bytes or remove the member"
            );
            return internal("snapshot: the sender has cancelled it");
        }
    }
}

/// The sender's side of a transfer.
struct Upload<'a> {
    peer: &'a Peer,
    header: pb::SnapshotHeader,
    unsent: mpsc::Receiver<Part>,
    /// The last parts, each with the bytes of all chunks before it.
    sent: VecDeque<(u64, Part)>,
    sent_bytes: u64,
    /// Set when the peer takes the first part.
    transfer: Arc<OnceLock<Transfer>>,
}

impl Upload<'_> {
    async fn run(mut self) -> Result<pb::SnapshotReply, Status> {
        let mut fruitless = 0;
        loop {
            let status = match self.stream().await {
                Ok(reply) => {
                    self.peer.answered();
                    self.peer.transfers.installed();
                    return Ok(reply);
                }
                Err(status) => status,
            };
            self.peer.failed(&status);
            if self.transfer.get().is_none() || self.has_lost_source() {
                return Err(status);
            }
            let offset = timeout(RESUME_WAIT, self.ask_offset()).await;
            let Some(offset) = offset.ok().flatten().filter(|at| self.can_resume(*at)) else {
                return Err(status);
            };
            fruitless = match self.header.resumes_at.replace(offset) == Some(offset) {
                true if fruitless == FRUITLESS_MAX => return Err(status),
                true => fruitless + 1,
                false => 0,
            };
            let peer = format!("{:x}", self.peer.id);
            tracing::info!(peer, offset, "resuming the transfer of a snapshot");
        }
    }

    /// Sends one stream, and waits for the reply.
    async fn stream(&mut self) -> Result<pb::SnapshotReply, Status> {
        let (parts, outgoing) = mpsc::channel(1);
        // The connection may keep a broken stream, which must not keep the log.
        let (begun, transfers) = (Arc::downgrade(&self.transfer), self.peer.transfers.clone());
        let outgoing = ReceiverStream::new(outgoing).map(move |part| {
            if let Some(begun) = begun.upgrade() {
                begun.get_or_init(|| transfers.begin());
            }
            pb::SnapshotPart { part: Some(part) }
        });
        let mut client = self.peer.client(Purpose::Snapshot);
        let call = client.snapshot(self.peer.request(outgoing));
        let feeding = async {
            self.feed(parts).await;
            pending().await
        };
        tokio::select! {
            biased;
            reply = call => reply.map(tonic::Response::into_inner),
            never = feeding => never,
        }
    }

    /// Passes on the header and all parts that the receiver lacks. Loses no part if it is cancelled.
    async fn feed(&mut self, parts: mpsc::Sender<Part>) -> Option<()> {
        parts.send(Part::Header(self.header.clone())).await.ok()?;
        let offset = self.header.resumes_at.unwrap_or(0);
        for (at, part) in &self.sent {
            if *at >= offset {
                parts.send(part.clone()).await.ok()?;
            }
        }
        loop {
            let part = self.unsent.recv().await?;
            self.sent.push_back((self.sent_bytes, part.clone()));
            if let Part::Chunk(chunk) = &part {
                self.sent_bytes += chunk.len() as u64;
            }
            let oldest = self.sent_bytes.saturating_sub(KEPT_BYTES);
            while self.sent.get(1).is_some_and(|(at, _)| *at < oldest) {
                self.sent.pop_front();
            }
            parts.send(part).await.ok()?;
        }
    }

    /// Returns true if the parts have ended without the checksum.
    fn has_lost_source(&self) -> bool {
        let is_complete = matches!(self.sent.back(), Some((_, Part::Crc(_))));
        self.unsent.is_closed() && self.unsent.is_empty() && !is_complete
    }

    fn can_resume(&self, offset: u64) -> bool {
        offset == self.sent_bytes || self.sent.iter().any(|(at, _)| *at == offset)
    }

    /// Asks until the peer answers. Returns `None` if it does not have the transfer, or is too old to resume.
    async fn ask_offset(&self) -> Option<u64> {
        let transfer_id = self.header.transfer_id;
        loop {
            sleep(RESUME_PAUSE).await;
            let request = self.peer.request(pb::SnapshotOffsetRequest { transfer_id });
            let mut client = self.peer.client(Purpose::Snapshot);
            match client.snapshot_offset(request).await {
                Ok(reply) => return reply.into_inner().offset,
                Err(status) if status.code() == Code::Unimplemented => return None,
                Err(status) => self.peer.failed(&status),
            }
        }
    }
}

/// Feeds the parts of a snapshot into the channel. Stops early if the receiving end is closed.
/// After a fault it leaves out the checksum, so that the receiver refuses the snapshot.
fn read_source(
    mut source: Box<dyn SnapshotSource>,
    parts: &mpsc::Sender<Part>,
    peer: &Peer,
) -> Result<(), Fault> {
    let mut pace = Pace::begin("sending a snapshot", peer.id, source.size_hint());
    let send = |part| parts.blocking_send(part).is_ok();
    let mut crc = 0;
    while let Some(chunk) = source.next_chunk()? {
        crc = crc32c::crc32c_append(crc, &chunk);
        let bytes = chunk.len();
        if !send(Part::Chunk(chunk)) {
            return Ok(());
        }
        pace.advance(bytes);
        peer.events()
            .snapshot_sent_bytes(peer.id, pace.bytes(), pace.total());
    }
    if send(Part::Crc(crc)) {
        pace.complete();
    }
    Ok(())
}
