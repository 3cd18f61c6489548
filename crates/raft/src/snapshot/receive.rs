//! Receives a snapshot into a file, from one stream or several, and has it installed.
//!
//! The stream before a break may still be open when the next one begins. Both carry the same chunks, so each
//! chunk is written by the stream that brings it first.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use kvd_api::error::{internal, peer_malformed};
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use super::{RESUME_WAIT, Snapshot, SnapshotData};
use crate::context::NodeContext;
use crate::error::Error;
use crate::pace::Pace;
use crate::transport::codec;
use crate::type_config::{SnapshotMeta, Vote};

/// File name extension of snapshots that are being received.
const PART: &str = "part";
/// Time for which a transfer without a stream is kept. The sender may notice a break later.
const KEPT: Duration = RESUME_WAIT.saturating_mul(2);
/// Time between two checks if a transfer is still of use.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a refusal for lack of room is reported. The leader tries again much sooner.
const REFUSAL_KEPT: Duration = Duration::from_secs(30);
/// Bytes between two syncs of the file. One sync at the end would keep the disk from all logs for seconds.
const SYNC_BYTES: u64 = 2 << 20;

/// The file of a snapshot. Dropping this deletes it.
#[derive(Debug)]
pub(crate) struct ReceivedFile {
    path: PathBuf,
}

impl ReceivedFile {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ReceivedFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a snapshot file");
        }
    }
}

/// Receives snapshots into a folder, one at a time.
pub(crate) struct Receiver {
    dir: PathBuf,
    free_bytes: fn(&Path) -> Option<u64>,
    latest: Mutex<Weak<Download>>,
    /// The time and the wanted bytes of the last snapshot, if the disk had no room for it.
    refusal: Mutex<Option<(Instant, u64)>>,
}

impl Receiver {
    /// Creates the folder and removes files of interrupted transfers.
    pub(crate) fn open(
        dir: PathBuf,
        free_bytes: fn(&Path) -> Option<u64>,
    ) -> Result<Receiver, Error> {
        let failed = |what: &str| {
            let what = format!("{what} {}", dir.display());
            move |error| Error::io(what, error)
        };
        fs::create_dir_all(&dir).map_err(failed("make"))?;
        for entry in fs::read_dir(&dir).map_err(failed("list"))? {
            let path = entry.map_err(failed("list"))?.path();
            if path.extension().is_some_and(|extension| extension == PART) {
                fs::remove_file(&path).map_err(failed("clean"))?;
            }
        }
        Ok(Receiver {
            dir,
            free_bytes,
            latest: Mutex::default(),
            refusal: Mutex::default(),
        })
    }

    /// Refuses a snapshot that would fill the disk. The disk must have room for the received file
    /// and for the store that is made of it, while the old store is still there. On a full disk the
    /// old store could not be written either.
    fn check_room(&self, bytes: u64) -> Result<(), String> {
        let Some(free) = (self.free_bytes)(&self.dir) else {
            return Ok(());
        };
        let wanted = bytes.saturating_mul(2);
        *self.refusal.lock() = (free < wanted).then(|| (Instant::now(), wanted));
        if free >= wanted {
            return Ok(());
        }
        tracing::error!(
            dir = %self.dir.display(),
            free,
            wanted,
            "cannot receive a snapshot because the disk is too full: free some space; nothing is lost, \
             and the leader tries again"
        );
        Err(format!(
            "snapshot: the disk needs {wanted} free bytes and has {free}"
        ))
    }

    /// See [`Node::room_for_snapshot`](crate::Node::room_for_snapshot).
    pub(crate) fn wanted_room(&self) -> Option<u64> {
        let (at, wanted) = (*self.refusal.lock())?;
        (at.elapsed() < REFUSAL_KEPT).then_some(wanted)
    }

    /// Returns the bytes that have arrived of a transfer, or `None` if it cannot be resumed.
    pub(crate) fn offset(&self, transfer_id: u64) -> Option<u64> {
        Some(self.find(transfer_id)?.bytes.load(Ordering::Acquire))
    }

    fn find(&self, transfer_id: u64) -> Option<Arc<Download>> {
        let latest = self.latest.lock().upgrade();
        latest.filter(|download| download.id == transfer_id)
    }

    /// Receives a stream. If that completes the snapshot, installs it and returns this member's vote.
    pub(crate) async fn receive(
        &self,
        mut parts: Streaming<pb::SnapshotPart>,
        from: u64,
        context: &Arc<NodeContext>,
    ) -> Result<Vote, Status> {
        let Some(Part::Header(header)) = parts.message().await?.and_then(|part| part.part) else {
            return Err(peer_malformed("a snapshot begins with its header"));
        };
        let refuse = |error: codec::Malformed| peer_malformed(error.0);
        let vote = codec::vote_in(header.vote).map_err(refuse)?;
        let meta = codec::meta_in(header.position.unwrap_or_default()).map_err(refuse)?;
        let download = match header.resumes_at {
            Some(_) => self.find(header.transfer_id).ok_or_else(discarded)?,
            None => {
                let download = self.begin(header.transfer_id, header.size_hint).await?;
                if download.id != 0 {
                    let (context, term) = (Arc::downgrade(context), vote.leader_id.term);
                    tokio::spawn(keep(download.clone(), context, term));
                }
                download
            }
        };
        let mut offset = header.resumes_at.unwrap_or(0);
        let mut pace = Pace::begin("receiving a snapshot", from, header.size_hint);
        pace.skip(offset);
        let crc = loop {
            let chunk = match parts.message().await?.and_then(|part| part.part) {
                Some(Part::Chunk(chunk)) => chunk,
                Some(Part::Crc(crc)) => break crc,
                Some(Part::Header(_)) => return Err(peer_malformed("a snapshot has one header")),
                None => return Err(peer_malformed("the snapshot's checksum is missing")),
            };
            let (writer, bytes) = (download.clone(), chunk.len());
            let written = blocking(move || writer.append(offset, &chunk)).await;
            written.inspect_err(|_| self.forget(&download))?;
            offset = offset.saturating_add(bytes as u64);
            pace.advance(bytes);
            let events = &context.options.events;
            events.snapshot_received_bytes(from, pace.bytes(), pace.total());
        };
        pace.complete();
        drop(pace);
        let installation = download.installation.get_or_init(|| {
            let installing = install(download.clone(), crc, vote, meta, context.clone());
            let task = tokio::spawn(installing);
            task.map(|ended| ended.map_err(failed)?).boxed().shared()
        });
        let installed = installation.clone().await;
        installed.inspect_err(|_| self.forget(&download))
    }

    /// Discards the transfer before, and creates the file for a new one.
    async fn begin(&self, id: u64, size_hint: u64) -> Result<Arc<Download>, Status> {
        let before = std::mem::take(&mut *self.latest.lock()).upgrade();
        if let Some(before) = before {
            before.discard().await;
        }
        self.check_room(size_hint).map_err(internal)?;
        let name = format!("{:016x}.{PART}", rand::random::<u64>());
        let path = self.dir.join(name);
        let download = Arc::new(blocking(move || Download::create(id, path)).await?);
        *self.latest.lock() = Arc::downgrade(&download);
        Ok(download)
    }

    /// Makes the sender start again.
    fn forget(&self, download: &Arc<Download>) {
        let mut latest = self.latest.lock();
        if latest.ptr_eq(&Arc::downgrade(download)) {
            *latest = Weak::new();
        }
    }
}

/// The receiver's side of a transfer.
struct Download {
    id: u64,
    /// `None` once it is discarded or being installed. Locked while the disk works.
    partial: Mutex<Option<PartialFile>>,
    /// The length of the file.
    bytes: AtomicU64,
    /// Outlives the stream that began it, so that a break during the installation repeats nothing.
    installation: OnceLock<Shared<BoxFuture<'static, Result<Vote, Status>>>>,
}

struct PartialFile {
    file: File,
    name: ReceivedFile,
    crc: u32,
}

impl Download {
    fn create(id: u64, path: PathBuf) -> Result<Download, Status> {
        let file = File::create_new(&path).map_err(|error| unwritable(&path, error))?;
        let name = ReceivedFile { path };
        Ok(Download {
            id,
            partial: Mutex::new(Some(PartialFile { file, name, crc: 0 })),
            bytes: AtomicU64::new(0),
            installation: OnceLock::new(),
        })
    }

    /// Writes the chunk at `offset`, unless the file has it. An error discards the file.
    fn append(&self, offset: u64, chunk: &[u8]) -> Result<(), Status> {
        let mut slot = self.partial.lock();
        let bytes = self.bytes.load(Ordering::Acquire);
        let end = offset.saturating_add(chunk.len() as u64);
        if end <= bytes {
            return Ok(());
        }
        let mut partial = slot.take().ok_or_else(discarded)?;
        if offset != bytes {
            return Err(peer_malformed("a part of the snapshot is out of place"));
        }
        let mut written = partial.file.write_all(chunk);
        if bytes / SYNC_BYTES < end / SYNC_BYTES {
            written = written.and_then(|()| partial.file.sync_data());
        }
        written.map_err(|error| unwritable(partial.name.path(), error))?;
        partial.crc = crc32c::crc32c_append(partial.crc, chunk);
        *slot = Some(partial);
        self.bytes.store(end, Ordering::Release);
        Ok(())
    }

    /// Returns the file, checked and synced.
    fn finish(&self, crc: u32) -> Result<ReceivedFile, Status> {
        let partial = self.partial.lock().take().ok_or_else(discarded)?;
        if partial.crc != crc {
            return Err(peer_malformed("the snapshot's checksum is wrong"));
        }
        let synced = partial.file.sync_all();
        synced.map_err(|error| unwritable(partial.name.path(), error))?;
        Ok(partial.name)
    }

    /// Removes the file, which may take long.
    async fn discard(self: Arc<Self>) {
        // Only a runtime that shuts down refuses the work. It then drops the file.
        let _ = spawn_blocking(move || drop(self.partial.lock().take())).await;
    }
}

/// Keeps a transfer until it has had no stream for [`KEPT`], or its sender no longer leads in `term`.
async fn keep(download: Arc<Download>, context: Weak<NodeContext>, term: u64) {
    let is_led = || (context.upgrade()).is_some_and(|it| it.log.vote_after(term).is_none());
    let mut last_used = Instant::now();
    while is_led() && last_used.elapsed() < KEPT {
        sleep(CHECK_INTERVAL).await;
        if Arc::strong_count(&download) > 1 {
            last_used = Instant::now();
        }
    }
    // A stream goes on, so that a deposed sender gets the later vote as its reply.
    if Arc::strong_count(&download) == 1 {
        download.discard().await;
    }
}

async fn install(
    download: Arc<Download>,
    crc: u32,
    vote: Vote,
    meta: SnapshotMeta,
    context: Arc<NodeContext>,
) -> Result<Vote, Status> {
    let finisher = download.clone();
    let snapshot = SnapshotData::Received(blocking(move || finisher.finish(crc)).await?);
    let raft = context.raft();
    let reply = raft.install_full_snapshot(vote, Snapshot { meta, snapshot });
    Ok(reply.await.map_err(failed)?.vote)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    spawn_blocking(work).await.map_err(failed)?
}

fn failed(error: impl std::fmt::Display) -> Status {
    internal(format!("snapshot: {error}"))
}

fn discarded() -> Status {
    failed("the transfer was discarded")
}

fn unwritable(path: &Path, error: std::io::Error) -> Status {
    let error = Error::io(format!("write {}", path.display()), error);
    tracing::error!(
        %error,
        "cannot receive a snapshot: free some space if the disk is full; nothing is lost, and the \
         leader sends it again"
    );
    failed(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftovers_of_interrupted_transfers_are_removed_at_start() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        fs::write(dir.path().join("1-0.part"), b"half").expect("write");
        fs::write(dir.path().join("keep.me"), b"x").expect("write");
        Receiver::open(dir.path().to_owned(), |_| Some(1 << 30)).expect("open");
        assert!(!dir.path().join("1-0.part").exists());
        assert!(dir.path().join("keep.me").exists());
    }

    #[test]
    fn a_chunk_that_two_streams_bring_is_written_once() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let path = dir.path().join("a.part");
        let download = Download::create(1, path.clone()).expect("created");
        for (offset, chunk) in [(0, "ab"), (2, "c"), (2, "c"), (3, "d")] {
            download.append(offset, chunk.as_bytes()).expect("written");
        }
        let file = download.finish(crc32c::crc32c(b"abcd")).expect("complete");
        assert_eq!(fs::read(&path).expect("there"), b"abcd");
        drop(file);
        assert!(!path.exists());
    }

    #[test]
    fn a_gap_or_a_wrong_checksum_discards_the_file() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let path = dir.path().join("a.part");
        let download = Download::create(1, path.clone()).expect("created");
        assert!(download.append(1, b"b").is_err() && !path.exists());
        let download = Download::create(2, path.clone()).expect("created");
        assert!(download.finish(7).is_err() && !path.exists());
    }
}
