//! Snapshot: sends the store as an etcd snapshot file, in pieces.
//!
//! Each piece tells the number of remaining bytes. So the database is first written to an unnamed
//! file in the member's directory. After that a slow client does not delay compactions.
//!
//! ```text
//!   wait for the turn ─► write the copy ─► a task reads it back ─► one chunk ─► the client, as it has room
//! ```
//!
//! There is one copy at a time. It is dropped when the client leaves, when the disk gets near its reserve,
//! and when its client stalls while another one waits. A task owns the copy, because a stream is not polled
//! while its client does not read.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/maintenance.go`.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::call::Call;
use super::leader_check::Replies;
use crate::datadir::snapshot;
use crate::datadir::space::{PassingCopy, Space};
use crate::error::{Error, Result};
use crate::limits;
use crate::replica::context::MemberContext;
use crate::replica::upstream::Freshness;
use crate::state::apply::storage_version;

/// Bytes of the database in a message.
const PIECE_BYTES: usize = 32 << 10;
/// Bytes that one read takes from the file.
const CHUNK_BYTES: u64 = 1 << 20;

/// Takes the messages of one chunk to the client. It is closed when the client has left.
type Chunks = mpsc::Sender<Vec<SnapshotResponse>>;

/// Answers Snapshot. Writes the snapshot to a file and returns the stream that sends it.
pub(crate) async fn snapshot(call: Call, _: SnapshotRequest) -> Result<Replies<SnapshotResponse>> {
    let member = call.member;
    member.wait_readable(Freshness::Complete).await?;
    let turn = tokio::select! {
        biased;
        turn = member.scans.snapshots.turn() => turn,
        () = member.stopped() => return Err(WireError::ServerStopped.into()),
    };
    let (chunks, receiver) = mpsc::channel(1);
    let copy = spawn_blocking(move || DiskCopy::write(member, turn, chunks));
    let sending = tokio::spawn(copy.await.map_err(unfinished)??.send());
    let failure = sending.map(|sent| stream::iter(sent.map_err(unfinished).flatten().err()));
    let failure = failure.flatten_stream().map(|error| Err(error.into()));
    let messages = ReceiverStream::new(receiver).flat_map(stream::iter);
    Ok(Box::pin(messages.map(Ok).chain(failure)))
}

fn unfinished(error: JoinError) -> Error {
    Error::Internal(format!("a snapshot did not finish: {error}"))
}

/// Fails if the disk has no room for `bytes` more of a copy.
fn check_room(space: &Space, bytes: u64) -> io::Result<()> {
    let Some(room) = space.lacks_for_snapshot(bytes) else {
        return Ok(());
    };
    Err(io::Error::other(format!(
        "No space left on device for a copy of the store: {} bytes are free, and {} are reserved; free \
         some space, or save the snapshot from another member",
        room.free, room.reserve
    )))
}

/// The file of a copy while it is written. Writes fail once the copy must be dropped.
struct GuardedFile<'a> {
    file: File,
    space: &'a Space,
    chunks: &'a Chunks,
}

impl Write for GuardedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunks.is_closed() {
            return Err(io::Error::other("the client went away"));
        }
        check_room(self.space, bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Seek for GuardedFile<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

/// Writes the database to an unnamed file. Returns the file, at its start, and its length.
fn export(member: &MemberContext, chunks: &Chunks) -> Result<(File, u64)> {
    let failed = |error: io::Error| Error::Backup(error.to_string());
    let space = &member.space;
    check_room(space, member.store.size_in_use()).map_err(failed)?;
    let file = tempfile::tempfile_in(member.config.member_dir().join("snap")).map_err(failed)?;
    let guarded = GuardedFile {
        file,
        space,
        chunks,
    };
    let (GuardedFile { mut file, .. }, length) =
        snapshot::export(member.store.content()?, guarded)?;
    file.rewind().map_err(failed)?;
    Ok((file, length))
}

/// A snapshot on the member's disk.
struct DiskCopy {
    member: Arc<MemberContext>,
    file: Arc<File>,
    length: u64,
    version: String,
    chunks: Chunks,
    _passing: PassingCopy,
    /// The last field, so that the file is gone before the next copy begins.
    _turn: OwnedSemaphorePermit,
}

impl DiskCopy {
    /// Writes the copy. Blocks on the disk.
    fn write(
        member: Arc<MemberContext>,
        turn: OwnedSemaphorePermit,
        chunks: Chunks,
    ) -> Result<DiskCopy> {
        let started = Instant::now();
        let version = storage_version(&member.store);
        let passing = member.space.copying(member.store.size());
        let (file, length) = export(&member, &chunks).map_err(|error| {
            let dir = member.config.member_dir().join("snap");
            let dir = dir.display();
            tracing::warn!(%error, %dir, "a snapshot could not be written");
            Error::Backup(format!("a snapshot could not be written to {dir}: {error}"))
        })?;
        let took = started.elapsed();
        member.metrics.backend_snapshot.observe(took.as_secs_f64());
        tracing::info!(
            total_bytes = length,
            ?took,
            "sending database snapshot to client"
        );
        Ok(DiskCopy {
            member,
            file: Arc::new(file),
            length,
            version,
            chunks,
            _passing: passing,
            _turn: turn,
        })
    }

    /// Sends the copy, and drops it.
    async fn send(self) -> Result<()> {
        let started = Instant::now();
        if let Err(error) = self.send_chunks().await {
            tracing::warn!(total_bytes = self.length, %error, "a snapshot was cut off");
            return Err(Error::Backup(format!("the snapshot was cut off: {error}")));
        }
        tracing::info!(
            total_bytes = self.length,
            took = ?started.elapsed(),
            storage_version = self.version,
            "successfully sent database snapshot to client"
        );
        Ok(())
    }

    /// Sends the pieces of the file, and then its hash.
    async fn send_chunks(&self) -> io::Result<()> {
        let (mut hash, mut remaining) = (Sha256::new(), self.length);
        while remaining > 0 {
            let file = Arc::clone(&self.file);
            let reading = spawn_blocking(move || {
                let mut chunk = vec![0; remaining.min(CHUNK_BYTES) as usize];
                (&*file).read_exact(&mut chunk)?;
                hash.update(&chunk);
                io::Result::Ok((Bytes::from(chunk), hash))
            });
            let chunk;
            (chunk, hash) = reading.await??;
            let messages = chunk.chunks(PIECE_BYTES).map(|piece| {
                remaining -= piece.len() as u64;
                self.message(remaining, chunk.slice_ref(piece))
            });
            let messages = messages.collect();
            self.deliver(messages).await?;
        }
        let hash = Bytes::copy_from_slice(&hash.finalize());
        self.deliver(vec![self.message(0, hash)]).await
    }

    /// Waits until the client has room for a chunk. Fails if the copy must be dropped.
    async fn deliver(&self, messages: Vec<SnapshotResponse>) -> io::Result<()> {
        let started = Instant::now();
        loop {
            check_room(&self.member.space, 0)?;
            if let Ok(slot) = timeout(limits::SNAPSHOT_CHECK, self.chunks.reserve()).await {
                let slot = slot.map_err(|_| io::Error::other("the client went away"))?;
                slot.send(messages);
                return Ok(());
            }
            let patience = limits::SNAPSHOT_STALL;
            if started.elapsed() > patience && self.member.scans.snapshots.has_waiters() {
                return Err(io::Error::other(format!(
                    "the client read less than {CHUNK_BYTES} bytes in {patience:?}, and another one \
                     waits for a snapshot; try again"
                )));
            }
        }
    }

    fn message(&self, remaining_bytes: u64, blob: Bytes) -> SnapshotResponse {
        SnapshotResponse {
            header: None,
            remaining_bytes,
            blob,
            version: self.version.clone(),
        }
    }
}
