//! Reads a snapshot for a peer, and keeps its last chunks, so that a broken stream can resume.

use std::collections::VecDeque;
use std::sync::Arc;

use kvd_api::error::internal;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use kvd_base::tasks;
use tokio::sync::{Notify, mpsc};
use tonic::Status;

use crate::snapshot::progress::TransferProgress;
use crate::state_machine::{Fault, SnapshotSource};
use crate::transport::client::Peer;

/// Maximum number of chunks that have been read from the disk but not yet sent.
const CHUNKS_AHEAD: usize = 8;
/// Bytes of already sent chunks that are kept for resending after a broken connection. This exceeds what flow
/// control allows in flight, so every chunk that can have been lost is still available.
const KEPT_BYTES: u64 = 12 << 20;

/// Supplies the chunks of an outgoing snapshot, and keeps the latest ones for resending after a broken
/// connection. Dropping it releases the view of the store that the snapshot is read from.
pub(crate) struct Feed {
    unsent: mpsc::Receiver<Part>,
    /// The most recently sent chunks, kept for resending, each with its byte offset in the snapshot.
    sent: VecDeque<(u64, Part)>,
    sent_bytes: u64,
    /// Notified whenever a part is sent for the first time.
    pub(crate) progress: Arc<Notify>,
}

impl Feed {
    /// Starts reading `source` on a blocking thread. Returns the feed and that thread's task.
    pub(crate) fn start(
        source: Box<dyn SnapshotSource>,
        peer: Arc<Peer>,
    ) -> (Feed, tasks::Task<Result<(), Fault>>) {
        let (parts, unsent) = mpsc::channel(CHUNKS_AHEAD);
        let feed = Feed { unsent, sent: VecDeque::new(), sent_bytes: 0, progress: Arc::default() };
        (feed, tasks::spawn_blocking(move || read_source(source, &parts, &peer)))
    }

    /// Sends all parts from the byte `offset` onwards to `parts`. Cancelling this loses no part. Returns
    /// `None` once either side is closed.
    pub(crate) async fn send_from(
        &mut self,
        offset: u64,
        parts: &mpsc::Sender<Part>,
    ) -> Option<()> {
        for (at, part) in &self.sent {
            if *at >= offset {
                parts.send(part.clone()).await.ok()?;
            }
        }
        loop {
            let part = self.unsent.recv().await?;
            debug_assert!(
                !matches!(self.sent.back(), Some((_, Part::End(_)))),
                "the end marker must be the last part"
            );
            self.progress.notify_one();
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

    /// Returns true if reading the source stopped before the end marker, so that the transfer cannot
    /// complete.
    pub(crate) fn has_lost_source(&self) -> bool {
        let is_complete = matches!(self.sent.back(), Some((_, Part::End(_))));
        self.unsent.is_closed() && self.unsent.is_empty() && !is_complete
    }

    pub(crate) fn can_resume(&self, offset: u64) -> bool {
        offset == self.sent_bytes || self.sent.iter().any(|(at, _)| *at == offset)
    }
}

/// Waits until snapshot transfers are [cancelled](crate::Node::cancel_transfers) while the `reading` task is
/// still reading the store. Returns the error with which the transfer must fail.
pub(crate) async fn cancellation<T>(peer: &Peer, reading: &tasks::Task<T>) -> Status {
    loop {
        peer.transfers.cancelled.notified().await;
        if !reading.is_finished() {
            tracing::warn!(
                peer = format!("{:x}", peer.id),
                "cancelled a snapshot transfer, because the store or its disk is full and the \
                 transfer was blocking a compaction. The transfer will restart. If this keeps \
                 happening, raise --quota-backend-bytes, enlarge the disk or remove the member"
            );
            return internal("snapshot: the sender has cancelled the transfer");
        }
    }
}

/// Reads the snapshot into `parts`, and stops early if that channel is closed. After a fault it omits the
/// end marker, so that the receiver rejects the snapshot.
fn read_source(
    mut source: Box<dyn SnapshotSource>,
    parts: &mpsc::Sender<Part>,
    peer: &Peer,
) -> Result<(), Fault> {
    let mut progress = TransferProgress::begin("sending a snapshot", peer.id, source.size_hint());
    while let Some(chunk) = source.next_chunk()? {
        let bytes = chunk.len();
        if parts.blocking_send(Part::Chunk(chunk)).is_err() {
            return Ok(());
        }
        progress.advance(bytes);
        peer.events().snapshot_sent_bytes(peer.id, progress.bytes(), progress.total());
    }
    if parts.blocking_send(Part::End(true)).is_ok() {
        progress.complete();
    }
    Ok(())
}
