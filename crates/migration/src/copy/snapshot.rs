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
//! can read all the time. The limit is [`GAP_BYTES_MAX`].

use std::collections::HashSet;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::{FollowCopy, FollowUsers};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_bbolt::{Cursor, Reader};
use kvd_client::Client;
use kvd_mvcc::{RangeOptions, RevKey, Revision, Store};
use kvd_state::apply::v2;
use kvd_state::error::{Error, Result};
use prost::Message;
use tokio::sync::mpsc;

use super::batches::Batches;
use super::{continuity, download, users};
use crate::Migration;
use crate::divergence;
use crate::histories::key_of;
use crate::steps::{compact, failed, propose_copy, propose_step};

/// Number of batches that are read ahead.
const BATCHES_AHEAD: usize = 2;

/// Most bytes of a gap. Readers and writers wait while it is applied.
const GAP_BYTES_MAX: usize = 64 << 20;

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
    let (sender, mut batches) = mpsc::channel(BATCHES_AHEAD);
    let store = migration.member.store.clone();
    let reading =
        download::read(migration, client, move |file| read(file, &store, is_whole, &sender));
    let proposing = async move {
        while let Some(batch) = batches.recv().await {
            if !propose_copy(migration, &batch).await? {
                return Err(failed(
                    "another member is copying the source cluster at the same time",
                ));
            }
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
    to: &mpsc::Sender<FollowCopy>,
) -> Result<ReadOutcome> {
    let compacted = compacted(file)?;
    let copied = store.current_revision();
    if is_whole
        && compacted > copied
        && let Some(revision) = continuity::find_break(records(file)?, compacted, store)?
    {
        return Ok(ReadOutcome::Diverged(revision));
    }
    let mut gone =
        if compacted > copied { deleted_keys(file, store, compacted)? } else { HashSet::new() };
    // Old releases of etcd also remove the deletions of the compacted revision itself.
    let deleted_at = (compacted - 1).max(copied + 1);
    let mut to_log = Sender {
        to,
        batches: if is_whole && compacted > copied {
            Batches::with_gap(copied, compacted)
        } else {
            Batches::after(copied)
        },
    };
    let mut records = records(file)?;
    while let Some((key, pair)) = records.next_pair()? {
        let key = RevKey::decode(&key)?;
        let main = key.revision().main;
        if v2::is_reserved(&key_of(&(key, pair.clone()))?) {
            return Err(failed(
                "the source cluster has keys of the v2 API, which cannot be migrated",
            ));
        }
        if main > deleted_at {
            to_log.delete(&mut gone, deleted_at)?;
        }
        if main > copied {
            to_log.add(key, pair)?;
        }
        if to_log.batches.gap_bytes() > GAP_BYTES_MAX {
            return Ok(ReadOutcome::GapTooLarge);
        }
    }
    to_log.delete(&mut gone, deleted_at)?;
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

/// Returns the keys of the copy that have no record in `file` up to its `compacted` revision.
fn deleted_keys(file: &Reader, store: &Store, compacted: i64) -> Result<HashSet<Bytes>> {
    let mut keys = keys(store)?;
    let mut records = records(file)?;
    while let Some((position, pair)) = records.next_pair()? {
        let position = RevKey::decode(&position)?;
        if keys.is_empty() || position.revision().main > compacted {
            break;
        }
        keys.remove(&key_of(&(position, pair))?);
    }
    Ok(keys)
}

/// Returns all keys of the copy.
fn keys(store: &Store) -> Result<HashSet<Bytes>> {
    let options = RangeOptions { keys_only: true, ..RangeOptions::default() };
    let pairs = store.range(b"\0", b"\0", &options)?.kvs;
    pairs.into_iter().map(decode_key).collect()
}

fn decode_key(pair: Bytes) -> Result<Bytes> {
    let pair = KeyValue::decode(pair).map_err(|error| Error::Internal(error.to_string()))?;
    Ok(pair.key)
}

/// Sends batches to the log.
struct Sender<'a> {
    to: &'a mpsc::Sender<FollowCopy>,
    batches: Batches,
}

impl Sender<'_> {
    fn add(&mut self, key: RevKey, pair: Bytes) -> Result<()> {
        self.batches.add(key, pair);
        while let Some(batch) = self.batches.take_full() {
            self.send(batch)?;
        }
        Ok(())
    }

    /// Deletes keys at `revision`, after its own records.
    fn delete(&mut self, gone: &mut HashSet<Bytes>, revision: i64) -> Result<()> {
        for key in std::mem::take(gone) {
            let last = self.batches.last();
            let sub = if last.main == revision { last.sub + 1 } else { 0 };
            let deletion = KeyValue { key, ..KeyValue::default() };
            let at = Revision::new(revision, sub).tombstone_key();
            self.add(at, deletion.encode_to_vec().into())?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        while let Some(batch) = self.batches.take() {
            self.send(batch)?;
        }
        Ok(())
    }

    fn send(&self, batch: FollowCopy) -> Result<()> {
        // The receiver is gone if a step has failed.
        self.to.blocking_send(batch).map_err(|_| failed("the copy was interrupted"))
    }
}
