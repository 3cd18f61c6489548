//! Snapshot: streams the store as an etcd snapshot file, without a copy on the disk.
//!
//! ```text
//!   wait for memory ─► compute the layout ─► a task reads a chunk ─► the client, as it has room
//! ```
//!
//! No compaction can remove records during a download, so the member may
//! [cancel](kvd_member::admission::reclaim) it if space runs short.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/maintenance.go`.

use std::time::Instant;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use kvd_api::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kvd_base::tasks;
use kvd_member::admission::budget::{PAGE_MAX, Purpose};
use kvd_member::admission::reclaim::{Resource, slices};
use kvd_member::replica::off_thread::{run_long_read, unfinished};
use kvd_state::apply::storage_version;
use kvd_state::datadir::snapshot::Export;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::call::Call;
use super::leader_check::Replies;
use super::rate_limit::throttle_replies;
use crate::error::{Error, Result};

/// Bytes of the database file per response message.
const PIECE_BYTES: usize = 32 << 10;
/// Typical size of one read from the store, in bytes, used as its cost in the fair queue.
const CHUNK_BYTES: u64 = 1 << 20;

pub(crate) async fn snapshot(call: Call, _: SnapshotRequest) -> Result<Replies<SnapshotResponse>> {
    let member = &call.member;
    // During a migration, require only that the initial copy is complete. Allow a snapshot even if the copy
    // no longer matches the source cluster, because this may be the only place that still has the data.
    call.features.migration.check_has_copy()?;
    let client = call.client();
    let reservation = member.budget.reserve(client, Purpose::Page, PAGE_MAX).await?;
    let (sender, receiver) = mpsc::channel(1);
    let (export, sender) = member
        .scan(move |store| {
            let export = Export::plan(store.content()?, || !sender.is_closed())?;
            Ok((export, sender))
        })
        .await?;
    // `remaining_bytes` does not include the checksum that follows the database.
    let mut remaining_bytes = export.database_bytes();
    let version = storage_version(&member.store);
    let sending = tasks::spawn(send(call.clone(), export, sender));
    let failure = sending.map(|sent| stream::iter(sent.map_err(unfinished).flatten().err()));
    let failure = failure.flatten_stream().map(|error| Err(error.into()));
    let pieces = ReceiverStream::new(receiver).flat_map(|chunk| slices(chunk, PIECE_BYTES));
    let messages = pieces.map(move |blob| {
        let _until_sent = &reservation;
        remaining_bytes = remaining_bytes.saturating_sub(blob.len() as u64);
        Ok(SnapshotResponse { header: None, remaining_bytes, blob, version: version.clone() })
    });
    let messages = messages.chain(failure).boxed();
    let replies = call.resources().items(PAGE_MAX, messages, |it| it.blob.len());
    Ok(throttle_replies(call.meter, replies))
}

/// Sends the chunks of `export`. Fails if the member cancels the snapshot to let a compaction proceed.
async fn send(call: Call, export: Export, sender: mpsc::Sender<Bytes>) -> Result<()> {
    let started = Instant::now();
    let total_bytes = export.database_bytes();
    tracing::info!(total_bytes, "sending database snapshot to client");
    let reclaimed = call.resources().reclaimed(Resource::Snapshot);
    let sent = tokio::select! {
        sent = send_chunks(&call, export, sender) => sent,
        error = reclaimed => return Err(Error::Peer(Box::new(error))),
    };
    if let Err(error) = sent {
        tracing::warn!(total_bytes, %error, "a snapshot download was interrupted");
        return Err(Error::Backup(format!("the snapshot download is incomplete: {error}")));
    }
    let took = started.elapsed();
    call.member.metrics.backend_snapshot.observe(took.as_secs_f64());
    tracing::info!(
        total_bytes,
        ?took,
        storage_version = storage_version(&call.member.store),
        "successfully sent database snapshot to client"
    );
    Ok(())
}

async fn send_chunks(call: &Call, mut export: Export, sender: mpsc::Sender<Bytes>) -> Result<()> {
    // The client has left if the channel is closed.
    while let Ok(room) = sender.reserve().await {
        let (Some(chunk), rest) =
            run_long_read(call.client(), CHUNK_BYTES, move || Ok((export.next_chunk()?, export)))
                .await?
        else {
            return Ok(());
        };
        room.send(chunk);
        export = rest;
    }
    Err(Error::Backup("the client went away".to_owned()))
}
