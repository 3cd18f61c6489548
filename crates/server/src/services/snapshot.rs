//! Snapshot: streams the store as an etcd snapshot file, without a copy on the disk.
//!
//! ```text
//!   wait for memory ─► compute the layout ─► a task reads a chunk ─► the client, as it has room
//! ```
//!
//! A compaction removes no records during a download, so that is a [loan](crate::admission::loans).
//!
//! Source: etcd `server/etcdserver/api/v3rpc/maintenance.go`.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use kvd_api::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kvd_base::tasks;
use kvd_state::apply::storage_version;
use kvd_state::datadir::snapshot::Export;
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio_stream::wrappers::ReceiverStream;

use super::call::Call;
use super::leader_check::Replies;
use super::rate_limit::throttle_replies;
use crate::admission::ClientId;
use crate::admission::budget::{PAGE_MAX, Share, Use};
use crate::admission::loans::Resource;
use crate::error::{Error, Result};
use crate::replica::context::MemberContext;
use crate::replica::off_thread::in_turn;

/// Bytes of the database in a message.
const PIECE_BYTES: usize = 32 << 10;
/// Most bytes that are passed on at once.
const BATCH_BYTES: usize = 1 << 20;

/// Answers Snapshot.
pub(crate) async fn snapshot(call: Call, _: SnapshotRequest) -> Result<Replies<SnapshotResponse>> {
    let member = &call.member;
    // A copy that has diverged from its source cluster may be the last one with its data.
    call.features.migration.check_has_copy()?;
    let share = member
        .budget
        .share(call.client(), Use::Page, PAGE_MAX)
        .await?;
    let (batches, receiver) = mpsc::channel(1);
    let planning = member.scan(move |store| {
        Ok((
            Export::plan(store.content()?, || !batches.is_closed())?,
            batches,
        ))
    });
    let (export, batches) = planning.await?;
    let download = Download {
        member: Arc::clone(member),
        version: storage_version(&member.store),
        remaining_bytes: export.database_bytes(),
        client: call.client(),
        batches,
        _share: share,
    };
    let recalled = call.lender().recalled(Resource::Snapshot);
    let sending = tasks::spawn(async move {
        tokio::select! {
            sent = download.send(export) => sent,
            error = recalled => Err(Error::Peer(Box::new(error))),
        }
    });
    let failure = sending.map(|sent| stream::iter(sent.map_err(unfinished).flatten().err()));
    let failure = failure.flatten_stream().map(|error| Err(error.into()));
    let messages = ReceiverStream::new(receiver).flat_map(stream::iter);
    let messages = messages.map(Ok).chain(failure).boxed();
    let replies = call.lender().items(PAGE_MAX, messages, |it| it.blob.len());
    Ok(throttle_replies(call.bill, replies))
}

fn unfinished(error: JoinError) -> Error {
    Error::Internal(format!("a snapshot did not finish: {error}"))
}

/// A snapshot on its way to the client.
struct Download {
    member: Arc<MemberContext>,
    version: String,
    /// Bytes of the database that are not sent. The hash does not count.
    remaining_bytes: u64,
    client: ClientId,
    /// Closed when the client has left.
    batches: mpsc::Sender<Vec<SnapshotResponse>>,
    _share: Share,
}

impl Download {
    async fn send(mut self, export: Export) -> Result<()> {
        let started = Instant::now();
        let total_bytes = self.remaining_bytes;
        tracing::info!(total_bytes, "sending database snapshot to client");
        if let Err(error) = self.send_chunks(export).await {
            tracing::warn!(total_bytes, %error, "a snapshot was cut off");
            return Err(Error::Backup(format!("the snapshot was cut off: {error}")));
        }
        let took = started.elapsed();
        let metrics = &self.member.metrics;
        metrics.backend_snapshot.observe(took.as_secs_f64());
        tracing::info!(
            total_bytes,
            ?took,
            storage_version = self.version,
            "successfully sent database snapshot to client"
        );
        Ok(())
    }

    async fn send_chunks(&mut self, mut export: Export) -> Result<()> {
        loop {
            let reading = in_turn(self.client, BATCH_BYTES as u64, move || {
                Ok((export.next_chunk(), export))
            });
            let chunk;
            (chunk, export) = reading.await?;
            let Some(chunk) = chunk? else {
                return Ok(());
            };
            for batch in chunk.chunks(BATCH_BYTES) {
                let pieces = batch.chunks(PIECE_BYTES);
                let messages = pieces.map(|piece| self.message(chunk.slice_ref(piece)));
                let messages = messages.collect();
                let sent = self.batches.send(messages).await;
                sent.map_err(|_| Error::Backup("the client went away".to_owned()))?;
            }
        }
    }

    fn message(&mut self, blob: Bytes) -> SnapshotResponse {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
        SnapshotResponse {
            header: None,
            remaining_bytes: self.remaining_bytes,
            blob,
            version: self.version.clone(),
        }
    }
}
