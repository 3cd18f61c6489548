//! Sends a snapshot, and resumes it on a new stream whenever the connection breaks.

use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::feed::{Feed, cancellation};
use super::{RESUME_WAIT, Snapshot, SnapshotData};
use crate::adapter::type_config::{TypeConfig, Vote};
use crate::limits::Purpose;
use crate::state_machine::Fault;
use crate::transport::client::{Peer, unreachable};
use crate::transport::codec;
use crate::transport::transfers::Transfer;

/// Delay after a snapshot stream breaks, before each attempt to ask the receiver where to resume.
const RESUME_PAUSE: Duration = Duration::from_millis(200);
/// The transfer fails after this many consecutive streams that deliver no new bytes.
const IDLE_STREAMS_MAX: usize = 10;

/// Streams `snapshot` to `peer` and waits until the peer has installed it.
pub(crate) async fn send(
    peer: &Arc<Peer>,
    vote: &Vote,
    snapshot: Snapshot,
) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
    let SnapshotData::Source(source) = snapshot.snapshot else {
        return Err(NetworkError::from_string("the snapshot has no content").into());
    };
    let meta = &snapshot.meta;
    let header = pb::SnapshotHeader {
        vote: Some(codec::vote_out(vote)),
        position: Some(codec::position_out(meta.last_log_id.as_ref(), &meta.last_membership)),
        size_hint: source.size_hint(),
        transfer_id: super::new_transfer_id(),
        resumes_at: None,
    };
    let (feed, reading) = Feed::start(source, peer.clone());
    let upload = Upload { peer, header, feed, transfer: Arc::default() };
    let reply = tokio::select! {
        biased;
        reply = upload.run() => reply,
        status = cancellation(peer, &reading) => Err(status),
    };
    let read = reading.await.unwrap_or_else(|error| Err(Fault::new(error.to_string())));
    match (reply, read) {
        (Ok(reply), _) => {
            let peer_vote =
                codec::vote_in(reply.vote).map_err(|error| NetworkError::new(&error))?;
            Ok(SnapshotResponse::new(codec::vote_for_reply(peer_vote, vote.leader_id)))
        }
        (Err(_), Err(fault)) => {
            tracing::error!(peer = format!("{:x}", peer.id), %fault, "cannot read a snapshot");
            Err(NetworkError::new(&fault).into())
        }
        (Err(status), Ok(())) => Err(unreachable(&status)),
    }
}

/// An outgoing snapshot transfer, which can resume after a broken connection.
struct Upload<'a> {
    peer: &'a Peer,
    header: pb::SnapshotHeader,
    feed: Feed,
    /// A guard that postpones purging the Raft log, because the peer will need the entries that follow the
    /// snapshot. It is created once the peer accepts the first chunk.
    transfer: Arc<OnceLock<Transfer>>,
}

impl Upload<'_> {
    async fn run(mut self) -> Result<pb::SnapshotReply, Status> {
        let mut idle_streams = 0;
        loop {
            let status = match self.stream().await {
                Ok(reply) => {
                    self.peer.note_response();
                    self.peer.transfers.installed();
                    return Ok(reply);
                }
                Err(status) => status,
            };
            self.peer.failed(&status);
            if self.transfer.get().is_none() || self.feed.has_lost_source() {
                return Err(status);
            }
            let offset = timeout(RESUME_WAIT, self.ask_offset()).await;
            let Some(offset) = offset.ok().flatten().filter(|at| self.feed.can_resume(*at)) else {
                return Err(status);
            };
            idle_streams = match self.header.resumes_at.replace(offset) == Some(offset) {
                true if idle_streams == IDLE_STREAMS_MAX => return Err(status),
                true => idle_streams + 1,
                false => 0,
            };
            let peer = format!("{:x}", self.peer.id);
            tracing::info!(peer, offset, "resuming the transfer of a snapshot");
        }
    }

    /// Streams the snapshot from the resume offset, and waits for the peer's reply.
    async fn stream(&mut self) -> Result<pb::SnapshotReply, Status> {
        let (parts, outgoing) = mpsc::channel(1);
        // Give the stream only a weak reference to `self.transfer`, which postpones purging the Raft log. The
        // connection may keep a broken stream alive, and that must not delay the purge.
        let begun = Arc::downgrade(&self.transfer);
        let transfers = self.peer.transfers.clone();
        let receiver = self.peer.id;
        let outgoing = ReceiverStream::new(outgoing).map(move |part| {
            if let Some(begun) = begun.upgrade() {
                begun.get_or_init(|| transfers.begin(receiver));
            }
            pb::SnapshotPart { part: Some(part) }
        });
        let mut client = self.peer.client(Purpose::Snapshot);
        let call = client.snapshot(self.peer.request(outgoing));
        let feeding = async {
            if parts.send(Part::Header(self.header.clone())).await.is_ok() {
                self.feed.send_from(self.header.resumes_at.unwrap_or(0), &parts).await;
            }
            drop(parts);
            pending().await
        };
        tokio::select! {
            biased;
            reply = call => reply.map(tonic::Response::into_inner),
            never = feeding => never,
        }
    }

    /// Asks the peer how many bytes it has received, and retries until it responds. Returns `None` if the
    /// peer no longer has the transfer, or runs a version that cannot resume.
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
