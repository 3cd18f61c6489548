//! Passes the chunks of a snapshot from the network to a thread that writes the new state.

use std::io::{self, ErrorKind, Read};

use bytes::{Buf, Bytes};
use kvd_base::tasks;
use tokio::sync::mpsc;
use tokio::task::JoinError;

/// Maximum number of chunks that have been received but not yet written to the disk.
const CHUNKS_AHEAD: usize = 8;
/// Upper limit on the free disk space that is required, beyond a snapshot's own size, to receive it. The
/// extra space lets the old state and the log keep growing during the transfer.
const MARGIN_MAX: u64 = 64 << 20;

/// Returns the free bytes that a disk needs to receive a snapshot of about `size_hint` bytes.
pub fn room_for(size_hint: u64) -> u64 {
    size_hint.saturating_add(MARGIN_MAX.min(size_hint / 16))
}

/// Feeds the chunks of an incoming snapshot to a blocking load function. Dropping it makes that function's
/// next read fail.
pub struct Intake<T> {
    /// `None` marks the end of the snapshot.
    chunks: mpsc::Sender<Option<Bytes>>,
    loading: tasks::Task<T>,
}

impl<T: Send + 'static> Intake<T> {
    /// Runs `load` on a thread that may block.
    pub fn start(load: impl FnOnce(&mut dyn Read) -> T + Send + 'static) -> Intake<T> {
        let (chunks, arriving) = mpsc::channel(CHUNKS_AHEAD);
        let rest = Some(Bytes::new());
        let loading = tasks::spawn_blocking(move || load(&mut ChunkReader { arriving, rest }));
        Intake { chunks, loading }
    }

    /// Queues a chunk for the load function. If the future is dropped, the chunk is not queued. Returns false
    /// if the load function has already returned.
    pub async fn push(&self, chunk: Bytes) -> bool {
        self.chunks.send(Some(chunk)).await.is_ok()
    }

    /// Signals the end of the snapshot, and returns the result of the load function.
    ///
    /// Fails if the load function panicked.
    pub async fn finish(self) -> Result<T, JoinError> {
        let _has_returned = self.chunks.send(None).await;
        self.loading.await
    }

    /// Aborts the snapshot, and waits until the load function has freed its disk space.
    pub async fn abort(self) {
        drop(self.chunks);
        drop(self.loading.await);
    }
}

struct ChunkReader {
    arriving: mpsc::Receiver<Option<Bytes>>,
    rest: Option<Bytes>,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.as_ref().is_some_and(Bytes::is_empty) {
            self.rest = self.arriving.blocking_recv().ok_or(ErrorKind::ConnectionAborted)?;
        }
        self.rest.as_mut().map_or(Ok(0), |rest| rest.reader().read(buffer))
    }
}
