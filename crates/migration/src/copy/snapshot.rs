//! Copies a snapshot of the source cluster, with all of its history.
//!
//! ```text
//! snapshot ─► file in the data directory ─► records in order ─► this cluster's log, some MiB at a time
//! ```
//!
//! A copy may begin on an older one whose next revisions are compacted at the source. Then the snapshot
//! lacks the deletions of keys that the older copy still has, so they are added before the compacted
//! revision. No watch can begin there, and the compaction of the copy removes them again.
//!
//! If the older copy was whole, all changes up to the compacted revision are one step, the gap. So clients
//! can read all the time. A gap is one log entry, so its [size is limited](Batches::is_gap_too_large).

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
use super::stand_ins::StandIns;
use super::{continuity, download, runs, users};
use crate::Migration;
use crate::divergence;
use crate::histories::key_of;
use crate::steps::{compact, failed, propose_copy, propose_step};

/// Number of batches that are read ahead.
const BATCHES_AHEAD: usize = 2;

/// The percentage of `--memory-limit` that a gap may take.
const GAP_MEMORY_PERCENT: u64 = 33;

/// Number of the copy's keys that are read at once, in the search for deleted ones.
const KEYS_AT_ONCE: usize = 1024;

/// A batch, and the sender that reports that it has been applied.
type Proposal = (FollowCopy, oneshot::Sender<()>);

/// The outcome of reading a snapshot.
enum ReadOutcome {
    /// All records are sent. `compacted` is the revision of its last compaction, or 0.
    Sent {
        compacted: i64,
        users: FollowUsers,
    },
    GapTooLarge,
    /// It contradicts this revision of the copy. Nothing was sent.
    Diverged(i64),
}

/// Copies everything that a snapshot has and the copy has not. Returns false if the copy `is_whole` and the
/// gap is too large.
pub(crate) async fn copy(migration: &Migration, client: &Client, is_whole: bool) -> Result<bool> {
    let (sender, mut batches) = mpsc::channel::<Proposal>(BATCHES_AHEAD);
    let store = migration.member.store.clone();
    let gap_memory = migration.member.config.memory_limit / 100 * GAP_MEMORY_PERCENT;
    let gap_memory_max = usize::try_from(gap_memory).unwrap_or(usize::MAX);
    let reading = download::read(migration, client, move |file| {
        read(file, &store, is_whole, gap_memory_max, &sender)
    });
    let proposing = async move {
        while let Some((batch, applied)) = batches.recv().await {
            if !propose_copy(migration, &batch).await? {
                return Err(failed(
                    "another member is copying the source cluster at the same time",
                ));
            }
            // The reader waits only for some batches.
            let _ = applied.send(());
        }
        Ok(())
    };
    let (compacted, users) = match tokio::try_join!(reading, proposing)?.0 {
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

/// Sends the records that `store` lacks.
fn read(
    file: &Reader,
    store: &Store,
    is_whole: bool,
    gap_memory_max: usize,
    to: &mpsc::Sender<Proposal>,
) -> Result<ReadOutcome> {
    let compacted = compacted(file)?;
    let copied = store.current_revision();
    if is_whole
        && compacted > copied
        && let Some(revision) = continuity::find_break(records(file)?, compacted, store)?
    {
        return Ok(ReadOutcome::Diverged(revision));
    }
    let has_gap = is_whole && compacted > copied;
    let mut survivors = if compacted > copied && store.keys_count() > 0 {
        Some(Survivors::read(file, compacted)?)
    } else {
        None
    };
    let mut stand_ins =
        if has_gap { None } else { StandIns::plan(|| records(file), store, compacted)? };
    // Old releases of etcd also remove the deletions of the compacted revision itself.
    let deleted_at = (compacted - 1).max(copied + 1);
    let batches =
        if has_gap { Batches::with_gap(copied, compacted) } else { Batches::after(copied) };
    let mut to_log = Sender { to, store, batches, gap_memory_max, applied: None };
    let mut records = records(file)?;
    while let Some((key, pair)) = records.next_pair()? {
        let key = RevKey::decode(&key)?;
        let main = key.revision().main;
        if v2::is_reserved(&key_of(&(key, pair.clone()))?) {
            return Err(failed(
                "the source cluster has keys of the v2 API, which cannot be migrated",
            ));
        }
        while let Some(stand_ins) = &mut stand_ins
            && let Some((revision, pairs)) = stand_ins.next_before(main)?
        {
            for pair in pairs {
                to_log.add(to_log.next_in(revision).key(), pair)?;
            }
        }
        if let Some(survivors) = survivors.take_if(|_| main > deleted_at) {
            to_log.delete_others(&survivors, copied, deleted_at)?;
        }
        // The next record may complete the gap, which would send it.
        if to_log.is_gap_too_large() {
            return Ok(ReadOutcome::GapTooLarge);
        }
        if main > copied {
            to_log.add(key, pair)?;
        }
    }
    if let Some(survivors) = survivors {
        to_log.delete_others(&survivors, copied, deleted_at)?;
    }
    if to_log.is_gap_too_large() {
        return Ok(ReadOutcome::GapTooLarge);
    }
    to_log.finish()?;
    let users = users::read(file)?;
    Ok(ReadOutcome::Sent { compacted, users })
}

/// Returns the records of a snapshot, in order.
pub(crate) fn records(file: &Reader) -> Result<Cursor<'_>> {
    file.bucket(b"key")?.ok_or_else(|| failed("the snapshot of the source cluster has no keys"))
}

/// Returns the revision of the last compaction, finished or not, or 0.
pub(crate) fn compacted(file: &Reader) -> Result<i64> {
    let mut compacted = 0;
    for name in ["scheduledCompactRev", "finishedCompactRev"] {
        if let Some(value) = file.get(b"meta", name.as_bytes())? {
            compacted = compacted.max(RevKey::decode(&value)?.revision().main);
        }
    }
    Ok(compacted)
}

/// The keys that have a record in a snapshot up to its compacted revision. To save memory, only their
/// 128-bit hashes are kept.
struct Survivors {
    hasher: RandomState,
    sorted_hashes: Vec<[u64; 2]>,
}

impl Survivors {
    fn read(file: &Reader, compacted: i64) -> Result<Survivors> {
        let mut survivors = Survivors { hasher: RandomState::new(), sorted_hashes: Vec::new() };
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

/// Sends batches to the log.
struct Sender<'a> {
    to: &'a mpsc::Sender<Proposal>,
    store: &'a Store,
    batches: Batches,
    gap_memory_max: usize,
    /// Reports that the last batch has been applied.
    applied: Option<oneshot::Receiver<()>>,
}

impl Sender<'_> {
    fn add(&mut self, key: RevKey, pair: Bytes) -> Result<()> {
        self.batches.add(key, pair);
        while let Some(batch) = self.batches.take_full() {
            self.send(batch)?;
        }
        if self.batches.needs_folding(self.store) {
            if let Some(applied) = self.applied.take() {
                applied.blocking_recv().map_err(|_| interrupted())?;
            }
            self.batches.fold(self.store)?;
        }
        Ok(())
    }

    fn is_gap_too_large(&self) -> bool {
        self.batches.is_gap_too_large(self.gap_memory_max)
    }

    /// Returns the position after the records that `revision` already has.
    fn next_in(&self, revision: i64) -> Revision {
        let last = self.batches.last();
        Revision::new(revision, if last.main == revision { last.sub + 1 } else { 0 })
    }

    /// Deletes, in `revision`, the keys that the copy has at revision `copied` and that are no `survivors`.
    /// Stops early if that makes the gap too large.
    fn delete_others(&mut self, survivors: &Survivors, copied: i64, revision: i64) -> Result<()> {
        let mut last_key = Bytes::new();
        loop {
            let mut keys = Vec::new();
            self.store.visit_keys_after(&last_key, copied, |key| {
                keys.push(Bytes::copy_from_slice(key));
                keys.len() < KEYS_AT_ONCE
            })?;
            match keys.last() {
                Some(key) if !self.is_gap_too_large() => last_key = key.clone(),
                _ => return Ok(()),
            }
            for key in keys.into_iter().filter(|key| !survivors.contains(key)) {
                self.add(self.next_in(revision).tombstone_key(), runs::tombstone(key))?;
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
        let (sender, applied) = oneshot::channel();
        self.applied = Some(applied);
        self.to.blocking_send((batch, sender)).map_err(|_| interrupted())
    }
}

/// Returns the error of the reading thread after a step has failed.
fn interrupted() -> Error {
    failed("the copy was interrupted")
}
