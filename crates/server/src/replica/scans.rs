//! Limits the work that reads the whole store: hashes, snapshots and defragmentations.
//!
//! Each takes a thread for long, and goes on when its caller has left. So callers wait for their turn without
//! a thread, and one that leaves before its turn costs nothing.

use std::sync::Arc;

use kvd_mvcc::Store;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::off_thread::off_thread;
use crate::error::Result;
use crate::limits;

/// The queues of a member.
pub struct Scans {
    /// Hashes, and the layouts of snapshots.
    pub hashes: ScanQueue,
    pub(crate) defragmentations: ScanQueue,
}

impl Default for Scans {
    fn default() -> Scans {
        Scans {
            hashes: ScanQueue::new(limits::HASHES_AT_ONCE),
            defragmentations: ScanQueue::new(1),
        }
    }
}

/// Lets a fixed number of scans run, in the order of their arrival.
pub struct ScanQueue {
    turns: Arc<Semaphore>,
}

impl ScanQueue {
    fn new(at_once: usize) -> ScanQueue {
        ScanQueue {
            turns: Arc::new(Semaphore::new(at_once)),
        }
    }

    /// Waits for a turn, which lasts until the permit is dropped.
    pub(crate) async fn turn(&self) -> OwnedSemaphorePermit {
        let turn = Arc::clone(&self.turns).acquire_owned().await;
        turn.expect("the semaphore is never closed")
    }

    /// Waits for a turn, and runs `scan` on a thread that may block.
    ///
    /// Errors: those of `scan`.
    pub async fn run<T: Send + 'static>(
        &self,
        store: &Store,
        scan: impl FnOnce(&Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let turn = self.turn().await;
        off_thread(store, move |store| {
            let _turn = turn;
            scan(store)
        })
        .await
    }
}
