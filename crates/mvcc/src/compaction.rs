//! Compaction: removes the records that no reader can see any more.
//!
//! ```text
//! Writer::compact(R)   reads below R fail from now on; scheduledCompactRev = R
//! Writer::commit       the schedule is part of a closed flush unit: the job is queued
//! compaction thread    index: remove old revisions slice by slice, and list their records
//!                      hash the records since the previous compaction
//!                      records: mark the listed ones as dead, batch by batch
//!                      finishedCompactRev = R, with the last batch or after it
//!                      complete the hash with the older records that remain
//! ```
//!
//! A compaction reads no values. A [rewrite](crate::storage::rewrite) frees the disk space later.
//!
//! A job's cost is proportional to the changes since the previous job. All members compact at the same
//! moment, so while clients are writing, the job [pauses](Pacer) after each step to leave them the index lock
//! and CPU.
//!
//! If a crash comes before `finishedCompactRev` is written, the job runs again after the restart.
//! Removing a record twice does no harm. A job starts no batch while a snapshot or a hash is being
//! read.
//!
//! Before its first batch, the job waits for the continuous backup. While it waits, `waitingCompactRev = R`
//! records that nothing has been removed, because after a restart the backup must know if records are
//! missing.

use std::ops::Range;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::MutexGuard;

use crate::backend::schema::Table;
use crate::error::{Error, Result, catch_panic};
use crate::index::{Compacted, Garbage};
use crate::integrity::hash_kv::{Checksum, HashKv};
use crate::jobs::{self, FINISHED, HOLD_POLL, Job, REPLACED, WAITING, encode_revision};
use crate::options::CompactionStep;
use crate::parts::StoreParts;
use crate::revision::{RevKey, Revision};
use crate::storage::records::{CompactionChanges, TableChange};
use crate::store::Store;
use crate::transfer::edits::WAIT_MAX;

impl Store {
    /// Returns true while a compaction is removing old revisions. Returns false while it is only waiting for
    /// the continuous backup to upload them.
    pub fn is_removing_records(&self) -> bool {
        let parts = self.parts();
        let finished = jobs::decode_revision(self.table_get(Table::Meta, FINISHED));
        let is_unfinished = finished.is_ok_and(|it| it.unwrap_or(0) < parts.edits.removed());
        !parts.queue.is_idle() && (is_unfinished || parts.edits.has_gap())
    }

    /// Returns [`Error::Abandoned`] if a compaction or segment rewrite was abandoned since the store was
    /// opened, because it would have lost a record.
    pub fn abandoned_work(&self) -> Option<Error> {
        let work = (*self.parts().records.write_back.abandoned.lock())?;
        Some(Error::Abandoned { work })
    }

    /// Returns true if a compaction has ever kept a key that one transaction deleted and put again at exactly
    /// the compaction's revision. etcd, and kvd up to 0.2.0, have a bug that loses such a key.
    pub fn has_kept_replaced_key(&self) -> bool {
        self.table_get(Table::Meta, REPLACED).is_some()
    }
}

/// A compaction pauses after each step for this multiple of the time that the step took.
const REST_FACTOR: u32 = 2;
/// A compaction works at least this long between pauses, because each pause costs a system call or two.
const STEP_MIN: Duration = Duration::from_micros(200);

/// Pauses a compaction between its steps, so that clients get the index lock and the CPU.
struct Pacer<'a> {
    parts: &'a StoreParts,
    /// The store's revision when the compaction began. A higher one means that clients are writing.
    first_revision: i64,
    step_start: Instant,
}

impl<'a> Pacer<'a> {
    fn new(parts: &'a StoreParts) -> Self {
        Pacer { parts, first_revision: parts.index.current(), step_start: Instant::now() }
    }

    /// Pauses in proportion to the duration of the last step. Skips the pause if no client has written during
    /// the compaction, or if someone is waiting for it. Returns true if the compaction was interrupted.
    fn rest(&mut self) -> bool {
        if self.step_start.elapsed() < STEP_MIN {
            return false;
        }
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

/// Starts the thread that runs the queued compactions.
pub(crate) fn spawn(parts: Arc<StoreParts>) -> Result<JoinHandle<()>> {
    thread::Builder::new()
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
        })
        .map_err(|source| Error::io("the compaction thread", source))
}

/// Requeues a compaction that had not finished when the store was closed, or when its snapshot was taken.
pub(crate) fn resume(parts: &StoreParts, job: Job) -> Result<()> {
    let waiting = jobs::decode_revision(parts.ledger.get(Table::Meta, WAITING))?;
    if waiting.is_none_or(|revision| revision <= job.previous) {
        parts.edits.begin_removal(job.revision);
    }
    parts.queue.extend([job]);
    Ok(())
}

/// Runs one compaction. Returns true if it finished or was abandoned, and false if it was interrupted.
fn run(parts: &StoreParts, job: Job) -> Result<bool> {
    let started = Instant::now();
    let awaited = parts.edits.needs(job.revision).then_some(job.revision);
    set_meta_revision(parts, WAITING, awaited);
    let mut pacer = Pacer::new(parts);
    let Some(compacted) = compact_index(parts, job.revision, &mut pacer) else {
        return Ok(false);
    };
    if compacted.lacks_value {
        let error = parts.records.write_back.abandon("compaction");
        tracing::error!(revision = job.revision, %error, "cannot compact");
        return Ok(true);
    }
    if compacted.replaced_keys > 0 {
        set_meta_revision(parts, REPLACED, Some(job.revision));
    }
    report(parts, CompactionStep::Index(started.elapsed()));
    if !wait_for_backup(parts, job.revision) {
        return Ok(false);
    }
    let first_recent = Revision::new(job.previous + 1, 0);
    let end = Revision::new(job.revision + 1, 0);
    let Some(recent) = checksum(parts, first_recent..end, &mut pacer)? else {
        return Ok(false);
    };
    let Some(removed) = remove(parts, compacted.garbage, job.revision, &mut pacer) else {
        return Ok(false);
    };
    let Some(older) = checksum(parts, Revision::default()..first_recent, &mut pacer)? else {
        return Ok(false);
    };
    let hash = HashKv {
        hash: Checksum::of_bucket().and(older).and(recent).crc,
        compact_revision: job.previous,
        revision: job.revision,
        current_revision: parts.index.current(),
        has_keys: compacted.has_keys,
    };
    if job.previous_finished {
        parts.hashes.store(hash);
    }
    let took = started.elapsed();
    report(parts, CompactionStep::Finished { took, removed });
    tracing::info!(
        revision = job.revision,
        removed,
        hash = hash.hash,
        ?took,
        "finished compaction"
    );
    Ok(true)
}

/// Returns the checksum of the records in `revisions` that no compaction has removed, or `None` if the job
/// was interrupted. The segments cache it in blocks, so only new and changed blocks are computed.
fn checksum(
    parts: &StoreParts,
    revisions: Range<Revision>,
    pacer: &mut Pacer<'_>,
) -> Result<Option<Checksum>> {
    parts.records.write_back.write_out()?;
    let segments = parts.records.write_back.segments();
    let mut checksum = Checksum::default();
    let mut from = revisions.start;
    while let Some((next, resume)) = segments.checksum(from, revisions.end) {
        if pacer.rest() {
            return Ok(None);
        }
        checksum = checksum.and(next);
        from = resume;
    }
    Ok(Some(checksum))
}

/// Marks the obsolete records in `garbage` as deleted, removes their times, and marks the compaction at
/// `revision` as finished. Returns the number of records, or `None` if the compaction was interrupted.
fn remove(
    parts: &StoreParts,
    mut garbage: Garbage,
    revision: i64,
    pacer: &mut Pacer<'_>,
) -> Option<usize> {
    let limit = parts.options.compaction_batch_limit.max(1);
    let mut removed = 0;
    loop {
        let in_batch = wait_for_batch(parts)?;
        let started = Instant::now();
        let deletes: Vec<RevKey> = garbage.by_ref().take(limit).collect();
        removed += deletes.len();
        let mut tables = Vec::new();
        for key in parts.obsolete_times(revision).take(limit) {
            parts.ledger.remove(Table::Meta, &key);
            tables.push(TableChange { table: Table::Meta, key, value: None });
        }
        let is_last = garbage.is_empty() && tables.len() < limit;
        tables.extend(is_last.then(|| finish(parts, revision)));
        parts.records.append(CompactionChanges { deletes, tables });
        drop(in_batch);
        report(parts, CompactionStep::Batch(started.elapsed()));
        if is_last {
            return Some(removed);
        }
        if pacer.pause(parts.options.compaction_sleep) {
            return None;
        }
    }
}

fn report(parts: &StoreParts, step: CompactionStep) {
    if let Some(on_compaction) = &parts.options.on_compaction {
        on_compaction(step);
    }
}

/// Waits until no reader is using a revision below `revision`, and then compacts the key index. Returns
/// `None` if the compaction was interrupted.
fn compact_index(parts: &StoreParts, revision: i64, pacer: &mut Pacer<'_>) -> Option<Compacted> {
    while !parts.index.holds.admit_compaction(revision) {
        if parts.queue.pause(HOLD_POLL) {
            return None;
        }
    }
    let _gate = parts.keep_gate.lock();
    parts.index.compact(revision, || pacer.rest())
}

/// Waits until no snapshot or hash is reading the store. Returns a lock guard that allows the compaction to
/// remove one batch of records, or `None` if the compaction was interrupted.
fn wait_for_batch(parts: &StoreParts) -> Option<MutexGuard<'_, ()>> {
    loop {
        let in_batch = parts.records.begin_batch();
        if in_batch.is_some() || parts.queue.pause(HOLD_POLL) {
            return in_batch;
        }
    }
}

/// Waits until the backup has uploaded the records that a compaction at `revision` removes, but at most
/// [`WAIT_MAX`]. Returns false if the job was interrupted.
fn wait_for_backup(parts: &StoreParts, revision: i64) -> bool {
    let begun = Instant::now();
    while may_be_needed(parts, revision) && begun.elapsed() < WAIT_MAX {
        if parts.queue.pause(HOLD_POLL) {
            return false;
        }
    }
    parts.edits.begin_removal(revision);
    set_meta_revision(parts, WAITING, None);
    true
}

/// Returns true if a compaction at `revision` should wait for the continuous backup. It also waits if the
/// backup has already missed revisions and a reader is scanning the whole store. That reader may be a new
/// full backup, and it blocks the compaction anyway.
fn may_be_needed(parts: &StoreParts, revision: i64) -> bool {
    parts.edits.has_gap() && parts.records.compaction_held() || parts.edits.needs(revision)
}

/// Sets the entry `name` of [`Table::Meta`] to a revision, or removes it.
fn set_meta_revision(parts: &StoreParts, name: &'static [u8], revision: Option<i64>) {
    let key = Bytes::from_static(name);
    let value = revision.map(encode_revision);
    if parts.ledger.get(Table::Meta, &key) == value {
        return;
    }
    match &value {
        Some(value) => parts.ledger.set(Table::Meta, &key, value),
        None => parts.ledger.remove(Table::Meta, &key),
    }
    let table = Table::Meta;
    parts.records.append(CompactionChanges {
        deletes: Vec::new(),
        tables: vec![TableChange { table, key, value }],
    });
}

/// Marks the compaction at `revision` as finished, in memory only. To make that durable, the caller must
/// write the returned table change together with the last batch of removed records.
fn finish(parts: &StoreParts, revision: i64) -> TableChange {
    let key = Bytes::from_static(FINISHED);
    let value = encode_revision(revision);
    parts.ledger.set(Table::Meta, &key, &value);
    TableChange { table: Table::Meta, key, value: Some(value) }
}

#[cfg(test)]
mod tests;
