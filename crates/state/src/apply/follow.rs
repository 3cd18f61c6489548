//! The replicated side of a migration: the records copied from the source cluster, and the phases from the
//! initial copy to the cutover.
//!
//! ```text
//! NONE ──► COPYING ──► FOLLOWING ──► FENCING ──► OPEN
//!             ▲────────────┤  ▲          │        │
//!                          │  └─ LIFTING ◄────────┘ while this cluster has changed nothing
//!                          └──────┴────────────► OPEN, if the source cluster is lost
//! ```
//!
//! The phase changes through the log, so members cannot disagree about which cluster accepts writes. No
//! client write is applied here before OPEN. States are numbered and only the next number is accepted, so if
//! two members propose a state at the same time, exactly one wins.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Cluster`] | `follow` | encoded `FollowState`, if the cluster has ever followed another |
//! | [`Table::Lease`] | lease ID | until the cutover, a copy of the source cluster's lease |
//!
//! The copied leases are needed for snapshots, backups, and a cutover after the source cluster is lost. They
//! are added to [`Leases`] only at the cutover, so they cannot expire here before then.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{
    AmendFollowState, CopiedRecord, CopyLeases, Follow, FollowCopy, FollowState, FollowUsers,
    LeaseRecord,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{LeaseChange, RevKey, Store, Table, Writer};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

use super::commands::{self, Scope};
use super::outcome::{Applied, Failure, Outcome};
use super::{auth, lease};
use crate::auth::Auth;
use crate::error::{Error, Result};
use crate::leases::Leases;
use crate::limits;

const KEY: &[u8] = b"follow";
/// Maximum length of the queue that holds a summary of each revision copied from a migration's source
/// cluster. [`Following::take_arrivals`] empties the queue. When it is full, the oldest are dropped.
const ARRIVALS_MAX: usize = 1 << 16;
/// [`key_prefix`] truncates its result to this many bytes.
const PREFIX_BYTES_MAX: usize = 128;

/// Summarizes a revision that was just copied from the source cluster, so that the migration can detect
/// clients that still write to the source directly.
pub struct Arrival {
    pub revision: i64,
    /// The first key that the revision changed, [cut after its last slash](key_prefix).
    pub prefix: String,
    /// The first deleted key, if this revision only deleted keys of one lease. Such a revision may be a lease
    /// expiry rather than a client's write.
    pub leased_key: Option<Bytes>,
}

/// Returns `key` up to its last slash, such as `/app/` for `/app/x`, or all of it if it has no slash after
/// the first byte. Migration reports show this to help an operator identify the client that wrote the key.
pub fn key_prefix(key: &[u8]) -> String {
    let slash = key.iter().rposition(|byte| *byte == b'/');
    let end = slash.filter(|at| *at > 0).map_or(key.len(), |at| at + 1);
    String::from_utf8_lossy(&key[..end.min(PREFIX_BYTES_MAX)]).into_owned()
}

/// Reads the migration state from the store. Fails if it cannot be decoded.
fn stored_state(store: &Store) -> Result<FollowState> {
    let record = store.table_get(Table::Cluster, KEY).unwrap_or_default();
    FollowState::decode(record)
        .map_err(|error| Error::Internal(format!("the stored migration state is damaged: {error}")))
}

/// Returns true if this cluster is copying another cluster's data (`--follow`), or has done so in the past.
pub fn has_followed(store: &Store) -> Result<bool> {
    Ok(stored_state(store)?.phase() != Phase::None)
}

/// Returns true if the revision numbers have a gap after `revision`. A migration creates such a gap when it
/// cuts over after losing its source cluster.
pub fn has_skipped_after(store: &Store, revision: i64) -> Result<bool> {
    let state = stored_state(store)?;
    Ok(state.skipped_revisions > 0 && revision < state.revision)
}

/// Returns true if `store` is being migrated from a source cluster and the cutover has not happened yet.
pub(crate) fn is_copy(store: &Store) -> Result<bool> {
    let phase = stored_state(store)?.phase();
    Ok(!matches!(phase, Phase::None | Phase::Open))
}

/// Returns true if `tables` come from a store whose initial copy of the source cluster is unfinished.
pub(crate) fn is_partial_copy(tables: &[(Table, Bytes, Bytes)]) -> bool {
    let entry = tables.iter().find(|(table, key, _)| *table == Table::Cluster && key == KEY);
    let state = entry.and_then(|(.., record)| FollowState::decode(record.clone()).ok());
    state.is_some_and(|state| state.phase() == Phase::Copying)
}

/// Returns the stored leases in order of ID. Decoding errors are ignored, because a damaged lease would have
/// stopped the member from starting.
pub fn stored_leases(store: &Store) -> Vec<LeaseRecord> {
    store
        .table_rows(Table::Lease)
        .filter_map(|(_, record)| LeaseRecord::decode(record).ok())
        .collect()
}

/// Which cluster accepts client writes: this one, or the source cluster of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// This cluster: there was no migration, or its cutover can no longer be undone.
    Here,
    /// This cluster, after a cutover that can still be undone because nothing has been written since.
    HereUnchanged,
    /// The source cluster, to which this cluster forwards writes.
    Source {
        /// False until the initial copy of the source cluster's keys is complete.
        has_copy: bool,
    },
}

impl Owner {
    pub fn is_source(self) -> bool {
        matches!(self, Owner::Source { .. })
    }
}

/// The state of a migration from a source cluster. Only the applier changes it.
pub struct Following {
    state: watch::Sender<FollowState>,
    /// False if there is no migration, or if its cutover is final. Requests then skip all migration checks.
    needs_checks: Arc<AtomicBool>,
    /// True if this member was started with `--follow`. Flags differ between members, so the result of a
    /// command must not depend on this.
    is_wanted: bool,
    /// Summaries of the revisions recently copied from the source cluster. They are not replicated, so the
    /// result of a command must not depend on them.
    arrivals: Mutex<VecDeque<Arrival>>,
}

impl Following {
    /// Reads the migration state from `store`. Set `is_wanted` if the member was started with `--follow`: it
    /// then assumes that the source cluster handles writes even before copying has begun.
    ///
    /// Fails with [`Error::Internal`] if it cannot be decoded.
    pub fn restore(store: &Store, is_wanted: bool) -> Result<Following> {
        let following = Following {
            state: watch::Sender::new(FollowState::default()),
            needs_checks: Arc::default(),
            is_wanted,
            arrivals: Mutex::default(),
        };
        following.reload(store)?;
        Ok(following)
    }

    /// Reloads the migration state from `store`. Fails if it cannot be decoded.
    pub(super) fn reload(&self, store: &Store) -> Result<()> {
        self.replace(stored_state(store)?);
        Ok(())
    }

    fn replace(&self, state: FollowState) {
        let is_free = self.owner_in(&state) == Owner::Here;
        self.needs_checks.store(!is_free, Ordering::Release);
        self.state.send_replace(state);
    }

    fn set(&self, writer: &mut Writer, state: FollowState) {
        let record = state.encode_to_vec().into();
        writer.table_put(Table::Cluster, Bytes::from_static(KEY), record);
        self.replace(state);
    }

    pub fn state(&self) -> FollowState {
        self.state.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<FollowState> {
        self.state.subscribe()
    }

    fn phase(&self) -> Phase {
        self.state.borrow().phase()
    }

    /// Returns a shared flag that is true while a migration is running or its cutover can still be undone.
    /// Requests read it as a cheap test of whether they may have to be forwarded to the source cluster.
    pub fn may_be_upstream(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.needs_checks)
    }

    pub fn owner(&self) -> Owner {
        self.owner_in(&self.state.borrow())
    }

    fn owner_in(&self, state: &FollowState) -> Owner {
        match state.phase() {
            Phase::None if self.is_wanted => Owner::Source { has_copy: false },
            Phase::None => Owner::Here,
            Phase::Copying => Owner::Source { has_copy: false },
            Phase::Following | Phase::Fencing | Phase::Lifting => Owner::Source { has_copy: true },
            Phase::Open if state.changed => Owner::Here,
            Phase::Open => Owner::HereUnchanged,
        }
    }

    /// Waits until `is_reached` returns true for the current `Owner`, the cluster that accepts client writes.
    pub async fn wait_for_owner(&self, is_reached: impl Fn(Owner) -> bool) {
        let mut states = self.state.subscribe();
        // This cannot fail, because `self` keeps the sender alive.
        drop(states.wait_for(|state| is_reached(self.owner_in(state))).await);
    }

    /// Returns false while a migration has yet to copy some keys or leases from its source cluster. Backups
    /// wait until this is true.
    pub fn is_complete(&self) -> bool {
        self.is_complete_in(&self.state.borrow())
    }

    fn is_complete_in(&self, state: &FollowState) -> bool {
        match self.owner_in(state) {
            Owner::Source { has_copy } => has_copy && state.has_leases,
            Owner::HereUnchanged | Owner::Here => true,
        }
    }

    /// With `is_complete` true, waits until a migration has copied all keys and leases from its source
    /// cluster. With false, waits until some are missing.
    pub async fn wait_for_complete(&self, is_complete: bool) {
        let mut states = self.state.subscribe();
        // This cannot fail, because `self` keeps the sender alive.
        drop(states.wait_for(|state| self.is_complete_in(state) == is_complete).await);
    }

    /// Returns true from the start of a migration until its cutover. Unlike [`Following::owner`], this
    /// depends only on replicated state and not on the member's `--follow` flag, so the result of a command
    /// may depend on it.
    fn accepts_copies(&self) -> bool {
        !matches!(self.phase(), Phase::None | Phase::Open)
    }

    /// Takes the summaries of all revisions copied from the source cluster since the last call. Also returns
    /// the store's current revision, read under the same lock.
    pub fn take_arrivals(&self, store: &Store) -> (VecDeque<Arrival>, i64) {
        let mut arrivals = self.arrivals.lock();
        (std::mem::take(&mut arrivals), store.current_revision())
    }

    /// Rejects a client write during a migration, until the cutover. The first write after the cutover is
    /// recorded, because the cutover can then no longer be undone.
    pub(super) fn admit(
        &self,
        writer: &mut Writer,
        request: &Request,
    ) -> std::result::Result<(), WireError> {
        if !self.needs_checks.load(Ordering::Acquire)
            || commands::row(request).scope == Scope::Cluster
        {
            return Ok(());
        }
        if self.accepts_copies() {
            return Err(WireError::NotWhileFollowing);
        }
        self.note_change(writer);
        Ok(())
    }

    /// Records the first change after the cutover, from which point the cutover can no longer be undone.
    pub(super) fn note_change(&self, writer: &mut Writer) {
        let mut state = self.state();
        if state.phase() == Phase::Open && !state.changed {
            state.changed = true;
            self.set(writer, state);
        }
    }

    /// Applies one migration step: copied records, copied users, or a new phase. An outdated step has no
    /// effect, and is reported to its proposer as not accepted.
    pub(super) fn apply(
        &self,
        writer: &mut Writer,
        store: &Store,
        leases: &Leases,
        auth: &Auth,
        follow: Follow,
    ) -> Outcome<Applied> {
        let accepted = match follow.step {
            Some(Step::Copy(copy)) => self.copy(writer, store, &copy)?,
            Some(Step::Users(_)) if !self.accepts_copies() => false,
            Some(Step::Users(users)) if self.has_newer(auth, &users) => true,
            Some(Step::Users(users)) => {
                auth::replace(writer, store, auth, users)?;
                true
            }
            Some(Step::State(next)) if !self.may_become(&next, store) => false,
            Some(Step::State(next)) => {
                let state = self.state();
                match (state.phase(), next.phase()) {
                    (Phase::Copying, _) => writer.end_copy(),
                    (phase, Phase::Open) => {
                        // The cutover needs the source cluster's leases. In a normal cutover (from
                        // `Fencing`), the command lists all of them. From any other phase the source is lost,
                        // so also use the leases that were copied earlier.
                        let listed = match phase {
                            Phase::Fencing => follow.leases,
                            _ => [follow.leases, stored_leases(store)].concat(),
                        };
                        drop_leases(writer, store, leases);
                        take_leases(writer, store, leases, &listed, follow.unknown_ttl);
                    }
                    (Phase::Open, _) if state.has_leases => release_leases(writer, store, leases),
                    (Phase::Open, _) => drop_leases(writer, store, leases),
                    _ => {}
                }
                let next = FollowState {
                    divergence: state.divergence,
                    has_leases: state.has_leases,
                    slipped_revision: 0,
                    ..next
                };
                self.set(writer, next);
                true
            }
            None => {
                return Err(Failure::broken(
                    "the Raft log has a migration step \
                     that this version does not know: update this member",
                ));
            }
        };
        Ok(Applied::Followed { accepted })
    }

    /// Stores one of three facts about a migration, without changing its phase. Before the cutover: the
    /// copied data differs from the source cluster's. After the cutover: the source accepted writes that
    /// should have been blocked, or the migration is finished.
    pub(super) fn amend(&self, writer: &mut Writer, amendment: AmendFollowState) -> Applied {
        let mut state = self.state();
        let accepted = if amendment.finish || amendment.slipped_revision > 0 {
            state.phase() == Phase::Open
        } else {
            self.accepts_copies() && state.divergence.is_empty()
        };
        if accepted {
            if amendment.finish {
                (state.is_finished, state.keeps_fence, state.changed) = (true, false, true);
            } else if amendment.slipped_revision > 0 {
                state.slipped_revision = state.slipped_revision.max(amendment.slipped_revision);
            } else {
                state.divergence = amendment.divergence;
            }
            self.set(writer, state);
        }
        Applied::Followed { accepted }
    }

    /// Adds and removes copies of the source cluster's leases. Has no effect after the cutover.
    pub(super) fn copy_leases(&self, writer: &mut Writer, copy: &CopyLeases) -> Applied {
        let accepted = self.accepts_copies();
        if accepted {
            for record in &copy.granted {
                lease::store(writer, record);
            }
            for id in &copy.ended {
                writer.table_delete(Table::Lease, &id.to_be_bytes());
            }
            let mut state = self.state();
            if copy.is_complete && !state.has_leases {
                state.has_leases = true;
                self.set(writer, state);
            }
        }
        Applied::Followed { accepted }
    }

    /// Returns true if the users and roles already copied from the source cluster are newer than `users`.
    /// That can happen because several members may copy at the same time.
    fn has_newer(&self, auth: &Auth, users: &FollowUsers) -> bool {
        self.phase() != Phase::Copying && auth.view().revision() > users.revision.max(1)
    }

    /// Returns true if the migration may move from its current state to `next`.
    fn may_become(&self, next: &FollowState, store: &Store) -> bool {
        let state = self.state();
        let revision = store.current_revision();
        let is_allowed = match (state.phase(), next.phase()) {
            // Copying can start only on an empty store, because copied keys keep their original revision
            // numbers.
            (Phase::None, Phase::Copying) => revision == 1,
            (Phase::Copying | Phase::Lifting, Phase::Following)
            | (Phase::Following, Phase::Copying | Phase::Fencing)
            | (Phase::Fencing, Phase::Lifting) => true,
            (Phase::Following | Phase::Fencing | Phase::Lifting, Phase::Open) => {
                next.revision == revision
            }
            (Phase::Open, Phase::Lifting) => !state.changed,
            _ => false,
        };
        // If the copied data differs from the source cluster's, forbid the normal cutover, which goes through
        // `Fencing`. Only the cutover for a lost source cluster remains possible.
        let has_fence = state.phase() == Phase::Fencing && next.phase() == Phase::Open
            || next.phase() == Phase::Fencing;
        let is_allowed = is_allowed && (state.divergence.is_empty() || !has_fence);
        is_allowed && next.number == state.number + 1
    }

    /// Writes records copied from the source cluster. Returns false, without writing, if the store's revision
    /// has moved since they were proposed or the migration is not running.
    fn copy(&self, writer: &mut Writer, store: &Store, copy: &FollowCopy) -> Outcome<bool> {
        let is_next = copy.after == 0 || copy.after == store.current_revision();
        if !self.accepts_copies() || !is_next {
            return Ok(false);
        }
        let is_partial = self.state().phase() == Phase::Copying;
        if !is_partial && copy.after > 0 && copy.compacted > copy.after {
            writer.copy_gap(&copy.records, copy.compacted)?;
            return Ok(true);
        }
        // Lock the queue before writing to the store. Otherwise `take_arrivals` could return a store revision
        // whose summary is not in the queue yet.
        let mut arrivals = (!is_partial).then(|| self.arrivals.lock());
        let expired = writer.copy(&copy.records, is_partial)?;
        if let Some(mut arrivals) = arrivals.take() {
            note_arrivals(&mut arrivals, &copy.records, &expired)?;
        }
        let is_reached = is_partial || copy.compacted <= store.current_revision();
        if copy.compacted > 0 && is_reached {
            writer.copy_compaction(copy.compacted)?;
        }
        Ok(true)
    }
}

/// Queues a summary ([`Arrival`]) of each revision in `records`, which were copied from the source cluster.
/// `expired` lists, in order, the revisions that look like lease expiries.
fn note_arrivals(
    arrivals: &mut VecDeque<Arrival>,
    records: &[CopiedRecord],
    expired: &[i64],
) -> Outcome<()> {
    for CopiedRecord { key, pair, .. } in records {
        let revision = RevKey::decode(key)?.revision().main;
        if arrivals.back().is_some_and(|last| last.revision == revision) {
            continue;
        }
        // This cannot fail, because the store has just decoded the same bytes.
        let pair = KeyValue::decode(pair.clone()).unwrap_or_default();
        arrivals.push_back(Arrival {
            revision,
            prefix: key_prefix(&pair.key),
            leased_key: expired
                .binary_search(&revision)
                .is_ok()
                .then(|| Bytes::copy_from_slice(&pair.key)),
        });
    }
    let surplus = arrivals.len().saturating_sub(ARRIVALS_MAX);
    arrivals.drain(..surplus);
    Ok(())
}

/// Returns true if a migration step only copies a few keys, and is therefore quick to apply. A phase change
/// never qualifies, because a cutover visits every key that has a lease.
pub(super) fn is_small(follow: &Follow) -> bool {
    let Some(Step::Copy(copy)) = &follow.step else {
        return false;
    };
    copy.records.len() <= limits::INLINE_RANGE_KEYS
        && copy.records.iter().all(|record| record.runs.is_empty())
}

/// At the cutover, grants the source cluster's leases here with their full TTL and attaches their keys. A
/// lease that a key refers to but that is not in `listed` gets `unknown_ttl` seconds.
fn take_leases(
    writer: &mut Writer,
    store: &Store,
    leases: &Leases,
    listed: &[LeaseRecord],
    unknown_ttl: i64,
) {
    let mut grant = |record: LeaseRecord| {
        if leases.grant(record.id, record.ttl) {
            lease::store(writer, &record);
        }
    };
    listed.iter().for_each(|record| grant(*record));
    let changes: Vec<LeaseChange> = store
        .leased_keys()
        .into_iter()
        .map(|(key, to)| {
            grant(LeaseRecord { id: to, ttl: unknown_ttl, remaining_ttl: 0 });
            LeaseChange { key, from: 0, to }
        })
        .collect();
    leases.change(&changes);
}

/// Removes the leases from memory when a migration's cutover is undone, so that they cannot expire on this
/// cluster. Their stored records stay, as copies of the source cluster's leases.
fn release_leases(writer: &mut Writer, store: &Store, leases: &Leases) {
    for mut record in stored_leases(store) {
        leases.revoke(record.id);
        record.remaining_ttl = 0;
        lease::store(writer, &record);
    }
}

/// Removes all leases, but not their keys.
fn drop_leases(writer: &mut Writer, store: &Store, leases: &Leases) {
    for (key, _) in store.table_rows(Table::Lease) {
        if let Ok(id) = key[..].try_into() {
            lease::forget(writer, leases, i64::from_be_bytes(id));
        }
    }
}
