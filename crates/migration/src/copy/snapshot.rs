//! Copies a snapshot of the source cluster, with all of its history.
//!
//! ```text
//! snapshot ─► file in the data directory ─► records in order ─► this cluster's log, some MiB at a time
//! ```
//!
//! The store may already hold an older copy, say up to revision 100, while the source has been compacted at
//! 200. The snapshot then has no trace of a key that was deleted at revision 150. This module inserts a
//! tombstone for each such key at revision 199. Clients never see these tombstones, because the copy is then
//! compacted at 200 too.
//!
//! If the older copy was complete, all changes up to the compacted revision are applied atomically, so that
//! clients can keep reading. This batch, the *gap*, is one log entry, so its [size is
//! limited](Batches::is_gap_too_large).
//!
//! The gap may hold 64 MiB of changes, and use a third of `--memory-limit`. If more has changed, the member
//! rejects clients until the copy is complete again.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::{FollowCopy, FollowUsers};
use kvd_bbolt::{Cursor, Reader};
use kvd_client::Client;
use kvd_mvcc::{RevKey, Revision, Store};
use kvd_state::apply::v2;
use kvd_state::error::{Error, Result};
use tokio::sync::{mpsc, oneshot};

use super::batches::Batches;
use super::placeholders::Placeholders;
use super::{continuity, download, runs, users};
use crate::Migration;
use crate::divergence;
use crate::histories::key_of;
use crate::steps::{compact, failed, propose_copy, propose_step};

/// Maximum number of snapshot batches that may wait to be proposed.
const READ_AHEAD_BATCHES: usize = 2;

/// Revisions that the source has compacted are copied in a single batch, called the gap. That batch may use
/// this percentage of `--memory-limit`.
const GAP_MEMORY_PERCENT: u64 = 33;

/// The page size for scanning the local store for keys that the source has deleted.
const KEYS_PER_PAGE: usize = 1024;

/// A batch to propose, and a channel that is signalled once the batch has been applied.
type Proposal = (FollowCopy, oneshot::Sender<()>);

/// The outcome of reading a snapshot.
enum ReadOutcome {
    /// All records were sent. `compacted` is the snapshot's compacted revision, or 0 if it was never
    /// compacted.
    Sent {
        compacted: i64,
        users: FollowUsers,
    },
    GapTooLarge,
    /// The snapshot contradicts this revision of the copy. Nothing was sent.
    Diverged(i64),
}

/// Downloads a snapshot and copies the records that the store lacks. Returns false if a complete copy cannot
/// be updated atomically, because too much changed in the revisions that the source has compacted.
pub(crate) async fn copy(
    migration: &Migration,
    client: &Client,
    has_complete_copy: bool,
) -> Result<bool> {
    let (sender, mut batches) = mpsc::channel::<Proposal>(READ_AHEAD_BATCHES);
    let store = migration.member.store.clone();
    let gap_memory_bytes = migration.member.config.memory_limit / 100 * GAP_MEMORY_PERCENT;
    let gap_memory_max = usize::try_from(gap_memory_bytes).unwrap_or(usize::MAX);
    let read_snapshot = download::read(migration, client, move |file| {
        read(file, &store, has_complete_copy, gap_memory_max, &sender)
    });
    let propose_batches = async move {
        while let Some((batch, apply_ack)) = batches.recv().await {
            if !propose_copy(migration, &batch).await? {
                return Err(failed(
                    "another member is copying the source cluster at the same time",
                ));
            }
            // Ignore a failed send. The thread that reads the snapshot needs this acknowledgement only before
            // it run-length encodes a batch, and otherwise drops the receiver.
            let _ = apply_ack.send(());
        }
        Ok(())
    };
    let (compacted, users) = match tokio::try_join!(read_snapshot, propose_batches)?.0 {
        ReadOutcome::Sent { compacted, users } => (compacted, users),
        ReadOutcome::GapTooLarge => return Ok(false),
        ReadOutcome::Diverged(revision) => {
            let evidence = format!(
                "the source cluster does not continue the copy's history from revision {revision} on: {}",
                divergence::CAUSES
            );
            return Err(divergence::record(migration, &evidence).await);
        }
    };
    if compacted > 0 {
        compact(migration, compacted).await?;
    }
    if propose_step(migration, Step::Users(users)).await? {
        Ok(true)
    } else {
        Err(failed("another member is copying the source cluster at the same time"))
    }
}

/// Reads the snapshot `file`, and sends the records that `store` lacks to `channel` in batches.
fn read(
    file: &Reader,
    store: &Store,
    has_complete_copy: bool,
    gap_memory_max: usize,
    channel: &mpsc::Sender<Proposal>,
) -> Result<ReadOutcome> {
    let compacted = compacted_revision(file)?;
    let copied_revision = store.current_revision();
    if has_complete_copy
        && compacted > copied_revision
        && let Some(revision) = continuity::find_contradiction(records(file)?, compacted, store)?
    {
        return Ok(ReadOutcome::Diverged(revision));
    }
    let has_gap = has_complete_copy && compacted > copied_revision;
    let mut survivors = if compacted > copied_revision && store.keys_count() > 0 {
        Some(SurvivingKeys::read(file, compacted)?)
    } else {
        None
    };
    let mut placeholders =
        if has_gap { None } else { Placeholders::plan(|| records(file), store, compacted)? };
    // Copied keys that the snapshot lacks are deleted at `compacted - 1`, or at `compacted` if the copy is
    // only one revision behind, because old etcd releases drop the tombstones of the compacted revision.
    let tombstone_revision = (compacted - 1).max(copied_revision + 1);
    let batches = if has_gap {
        Batches::with_gap(copied_revision, compacted)
    } else {
        Batches::after(copied_revision)
    };
    let mut batch_sender = BatchSender { channel, store, batches, gap_memory_max, apply_ack: None };
    let mut records = records(file)?;
    while let Some((key, pair)) = records.next_pair()? {
        let key = RevKey::decode(&key)?;
        let record_revision = key.revision().main;
        if v2::is_reserved(&key_of(&(key, pair.clone()))?) {
            return Err(failed(
                "the source cluster has keys of the v2 API, which cannot be migrated",
            ));
        }
        // Records must be sent in revision order, so first insert the placeholders and tombstones that
        // precede this one.
        while let Some(placeholders) = &mut placeholders
            && let Some((revision, pairs)) = placeholders.next_before(record_revision)?
        {
            for pair in pairs {
                batch_sender.add(batch_sender.next_position_in(revision).key(), pair)?;
            }
        }
        if let Some(survivors) = survivors.take_if(|_| record_revision > tombstone_revision) {
            batch_sender.delete_missing_keys(&survivors, copied_revision, tombstone_revision)?;
        }
        // Check the size first, because adding the record may close the oversized batch and send it.
        if batch_sender.is_gap_too_large() {
            return Ok(ReadOutcome::GapTooLarge);
        }
        if record_revision > copied_revision {
            batch_sender.add(key, pair)?;
        }
    }
    if let Some(survivors) = survivors {
        batch_sender.delete_missing_keys(&survivors, copied_revision, tombstone_revision)?;
    }
    if batch_sender.is_gap_too_large() {
        return Ok(ReadOutcome::GapTooLarge);
    }
    batch_sender.finish()?;
    Ok(ReadOutcome::Sent { compacted, users: users::read(file)? })
}

/// Returns the records of a snapshot, in order.
pub(crate) fn records(file: &Reader) -> Result<Cursor<'_>> {
    file.bucket(b"key")?.ok_or_else(|| failed("the snapshot of the source cluster has no keys"))
}

/// Returns the revision of the snapshot's last compaction, even if unfinished. Returns 0 if there was none.
pub(crate) fn compacted_revision(file: &Reader) -> Result<i64> {
    let mut compacted = 0;
    for name in ["scheduledCompactRev", "finishedCompactRev"] {
        if let Some(value) = file.get(b"meta", name.as_bytes())? {
            compacted = compacted.max(RevKey::decode(&value)?.revision().main);
        }
    }
    Ok(compacted)
}

/// The keys that survived the source's compaction: each has a record in the snapshot at or before the
/// compacted revision. To save memory, only their 128-bit hashes are kept.
struct SurvivingKeys {
    hasher: RandomState,
    sorted_hashes: Vec<[u64; 2]>,
}

impl SurvivingKeys {
    fn read(file: &Reader, compacted: i64) -> Result<SurvivingKeys> {
        let mut survivors = SurvivingKeys { hasher: RandomState::new(), sorted_hashes: Vec::new() };
        let mut records = records(file)?;
        while let Some((position, pair)) = records.next_pair()? {
            let position = RevKey::decode(&position)?;
            if position.revision().main > compacted {
                break;
            }
            survivors.sorted_hashes.push(survivors.hash(&key_of(&(position, pair))?));
        }
        survivors.sorted_hashes.sort_unstable();
        Ok(survivors)
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        [0_u8, 1].map(|half| self.hasher.hash_one((half, key)))
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.sorted_hashes.binary_search(&self.hash(key)).is_ok()
    }
}

/// Groups records into batches, and sends them to the task that proposes them to the Raft log.
struct BatchSender<'a> {
    channel: &'a mpsc::Sender<Proposal>,
    store: &'a Store,
    batches: Batches,
    gap_memory_max: usize,
    /// Reports that the last batch has been applied.
    apply_ack: Option<oneshot::Receiver<()>>,
}

impl BatchSender<'_> {
    fn add(&mut self, key: RevKey, pair: Bytes) -> Result<()> {
        self.batches.add(key, pair);
        while let Some(batch) = self.batches.take_full() {
            self.send(batch)?;
        }
        if self.batches.needs_encoding(self.store) {
            if let Some(apply_ack) = self.apply_ack.take() {
                apply_ack.blocking_recv().map_err(|_| interrupted_error())?;
            }
            self.batches.encode_deletions(self.store)?;
        }
        Ok(())
    }

    fn is_gap_too_large(&self) -> bool {
        self.batches.is_gap_too_large(self.gap_memory_max)
    }

    /// Returns the next unused sub-revision of `revision`.
    fn next_position_in(&self, revision: i64) -> Revision {
        let last = self.batches.last();
        Revision::new(revision, if last.main == revision { last.sub + 1 } else { 0 })
    }

    /// Adds a tombstone in `revision` for each key that exists at `copied_revision` but is not among the
    /// `survivors`. Stops early if the gap becomes too large.
    fn delete_missing_keys(
        &mut self,
        survivors: &SurvivingKeys,
        copied_revision: i64,
        revision: i64,
    ) -> Result<()> {
        let mut last_key = Bytes::new();
        loop {
            let mut keys = Vec::new();
            self.store.visit_keys_after(&last_key, copied_revision, |key| {
                keys.push(Bytes::copy_from_slice(key));
                keys.len() < KEYS_PER_PAGE
            })?;
            match keys.last() {
                Some(key) if !self.is_gap_too_large() => last_key = key.clone(),
                _ => return Ok(()),
            }
            for key in keys.into_iter().filter(|key| !survivors.contains(key)) {
                self.add(self.next_position_in(revision).tombstone_key(), runs::tombstone(key))?;
            }
        }
    }

    fn finish(mut self) -> Result<()> {
        while let Some(batch) = self.batches.take() {
            self.send(batch)?;
        }
        Ok(())
    }

    fn send(&mut self, batch: FollowCopy) -> Result<()> {
        let (sender, apply_ack) = oneshot::channel();
        self.apply_ack = Some(apply_ack);
        self.channel.blocking_send((batch, sender)).map_err(|_| interrupted_error())
    }
}

/// The error that stops the reading thread after a proposal has failed.
fn interrupted_error() -> Error {
    failed("the copy was interrupted")
}
