//! Snapshot: streams the store as an etcd snapshot file, without a copy on the disk.
//!
//! ```text
//!   wait for the turn ─► compute the layout ─► a task reads a chunk ─► the client, as it has room
//! ```
//!
//! There is one snapshot at a time, and compactions wait for it. So a client that is too slow is cut off (see
//! [`Delays`]). A task reads the store, because a stream is not polled while its client does not read.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/maintenance.go`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AlarmType, SnapshotRequest, SnapshotResponse};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::call::Call;
use super::leader_check::Replies;
use super::rate_limit::throttle_replies;
use crate::datadir::snapshot::Export;
use crate::error::{Error, Result};
use crate::limits::{SNAPSHOT_CHECK, SNAPSHOT_HOLD, SNAPSHOT_HOLD_WHEN_FULL, SNAPSHOT_STALL};
use crate::replica::context::MemberContext;
use crate::replica::upstream::Freshness;
use crate::state::apply::storage_version;

/// Bytes of the database in a message.
const PIECE_BYTES: usize = 32 << 10;
/// Most bytes that are passed on at once.
const BATCH_BYTES: usize = 1 << 20;

/// Answers Snapshot.
pub(crate) async fn snapshot(call: Call, _: SnapshotRequest) -> Result<Replies<SnapshotResponse>> {
    let member = call.member;
    member.wait_readable(Freshness::Complete).await?;
    let turn = tokio::select! {
        biased;
        turn = member.scans.snapshots.turn() => turn,
        () = member.stopped() => return Err(WireError::ServerStopped.into()),
    };
    let (batches, receiver) = mpsc::channel(1);
    let planning = spawn_blocking(move || {
        let export = Export::plan(member.store.content()?, || !batches.is_closed())?;
        let download = Download {
            version: storage_version(&member.store),
            member,
            remaining_bytes: export.database_bytes(),
            delays: Delays::default(),
            batches,
            _turn: turn,
        };
        Ok::<_, Error>((download, export))
    });
    let (download, export) = planning.await.map_err(unfinished)??;
    let sending = tokio::spawn(download.send(export));
    let failure = sending.map(|sent| stream::iter(sent.map_err(unfinished).flatten().err()));
    let failure = failure.flatten_stream().map(|error| Err(error.into()));
    let messages = ReceiverStream::new(receiver).flat_map(stream::iter);
    let replies = messages.map(Ok).chain(failure).boxed();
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
    delays: Delays,
    /// Closed when the client has left.
    batches: mpsc::Sender<Vec<SnapshotResponse>>,
    _turn: OwnedSemaphorePermit,
}

impl Download {
    async fn send(mut self, export: Export) -> Result<()> {
        let (started, total_bytes) = (Instant::now(), self.remaining_bytes);
        tracing::info!(total_bytes, "sending database snapshot to client");
        if let Err(error) = self.send_chunks(export).await {
            tracing::warn!(total_bytes, %error, "a snapshot was cut off");
            return Err(Error::Backup(format!("the snapshot was cut off: {error}")));
        }
        let (took, metrics) = (started.elapsed(), &self.member.metrics);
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
            let reading = spawn_blocking(move || (export.next_chunk(), export));
            let chunk;
            (chunk, export) = reading.await.map_err(unfinished)?;
            let Some(chunk) = chunk? else {
                return Ok(());
            };
            for batch in chunk.chunks(BATCH_BYTES) {
                let pieces = batch.chunks(PIECE_BYTES);
                let messages = pieces.map(|piece| self.message(chunk.slice_ref(piece)));
                let messages = messages.collect();
                self.deliver(messages).await?;
            }
        }
    }

    /// Waits until the client has room for a batch. Fails if the client has left, or must be cut off.
    async fn deliver(&mut self, messages: Vec<SnapshotResponse>) -> Result<()> {
        let member = &self.member;
        loop {
            let started = Instant::now();
            let slot = timeout(SNAPSHOT_CHECK, self.batches.reserve()).await;
            let is_full = member.alarms.is_active(AlarmType::Nospace)
                || member.is_over_quota()
                || member.space.is_tight().load(Ordering::Relaxed);
            let waiters = Waiters {
                snapshot: member.scans.snapshots.has_waiters(),
                compaction: member.store.is_compacting(),
                is_full,
            };
            let added = self.delays.add(started.elapsed(), waiters);
            added.map_err(Error::Backup)?;
            if let Ok(slot) = slot {
                let slot = slot.map_err(|_| Error::Backup("the client went away".to_owned()))?;
                self.delays
                    .passed(messages.iter().map(|it| it.blob.len()).sum());
                slot.send(messages);
                return Ok(());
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

/// The work that waits for the end of a snapshot.
#[derive(Clone, Copy, Default)]
struct Waiters {
    snapshot: bool,
    compaction: bool,
    /// True if the member needs the space that a compaction would free.
    is_full: bool,
}

/// The time that a snapshot has waited for its client.
#[derive(Default)]
struct Delays {
    /// The time for the current MiB, and the bytes of it that have passed.
    stall: Duration,
    bytes: usize,
    /// All time in which a full member could not compact.
    while_full: Duration,
}

impl Delays {
    fn passed(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= BATCH_BYTES {
            (self.stall, self.bytes) = (Duration::ZERO, 0);
        }
    }

    /// Adds a wait. Fails with the reason if the client must be cut off.
    fn add(&mut self, waited: Duration, waiters: Waiters) -> Result<(), String> {
        self.stall += waited;
        if waiters.compaction && waiters.is_full {
            self.while_full += waited;
        }
        if self.while_full > SNAPSHOT_HOLD_WHEN_FULL {
            let reason = "the member lacks space, and a compaction waits for the client";
            return Err(format!("{reason}; try again after the compaction"));
        }
        let (patience, waiter) = match (waiters.snapshot, waiters.compaction) {
            (true, _) => (SNAPSHOT_STALL, "another one waits for a snapshot"),
            (false, true) => (SNAPSHOT_HOLD, "a compaction waits"),
            (false, false) => return Ok(()),
        };
        match self.stall > patience {
            true => Err(format!(
                "the client read less than {BATCH_BYTES} bytes in {patience:?}, and {waiter}; try again"
            )),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_client_is_cut_off_only_if_something_waits_for_it() {
        let compaction = Waiters {
            compaction: true,
            ..Waiters::default()
        };
        let mut delays = Delays::default();
        for _ in 0..100 {
            assert_eq!(delays.add(SNAPSHOT_HOLD, compaction), Ok(()));
            delays.passed(BATCH_BYTES);
        }
        assert_eq!(delays.add(SNAPSHOT_HOLD * 9, Waiters::default()), Ok(()));
        delays.passed(4096);
        let reason = delays.add(SNAPSHOT_CHECK, compaction).expect_err("cut off");
        assert!(reason.contains("a compaction waits"), "{reason}");
    }
}
