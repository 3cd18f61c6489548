//! Snapshot: streams the store as an etcd snapshot file, without a copy on the disk.
//!
//! ```text
//!   wait for memory ─► compute the layout ─► a task reads a chunk ─► the client, as it has room
//! ```
//!
//! A compaction removes no records during a download, so that is a [loan](kvd_member::admission::loans).
//!
//! Source: etcd `server/etcdserver/api/v3rpc/maintenance.go`.

use std::time::Instant;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use kvd_api::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kvd_base::tasks;
use kvd_member::admission::budget::{PAGE_MAX, Use};
use kvd_member::admission::loans::{Resource, slices};
use kvd_member::replica::off_thread::{in_turn, unfinished};
use kvd_state::apply::storage_version;
use kvd_state::datadir::snapshot::Export;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::call::Call;
use super::leader_check::Replies;
use super::rate_limit::throttle_replies;
use crate::error::{Error, Result};

/// Bytes of the database in a message.
const PIECE_BYTES: usize = 32 << 10;
/// Usual size of a chunk, in bytes.
const CHUNK_BYTES: u64 = 1 << 20;

/// Answers Snapshot.
pub(crate) async fn snapshot(call: Call, _: SnapshotRequest) -> Result<Replies<SnapshotResponse>> {
    let member = &call.member;
    // A copy that has diverged from its source cluster may be the last one with its data.
    call.features.migration.check_has_copy()?;
    let client = call.client();
    let share = member.budget.share(client, Use::Page, PAGE_MAX).await?;
    let (sender, receiver) = mpsc::channel(1);
    let planning = member.scan(move |store| {
        let export = Export::plan(store.content()?, || !sender.is_closed())?;
        Ok((export, sender))
    });
    let (export, sender) = planning.await?;
    // The hash does not count.
    let mut remaining_bytes = export.database_bytes();
    let version = storage_version(&member.store);
    let sending = tasks::spawn(send(call.clone(), export, sender));
    let failure = sending.map(|sent| stream::iter(sent.map_err(unfinished).flatten().err()));
    let failure = failure.flatten_stream().map(|error| Err(error.into()));
    let pieces = ReceiverStream::new(receiver).flat_map(|chunk| slices(chunk, PIECE_BYTES));
    let messages = pieces.map(move |blob| {
        let _until_sent = &share;
        remaining_bytes = remaining_bytes.saturating_sub(blob.len() as u64);
        Ok(SnapshotResponse { header: None, remaining_bytes, blob, version: version.clone() })
    });
    let messages = messages.chain(failure).boxed();
    let replies = call.lender().items(PAGE_MAX, messages, |it| it.blob.len());
    Ok(throttle_replies(call.bill, replies))
}

/// Sends the chunks of `export`, until the member wants its history back.
async fn send(call: Call, export: Export, sender: mpsc::Sender<Bytes>) -> Result<()> {
    let started = Instant::now();
    let total_bytes = export.database_bytes();
    tracing::info!(total_bytes, "sending database snapshot to client");
    let recalled = call.lender().recalled(Resource::Snapshot);
    let sent = tokio::select! {
        sent = send_chunks(&call, export, sender) => sent,
        error = recalled => return Err(Error::Peer(Box::new(error))),
    };
    if let Err(error) = sent {
        tracing::warn!(total_bytes, %error, "a snapshot download was interrupted");
        return Err(Error::Backup(format!("the snapshot was cut off: {error}")));
    }
    let took = started.elapsed();
    let metrics = &call.member.metrics;
    metrics.backend_snapshot.observe(took.as_secs_f64());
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
        let reading =
            in_turn(call.client(), CHUNK_BYTES, move || Ok((export.next_chunk()?, export)));
        let (Some(chunk), rest) = reading.await? else {
            return Ok(());
        };
        room.send(chunk);
        export = rest;
    }
    Err(Error::Backup("the client went away".to_owned()))
}
