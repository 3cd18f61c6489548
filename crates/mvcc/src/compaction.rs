//! Removes records that no reader may see any more.
//!
//! ```text
//! Writer::compact(R)   reads below R fail from now on; scheduledCompactRev = R
//! Writer::commit       the schedule is part of a closed unit: the job is queued
//! compaction thread    index: remove old revisions slice by slice; returns those at or below R that stay
//!                      records: remove the others batch by batch, and hash all of them
//!                      finishedCompactRev = R, in the same unit as the last batch
//! ```
//!
//! If a crash comes before `finishedCompactRev` is written, the job runs again after the restart.
//! Removing a record twice does no harm. A job starts no batch while a snapshot or a hash is being
//! read.
//!
//! Before the first batch it waits for the backup. `waitingCompactRev = R` says meanwhile that all records
//! are there, because a backup must know after a restart if some are missing.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use bytes::Bytes;

use crate::backend::schema::Table;
use crate::edits::WAIT_MAX;
use crate::error::{Error, Result, catch_panic};
use crate::hash::Hasher;
use crate::jobs::{self, FINISHED, HOLD_POLL, Job, WAITING, encode_revision};
use crate::options::CompactionStep;
use crate::parts::StoreParts;
use crate::records::{Aside, TableChange};
use crate::revision::Revision;

/// Starts the thread that runs the jobs in the queue.
pub(crate) fn spawn(core: Arc<StoreParts>) -> Result<JoinHandle<()>> {
    let spawned = thread::Builder::new()
        .name("mvcc-compaction".into())
        .spawn(move || {
            while let Some(job) = core.queue.next() {
                match catch_panic("compaction", || run(&core, job)) {
                    Ok(true) => core.queue.done(Ok(Some(job.revision))),
                    Ok(false) => core.queue.done(Ok(None)),
                    Err(error) => {
                        core.queue.done(Err(error.to_string()));
                        if let Some(on_fault) = &core.options.on_fault {
                            on_fault(&error);
                        }
                    }
                }
            }
        });
    spawned.map_err(|source| Error::io("the compaction thread", source))
}

/// Continues a compaction that did not finish before the store was closed, or sent as a snapshot.
pub(crate) fn resume(core: &StoreParts, job: Job) -> Result<()> {
    let waiting = jobs::decode_revision(core.ledger.get(Table::Meta, WAITING))?;
    if waiting.is_none_or(|revision| revision <= job.previous) {
        core.edits.begin_removal(job.revision);
    }
    core.index.begin_compaction(job.revision)?;
    core.queue.extend([job]);
    Ok(())
}

/// Runs one job. Returns true if it has finished, and false if it was interrupted.
fn run(core: &StoreParts, job: Job) -> Result<bool> {
    let started = Instant::now();
    note_waiting(core, core.edits.needs(job.revision).then_some(job.revision));
    let kept = {
        let _gate = core.keep_gate.lock();
        core.index
            .compact(job.revision, || core.queue.is_interrupted())
    };
    let Some(kept) = kept else { return Ok(false) };
    let tell = |step| {
        if let Some(on_compaction) = &core.options.on_compaction {
            on_compaction(step);
        }
    };
    tell(CompactionStep::Index(started.elapsed()));
    if !wait_for_backup(core, job.revision) {
        return Ok(false);
    }
    let mut hasher = Hasher::new(job.previous, job.revision, &kept);
    let mut from = Revision::default();
    let mut removed = 0;
    loop {
        while core.records.compaction_held() {
            if core.queue.pause(HOLD_POLL) {
                return Ok(false);
            }
        }
        let batch = Instant::now();
        let limit = core.options.compaction_batch_limit.max(1);
        let to = Revision::new(job.revision, i64::MAX);
        let mut deletes = Vec::new();
        let next = core.records.each_page(from, to, limit, |page| {
            for (key, value) in &page {
                if kept.binary_search(&key.revision()).is_err() {
                    deletes.push(*key);
                }
                hasher.write(key, value);
            }
            ControlFlow::Continue(())
        })?;
        removed += deletes.len();
        let tables = match next {
            Some(_) => Vec::new(),
            None => vec![finish(core, job.revision)],
        };
        core.records.append(Aside { deletes, tables });
        tell(CompactionStep::Batch(batch.elapsed()));
        let Some(next) = next else { break };
        from = next;
        if core.queue.pause(core.options.compaction_sleep) {
            return Ok(false);
        }
    }
    let hash = hasher.finish(core.index.current());
    if job.previous_finished {
        core.hashes.store(hash);
    }
    let took = started.elapsed();
    tell(CompactionStep::Finished { took, removed });
    tracing::info!(
        revision = job.revision,
        removed,
        kept = kept.len(),
        hash = hash.hash,
        ?took,
        "finished compaction"
    );
    Ok(true)
}

/// Waits until the backup has what a compaction at `revision` removes, or for [`WAIT_MAX`]. Returns false if
/// the job was interrupted.
fn wait_for_backup(core: &StoreParts, revision: i64) -> bool {
    let begun = Instant::now();
    while core.edits.needs(revision) && begun.elapsed() < WAIT_MAX {
        if core.queue.pause(HOLD_POLL) {
            return false;
        }
    }
    core.edits.begin_removal(revision);
    note_waiting(core, None);
    true
}

/// Writes that a compaction to `revision` waits for the backup, or that none does.
fn note_waiting(core: &StoreParts, revision: Option<i64>) {
    let (key, value) = (Bytes::from_static(WAITING), revision.map(encode_revision));
    if core.ledger.get(Table::Meta, &key) == value {
        return;
    }
    match &value {
        Some(value) => core.ledger.set(Table::Meta, key.clone(), value.clone()),
        None => core.ledger.remove(Table::Meta, &key),
    }
    let table = Table::Meta;
    core.records.append(Aside {
        deletes: Vec::new(),
        tables: vec![TableChange { table, key, value }],
    });
}

/// Notes the end of a compaction in memory. Returns the change to write with the last batch.
fn finish(core: &StoreParts, revision: i64) -> TableChange {
    let (key, value) = (Bytes::from_static(FINISHED), encode_revision(revision));
    core.ledger.set(Table::Meta, key.clone(), value.clone());
    TableChange {
        table: Table::Meta,
        key,
        value: Some(value),
    }
}
