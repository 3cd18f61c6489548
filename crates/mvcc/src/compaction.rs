//! Removes records that no reader may see any more.
//!
//! ```text
//! Writer::compact(R)   reads below R fail from now on; scheduledCompactRev = R
//! Writer::commit       the schedule is part of a closed unit: the job is queued
//! compaction thread    index: remove old revisions slice by slice; returns those at or below R that stay
//!                      records: mark the others as dead batch by batch, and hash all of them
//!                      finishedCompactRev = R, in the same unit as the last batch
//! ```
//!
//! It reads no values. A [rewrite](crate::storage::rewrite) returns the space later.
//!
//! A job visits every key, and all members run it at the same moment. While clients write, it therefore
//! [rests](Pacer) after each step, which leaves the lock of the index and the CPU to them.
//!
//! If a crash comes before `finishedCompactRev` is written, the job runs again after the restart.
//! Removing a record twice does no harm. A job starts no batch while a snapshot or a hash is being
//! read.
//!
//! Before the first batch it waits for the backup. `waitingCompactRev = R` says meanwhile that all records
//! are there, because a backup must know after a restart if some are missing.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::MutexGuard;

use crate::backend::schema::Table;
use crate::error::{Error, Result, catch_panic};
use crate::index::Kept;
use crate::integrity::hash_kv::Hasher;
use crate::integrity::local_digest::Summary;
use crate::jobs::{self, FINISHED, HOLD_POLL, Job, REPLACED, WAITING, encode_revision};
use crate::options::CompactionStep;
use crate::parts::StoreParts;
use crate::revision::{RevKey, Revision, RevisionCursor};
use crate::storage::records::{CompactionChanges, TableChange};
use crate::store::Store;
use crate::transfer::edits::WAIT_MAX;

impl Store {
    /// Returns true if a compaction has stopped waiting for the backup, and has records left to remove.
    pub fn is_removing_records(&self) -> bool {
        let parts = self.parts();
        let finished = jobs::decode_revision(self.table_get(Table::Meta, FINISHED));
        let is_unfinished = finished.is_ok_and(|it| it.unwrap_or(0) < parts.edits.removed());
        !parts.queue.is_idle() && (is_unfinished || parts.edits.has_gap())
    }

    /// Returns [`Error::Abandoned`] if a compaction or a rewrite has failed its own check since the start.
    pub fn abandoned_work(&self) -> Option<Error> {
        let work = (*self.parts().records.write_back.abandoned.lock())?;
        Some(Error::Abandoned { work })
    }

    /// Returns true if a compaction has ever kept a replaced key: one that the compacted revision had
    /// deleted and put again. The compactions of etcd and of kvd up to 0.2.0 lose such a key.
    pub fn has_kept_replaced_key(&self) -> bool {
        self.table_get(Table::Meta, REPLACED).is_some()
    }

    /// The same, but also true while a compaction runs that may find such a key.
    pub fn may_keep_replaced_key(&self) -> bool {
        let finished = self.table_get(Table::Meta, FINISHED);
        finished != self.table_get(Table::Meta, jobs::SCHEDULED) || self.has_kept_replaced_key()
    }
}

/// Length of the rest after a step, relative to the time that the step took.
const REST_FACTOR: u32 = 2;

/// Inserts the pauses between the steps of a job.
struct Pacer<'a> {
    parts: &'a StoreParts,
    /// The store's revision when the job began.
    first_revision: i64,
    step_start: Instant,
}

impl<'a> Pacer<'a> {
    fn new(parts: &'a StoreParts) -> Self {
        Pacer {
            parts,
            first_revision: parts.index.current(),
            step_start: Instant::now(),
        }
    }

    /// Pauses in proportion to the last step, unless nothing was written during the job or the job is
    /// urgent. Returns true if the job was interrupted.
    fn rest(&mut self) -> bool {
        if self.parts.index.current() == self.first_revision || self.parts.queue.is_urgent() {
            return self.pause(Duration::ZERO);
        }
        let time = self.step_start.elapsed() * REST_FACTOR;
        self.pause(time.min(self.parts.options.compaction_sleep))
    }

    /// Pauses for `time`. Returns true if the job was interrupted.
    fn pause(&mut self, time: Duration) -> bool {
        let is_interrupted = self.parts.queue.pause(time);
        self.step_start = Instant::now();
        is_interrupted
    }
}

/// Starts the thread that runs the jobs in the queue.
pub(crate) fn spawn(parts: Arc<StoreParts>) -> Result<JoinHandle<()>> {
    let spawned = thread::Builder::new()
        .name("mvcc-compaction".into())
        .spawn(move || {
            while let Some(job) = parts.queue.next() {
                match catch_panic("compaction", || run(&parts, job)) {
                    Ok(true) => parts.queue.done(Ok(Some(job.revision))),
                    Ok(false) => parts.queue.done(Ok(None)),
                    Err(error) => {
                        parts.queue.done(Err(error.to_string()));
                        if let Some(on_fault) = &parts.options.on_fault {
                            on_fault(&error);
                        }
                    }
                }
            }
        });
    spawned.map_err(|source| Error::io("the compaction thread", source))
}

/// Continues a compaction that did not finish before the store was closed, or sent as a snapshot.
pub(crate) fn resume(parts: &StoreParts, job: Job) -> Result<()> {
    let waiting = jobs::decode_revision(parts.ledger.get(Table::Meta, WAITING))?;
    if waiting.is_none_or(|revision| revision <= job.previous) {
        parts.edits.begin_removal(job.revision);
    }
    parts.index.begin_compaction(job.revision)?;
    parts.queue.extend([job]);
    Ok(())
}

/// Runs one job. Returns true if it has finished or is abandoned, and false if it was interrupted.
fn run(parts: &StoreParts, job: Job) -> Result<bool> {
    let started = Instant::now();
    let awaited = parts.edits.needs(job.revision).then_some(job.revision);
    note(parts, WAITING, awaited);
    let mut pacer = Pacer::new(parts);
    let Some(kept) = compact_index(parts, job.revision, &mut pacer) else {
        return Ok(false);
    };
    if kept.lacks_value {
        let error = parts.records.write_back.abandon("compaction");
        tracing::error!(revision = job.revision, %error, "cannot compact");
        return Ok(true);
    }
    if kept.has_replaced_key {
        note(parts, REPLACED, Some(job.revision));
    }
    report(parts, CompactionStep::Index(started.elapsed()));
    if !wait_for_backup(parts, job.revision) {
        return Ok(false);
    }
    let mut hasher = Hasher::new(job.previous, job.revision, &kept.revisions);
    let mut survivors = RevisionCursor(&kept.revisions);
    let mut from = Revision::default();
    let mut removed = 0;
    loop {
        let Some(in_batch) = wait_for_turn(parts) else {
            return Ok(false);
        };
        let batch = Instant::now();
        let limit = parts.options.compaction_batch_limit.max(1);
        let last = Revision::new(job.revision, i64::MAX);
        let page = parts.records.summaries(from, last);
        let (deletes, next) = sift(page, &mut survivors, limit, &mut hasher);
        // Only removing is worth the full pause.
        let is_pause_due = (removed + deletes.len()) / limit > removed / limit;
        removed += deletes.len();
        let tables = match next {
            Some(_) => Vec::new(),
            None => vec![finish(parts, job.revision)],
        };
        parts.records.append(CompactionChanges { deletes, tables });
        drop(in_batch);
        report(parts, CompactionStep::Batch(batch.elapsed()));
        let Some(next) = next else { break };
        from = next;
        let is_interrupted = if is_pause_due {
            pacer.pause(parts.options.compaction_sleep)
        } else {
            pacer.rest()
        };
        if is_interrupted {
            return Ok(false);
        }
    }
    let hash = hasher.finish(parts.index.current(), kept.has_keys);
    if job.previous_finished {
        parts.hashes.store(hash);
    }
    let took = started.elapsed();
    report(parts, CompactionStep::Finished { took, removed });
    tracing::info!(
        revision = job.revision,
        removed,
        kept = kept.revisions.len(),
        hash = hash.hash,
        ?took,
        "finished compaction"
    );
    Ok(true)
}

fn report(parts: &StoreParts, step: CompactionStep) {
    if let Some(on_compaction) = &parts.options.on_compaction {
        on_compaction(step);
    }
}

/// Hashes the records of `page` until `limit` of them are not in `kept`. Returns those, and the revision
/// after the last hashed one.
fn sift(
    page: Vec<Summary>,
    kept: &mut RevisionCursor<'_>,
    limit: usize,
    hasher: &mut Hasher<'_>,
) -> (Vec<RevKey>, Option<Revision>) {
    let mut deletes = Vec::new();
    let mut next = None;
    for record in page {
        if deletes.len() == limit {
            break;
        }
        if !kept.seek(record.key.revision()) {
            deletes.push(record.key);
        }
        hasher.write(record);
        next = record.key.revision().next();
    }
    (deletes, next)
}

/// Compacts the index when no reader holds an older revision. Returns the revisions that stay, or `None` if
/// the job was interrupted.
fn compact_index(parts: &StoreParts, revision: i64, pacer: &mut Pacer<'_>) -> Option<Kept> {
    while !parts.index.holds.admit_compaction(revision) {
        if parts.queue.pause(HOLD_POLL) {
            return None;
        }
    }
    let _gate = parts.keep_gate.lock();
    parts.index.compact(revision, || pacer.rest())
}

/// Begins a batch when no reader holds compaction back. Returns `None` if the job was interrupted.
fn wait_for_turn(parts: &StoreParts) -> Option<MutexGuard<'_, ()>> {
    loop {
        let in_batch = parts.records.begin_batch();
        if in_batch.is_some() || parts.queue.pause(HOLD_POLL) {
            return in_batch;
        }
    }
}

/// Waits until the backup has what a compaction at `revision` removes, or for [`WAIT_MAX`]. Returns false if
/// the job was interrupted.
fn wait_for_backup(parts: &StoreParts, revision: i64) -> bool {
    let begun = Instant::now();
    while may_be_needed(parts, revision) && begun.elapsed() < WAIT_MAX {
        if parts.queue.pause(HOLD_POLL) {
            return false;
        }
    }
    parts.edits.begin_removal(revision);
    note(parts, WAITING, None);
    true
}

/// Returns true if the backup may need the records up to `revision`. After a gap, a reader of the store may
/// be the full backup that begins the next chain. The job would have to wait for that reader anyway.
fn may_be_needed(parts: &StoreParts, revision: i64) -> bool {
    parts.edits.has_gap() && parts.records.compaction_held() || parts.edits.needs(revision)
}

/// Sets the entry `name` of [`Table::Meta`] to a revision, or removes it.
fn note(parts: &StoreParts, name: &'static [u8], revision: Option<i64>) {
    let key = Bytes::from_static(name);
    let value = revision.map(encode_revision);
    if parts.ledger.get(Table::Meta, &key) == value {
        return;
    }
    match &value {
        Some(value) => parts.ledger.set(Table::Meta, key.clone(), value.clone()),
        None => parts.ledger.remove(Table::Meta, &key),
    }
    let table = Table::Meta;
    parts.records.append(CompactionChanges {
        deletes: Vec::new(),
        tables: vec![TableChange { table, key, value }],
    });
}

/// Notes the end of a compaction in memory. Returns the change to write with the last batch.
fn finish(parts: &StoreParts, revision: i64) -> TableChange {
    let key = Bytes::from_static(FINISHED);
    let value = encode_revision(revision);
    parts.ledger.set(Table::Meta, key.clone(), value.clone());
    TableChange {
        table: Table::Meta,
        key,
        value: Some(value),
    }
}
