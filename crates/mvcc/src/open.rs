//! Opens a store and restores its state.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::compaction;
use crate::error::Result;
use crate::index::Index;
use crate::index::restore::{build_index, resume};
use crate::integrity::hash_kv::CompactionHashes;
use crate::integrity::logical_digest::RecentDigests;
use crate::jobs::Queue;
use crate::options::Options;
use crate::parts::{OpenStore, StoreParts};
use crate::storage::ledger::Ledger;
use crate::storage::records::Records;
use crate::store::Store;
use crate::transfer::edits::Edits;
use crate::watch::{self, Hub};
use crate::write::Writer;

/// Opens or creates (with mode 0700) the store in `dir`, converting an older format and resuming any
/// interrupted compaction. Verifies only the values in the segment file that is being appended to;
/// [`Store::scrub`] verifies the rest.
///
/// Fails with [`Locked`](crate::Error::Locked) if another process has the store open. Also fails if its
/// files are unreadable or damaged.
pub fn open(dir: &Path, options: Options) -> Result<(Store, Writer)> {
    let (records, recovered, mut state) = Records::open(dir, &options, build_index)?;
    let (finished, unfinished) = resume(&mut state, &recovered.tables)?;
    let queue = Queue::default();
    queue.set_finished(finished);
    let parts = Arc::new(StoreParts {
        hub: Hub::new(state.current()).within(options.watch_bytes),
        history_start: finished.into(),
        index: Index::new(state, options.on_wait),
        records,
        ledger: Ledger::default(),
        queue,
        edits: Edits::new(&options),
        hashes: CompactionHashes::default(),
        recent_digests: RecentDigests::default(),
        keep_gate: Mutex::new(()),
        options,
    });
    let index = recovered.position.as_ref().map_or(0, |at| at.index);
    parts.edits.reset(index, finished, parts.index.current());
    parts.ledger.replace(recovered.tables, recovered.position);
    if let Some(job) = unfinished {
        compaction::resume(&parts, job)?;
    }
    parts.remember_digest(index);
    let threads = vec![compaction::spawn(parts.clone())?, watch::spawn(parts.clone())?];
    let writer = Writer::new(OpenStore::new(parts, threads));
    Ok((writer.store(), writer))
}
