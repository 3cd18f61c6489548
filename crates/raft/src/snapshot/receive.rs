//! Receives a snapshot over one or more streams, builds a new state from it, and installs that state.
//!
//! A broken stream may still be open when its replacement begins. Both carry the same chunks, so each chunk
//! is written by whichever stream delivers it first.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use kvd_api::error::{internal, malformed_peer_message};
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_base::tasks;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use super::intake::{Intake, room_for};
use super::{RESUME_WAIT, Snapshot, SnapshotData};
use crate::adapter::type_config::{SnapshotMeta, Vote};
use crate::context::NodeContext;
use crate::error::Error;
use crate::options::Options;
use crate::snapshot::progress::TransferProgress;
use crate::state_machine::{Fault, Loaded, Loader, Position};
use crate::transport::codec::{self, PositionEncoder};
use crate::transport::fork;

/// File name extension of the partial snapshots that older versions of kvd left behind.
const PART: &str = "part";
/// How long an interrupted transfer is kept for resuming. Longer than the sender waits, because the sender
/// may notice the interruption later.
const KEPT: Duration = RESUME_WAIT.saturating_mul(2);
/// How often the receiver checks whether an unfinished transfer should be discarded.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long this member keeps reporting that it lacks disk space after it has refused a snapshot for that
/// reason. The leader retries much sooner, so the report lasts as long as the problem.
const REFUSAL_KEPT: Duration = Duration::from_secs(30);

/// Receives snapshots, one at a time.
pub(crate) struct Receiver {
    dir: PathBuf,
    free_bytes: fn(&Path) -> Option<u64>,
    loader: Loader,
    latest: Mutex<Weak<Download>>,
    /// If the last snapshot was refused for lack of disk space: when that happened, and how many free bytes
    /// it needed.
    refusal: Mutex<Option<(Instant, u64)>>,
}

impl Receiver {
    /// Creates the snapshot directory, and deletes the partial snapshots that older versions left in it.
    pub(crate) fn open(options: &Options, loader: Loader) -> Result<Receiver, Error> {
        let dir = options.snapshot_dir.clone();
        let failed = |what: &str| {
            let what = format!("{what} {}", dir.display());
            move |error| Error::io(what, error)
        };
        fs::create_dir_all(&dir).map_err(failed("cannot create"))?;
        for entry in fs::read_dir(&dir).map_err(failed("cannot list"))? {
            let path = entry.map_err(failed("cannot list"))?.path();
            if path.extension().is_some_and(|extension| extension == PART) {
                fs::remove_file(&path).map_err(failed("cannot delete a partial snapshot in"))?;
            }
        }
        Ok(Receiver {
            dir,
            free_bytes: options.free_bytes,
            loader,
            latest: Mutex::default(),
            refusal: Mutex::default(),
        })
    }

    /// Refuses a snapshot that would fill the disk. It needs space of its own, because the old state is kept
    /// until the new one is complete.
    fn check_room(&self, bytes: u64) -> Result<(), String> {
        let Some(free) = (self.free_bytes)(&self.dir) else {
            return Ok(());
        };
        let wanted = room_for(bytes);
        *self.refusal.lock() = (free < wanted).then(|| (Instant::now(), wanted));
        if free >= wanted {
            return Ok(());
        }
        tracing::error!(
            dir = %self.dir.display(),
            free,
            wanted,
            "cannot receive a snapshot because the disk is too full: free some space; nothing is lost, \
             and the leader will retry"
        );
        Err(format!("snapshot: the disk needs {wanted} free bytes and has {free}"))
    }

    /// Returns the free bytes that this member needs, if it has recently refused a snapshot for lack of disk
    /// space.
    pub(crate) fn needed_space(&self) -> Option<u64> {
        let (at, wanted) = (*self.refusal.lock())?;
        (at.elapsed() < REFUSAL_KEPT).then_some(wanted)
    }

    /// Returns the number of bytes received so far, or `None` if the transfer cannot be resumed.
    pub(crate) fn offset(&self, transfer_id: u64) -> Option<u64> {
        Some(self.find(transfer_id)?.bytes.load(Ordering::Acquire))
    }

    fn find(&self, transfer_id: u64) -> Option<Arc<Download>> {
        let latest = self.latest.lock().upgrade()?;
        (latest.id == transfer_id).then_some(latest)
    }

    /// Receives snapshot chunks from one gRPC stream. If they complete the snapshot, installs it and returns
    /// this member's Raft vote, which tells the sender the current term.
    pub(crate) async fn receive(
        &self,
        mut parts: Streaming<pb::SnapshotPart>,
        from: MemberId,
        context: &Arc<NodeContext>,
    ) -> Result<Vote, Status> {
        let Some(Part::Header(header)) = parts.message().await?.and_then(|part| part.part) else {
            return Err(malformed_peer_message("the snapshot does not begin with a header"));
        };
        let vote = codec::vote_in(header.vote).map_err(refuse_malformed)?;
        fork::check_leader(context, vote.leader_id)?;
        let meta = codec::meta_in(header.position.unwrap_or_default()).map_err(refuse_malformed)?;
        fork::check_snapshot(context, vote.leader_id, &meta)?;
        let download = match header.resumes_at {
            Some(_) => self.find(header.transfer_id).ok_or_else(discarded)?,
            None => {
                let download = self.begin(header.transfer_id, header.size_hint, &meta).await?;
                if download.id != 0 {
                    let context = Arc::downgrade(context);
                    let term = vote.leader_id.term;
                    tasks::spawn(keep(download.clone(), context, term));
                }
                download
            }
        };
        let mut offset = header.resumes_at.unwrap_or(0);
        let mut progress = TransferProgress::begin("receiving a snapshot", from, header.size_hint);
        progress.skip(offset);
        loop {
            let chunk = match parts.message().await?.and_then(|part| part.part) {
                Some(Part::Chunk(chunk)) => chunk,
                Some(Part::End(_)) => break,
                Some(Part::Header(_)) => {
                    return Err(malformed_peer_message("the snapshot has more than one header"));
                }
                None => return Err(malformed_peer_message("the snapshot's end is missing")),
            };
            let bytes = chunk.len();
            download.append(offset, chunk).await.inspect_err(|_| self.forget(&download))?;
            offset = offset.saturating_add(bytes as u64);
            progress.advance(bytes);
            context.options.events.snapshot_received_bytes(
                from,
                progress.bytes(),
                progress.total(),
            );
            // Stay below 100: the total is only an estimate, and the snapshot must still be installed.
            let percent = progress.bytes().saturating_mul(100) / progress.total().max(1);
            *context.received_percent.lock() = Some(percent.min(99) as u32);
        }
        progress.complete();
        drop(progress);
        let installation = download.installation.get_or_init(|| {
            tasks::spawn(install(download.clone(), vote, meta, context.clone()))
                .map(|result| result.map_err(failed)?)
                .boxed()
                .shared()
        });
        installation.clone().await.inspect_err(|_| self.forget(&download))
    }

    /// Discards any earlier transfer, and begins a new one.
    async fn begin(
        &self,
        id: u64,
        size_hint: u64,
        meta: &SnapshotMeta,
    ) -> Result<Arc<Download>, Status> {
        let last = meta
            .last_log_id
            .ok_or_else(|| malformed_peer_message("the snapshot has no log position"))?;
        let position = Position {
            index: LogIndex(last.index),
            bytes: PositionEncoder::new(&meta.last_membership).encode(&last),
        };
        let before = std::mem::take(&mut *self.latest.lock()).upgrade();
        if let Some(before) = before {
            before.discard().await;
        }
        self.check_room(size_hint).map_err(internal)?;
        let download = Arc::new(Download::start(id, self.loader.clone(), position));
        *self.latest.lock() = Arc::downgrade(&download);
        Ok(download)
    }

    /// Forgets a failed transfer, so that the sender cannot resume it and must start over.
    fn forget(&self, download: &Arc<Download>) {
        let mut latest = self.latest.lock();
        if latest.ptr_eq(&Arc::downgrade(download)) {
            *latest = Weak::new();
        }
    }
}

fn refuse_malformed(error: codec::Malformed) -> Status {
    malformed_peer_message(error.0)
}

/// An incoming snapshot transfer, which can resume after a broken connection.
struct Download {
    id: u64,
    /// The partly loaded snapshot, or `None` once it is discarded or being installed. The lock is held while
    /// waiting for the disk.
    partial: tokio::sync::Mutex<Option<Partial>>,
    /// Total size of the chunks received so far.
    bytes: AtomicU64,
    /// The task that installs the snapshot. It outlives the stream that started it, so a connection that
    /// breaks during installation causes no repeated work.
    installation: OnceLock<Shared<BoxFuture<'static, Result<Vote, Status>>>>,
}

struct Partial {
    intake: Intake<Result<Loaded, Fault>>,
}

impl Partial {
    async fn finish(self) -> Result<Loaded, Status> {
        self.intake.finish().await.map_err(failed)?.map_err(|error| {
            tracing::error!(
                %error,
                "cannot receive a snapshot: free some space if the disk is full, or check the \
                 network if the data is corrupt; nothing is lost, and the leader will send it again"
            );
            failed(error)
        })
    }
}

impl Download {
    fn start(id: u64, loader: Loader, position: Position) -> Download {
        let intake = Intake::start(move |chunks| loader(chunks, position));
        Download {
            id,
            partial: Some(Partial { intake }).into(),
            bytes: AtomicU64::new(0),
            installation: OnceLock::new(),
        }
    }

    /// Passes the chunk at the byte `offset` to the loader, unless it is a duplicate. An error discards the
    /// transfer.
    async fn append(&self, offset: u64, chunk: Bytes) -> Result<(), Status> {
        let mut slot = self.partial.lock().await;
        let bytes = self.bytes.load(Ordering::Acquire);
        let end = offset.saturating_add(chunk.len() as u64);
        if end <= bytes {
            return Ok(());
        }
        if offset != bytes {
            *slot = None;
            return Err(malformed_peer_message("a chunk of the snapshot arrived out of order"));
        }
        let partial = slot.as_mut().ok_or_else(discarded)?;
        if !partial.intake.push(chunk).await {
            slot.take().ok_or_else(discarded)?.finish().await?;
            return Err(malformed_peer_message("received more data after the end of the snapshot"));
        }
        self.bytes.store(end, Ordering::Release);
        Ok(())
    }

    /// Waits for the loader to finish, and returns the state that it has built.
    async fn finish(&self) -> Result<Loaded, Status> {
        let partial = self.partial.lock().await.take().ok_or_else(discarded)?;
        partial.finish().await
    }

    /// Deletes the partly built state, which may take a long time.
    async fn discard(&self) {
        if let Some(partial) = self.partial.lock().await.take() {
            partial.intake.abort().await;
        }
    }
}

/// Keeps a partly received snapshot so that its transfer can resume. Gives up once the sender has been
/// disconnected for [`KEPT`], or this member has voted in a term later than the sender's `term`.
async fn keep(download: Arc<Download>, context: Weak<NodeContext>, term: u64) {
    let mut last_used = Instant::now();
    while is_current_term(&context, term) && last_used.elapsed() < KEPT {
        sleep(CHECK_INTERVAL).await;
        if Arc::strong_count(&download) > 1 {
            last_used = Instant::now();
        }
    }
    // Discard the download only if no stream is using it. An open stream may finish, so that its reply tells
    // a deposed sender about the later term.
    if Arc::strong_count(&download) == 1 {
        download.discard().await;
    }
}

fn is_current_term(context: &Weak<NodeContext>, term: u64) -> bool {
    context.upgrade().is_some_and(|it| it.log.vote_after(term).is_none())
}

async fn install(
    download: Arc<Download>,
    vote: Vote,
    meta: SnapshotMeta,
    context: Arc<NodeContext>,
) -> Result<Vote, Status> {
    let snapshot = SnapshotData::Received(download.finish().await?);
    let reply = context
        .raft()
        .install_full_snapshot(vote, Snapshot { meta, snapshot })
        .await
        .map_err(failed)?;
    Ok(codec::vote_for_reply(reply.vote, vote.leader_id))
}

fn failed(error: impl std::fmt::Display) -> Status {
    internal(format!("snapshot: {error}"))
}

fn discarded() -> Status {
    failed("the transfer was discarded")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn download() -> Download {
        let loader: Loader = Arc::new(|chunks, _| {
            let text = std::io::read_to_string(chunks);
            Ok(Box::new(text.map_err(|error| Fault::with_source("read", error))?))
        });
        let bytes = Bytes::new();
        Download::start(1, loader, Position { index: LogIndex(1), bytes })
    }

    #[tokio::test]
    async fn a_chunk_that_two_streams_bring_is_written_once() {
        let download = download();
        for (offset, chunk) in [(0, "ab"), (2, "c"), (2, "c"), (3, "d")] {
            download.append(offset, chunk.into()).await.expect("written");
        }
        let loaded = download.finish().await.expect("complete");
        assert_eq!(*loaded.downcast::<String>().expect("a text"), "abcd");
    }

    #[tokio::test]
    async fn a_gap_discards_the_transfer() {
        let with_gap = download();
        assert!(with_gap.append(1, "b".into()).await.is_err());
        assert!(with_gap.finish().await.is_err());
    }
}
