//! The parts of an open store, which its handles and threads share.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::thread::JoinHandle;

use parking_lot::Mutex;

use crate::index::Index;
use crate::integrity::hash_kv::CompactionHashes;
use crate::integrity::logical_digest::RecentDigests;
use crate::jobs::Queue;
use crate::options::Options;
use crate::storage::ledger::Ledger;
use crate::storage::records::Records;
use crate::transfer::edits::Edits;
use crate::watch::Hub;

pub(crate) struct StoreParts {
    pub(crate) index: Index,
    pub(crate) records: Records,
    pub(crate) ledger: Ledger,
    pub(crate) queue: Queue,
    pub(crate) edits: Edits,
    pub(crate) hashes: CompactionHashes,
    /// The compacted revision when the store was opened, or when it last skipped compacted revisions of a
    /// store that it copies. Earlier records may differ from the source's, so no response may use them.
    pub(crate) history_start: AtomicI64,
    pub(crate) hub: Hub,
    pub(crate) recent_digests: RecentDigests,
    /// Keeps `HashKV` from collecting revisions from the key index while a compaction or a snapshot
    /// installation is changing that index.
    pub(crate) keep_gate: Mutex<()>,
    pub(crate) options: Options,
}

/// An open store and its background threads, which stop when the last handle is dropped.
pub(crate) struct OpenStore {
    pub(crate) parts: Arc<StoreParts>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl OpenStore {
    pub(crate) fn new(parts: Arc<StoreParts>, threads: Vec<JoinHandle<()>>) -> Arc<OpenStore> {
        Arc::new(OpenStore { parts, threads: Mutex::new(threads) })
    }

    pub(crate) fn close(&self) {
        self.parts.queue.stop();
        self.parts.hub.stop();
        for thread in std::mem::take(&mut *self.threads.lock()) {
            let name = thread.thread().name().unwrap_or_default().to_owned();
            if thread.join().is_err() {
                tracing::error!(name, "a store thread panicked");
            }
        }
        self.parts.records.close();
    }
}

impl Drop for OpenStore {
    fn drop(&mut self) {
        self.close();
    }
}
