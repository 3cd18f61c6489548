//! Following another cluster: its records, and the steps from the first copy to the take-over.
//!
//! ```text
//! NONE ──► COPYING ──► FOLLOWING ──► FENCING ──► OPEN
//!             ▲────────────┤  ▲          │        │
//!                          │  └─ LIFTING ◄────────┘ while this cluster has changed nothing
//!                          └──────┴────────────► OPEN, if the old cluster is lost
//! ```
//!
//! The state is in the log, so members cannot disagree about who takes writes. Until it is OPEN, no
//! client's change is applied here. Each state has a number, and only the next one is accepted: of two
//! members that propose at the same time, one wins.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Cluster`] | `follow` | encoded `FollowState`, if the cluster has ever followed another |
//! | [`Table::Lease`] | lease ID | until the cutover, a copy of the source cluster's lease |
//!
//! The copied leases are there for snapshots, backups, and a cutover from a lost cluster. [`Leases`] learns
//! of them only at the cutover, so they do not expire before.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{
    AmendFollowState, CopyLeases, Follow, FollowCopy, FollowState, FollowUsers, LeaseRecord,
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
/// Number of arrivals that wait to be taken. Above it, the oldest ones are dropped.
const ARRIVALS_MAX: usize = 1 << 16;
/// Most bytes of a prefix.
const PREFIX_BYTES_MAX: usize = 128;

/// A revision that was just copied.
pub struct Arrival {
    /// Its number.
    pub revision: i64,
    /// The [prefix](key_prefix) of its first key.
    pub prefix: String,
    /// Its first key, if it only deleted keys of one lease, as an expiry does.
    pub leased_key: Option<Bytes>,
}

/// Returns the folder of a key, or the key if it is in none. It helps an operator to find the writer.
pub fn key_prefix(key: &[u8]) -> String {
    let slash = key.iter().rposition(|byte| *byte == b'/');
    let end = slash.filter(|at| *at > 0).map_or(key.len(), |at| at + 1);
    String::from_utf8_lossy(&key[..end.min(PREFIX_BYTES_MAX)]).into_owned()
}

/// Returns the stored state.
///
/// Errors: [`Error::Internal`] if it cannot be decoded.
fn stored_state(store: &Store) -> Result<FollowState> {
    let record = store.table_get(Table::Cluster, KEY).unwrap_or_default();
    FollowState::decode(record)
        .map_err(|error| Error::Internal(format!("the stored state of following: {error}")))
}

/// Returns true if the cluster of `store` follows another one, or has done so.
///
/// Errors: [`Error::Internal`] if the state cannot be decoded.
pub fn has_followed(store: &Store) -> Result<bool> {
    Ok(stored_state(store)?.phase() != Phase::None)
}

/// Returns true if a cutover from a lost source cluster has skipped revisions after `revision`.
///
/// Errors: [`Error::Internal`] if the state cannot be decoded.
pub fn has_skipped_after(store: &Store, revision: i64) -> Result<bool> {
    let state = stored_state(store)?;
    Ok(state.skipped_revisions > 0 && revision < state.revision)
}

/// Returns true if `store` is a copy, whose leases another cluster manages.
///
/// Errors: [`Error::Internal`] if the state cannot be decoded.
pub(crate) fn is_copy(store: &Store) -> Result<bool> {
    let phase = stored_state(store)?.phase();
    Ok(!matches!(phase, Phase::None | Phase::Open))
}

/// Returns true if `tables` are those of a store that has only a part of its source cluster's keys.
pub(crate) fn is_partial_copy(tables: &[(Table, Bytes, Bytes)]) -> bool {
    let entry = tables.iter().find(|(table, key, _)| *table == Table::Cluster && key == KEY);
    let state = entry.and_then(|(.., record)| FollowState::decode(record.clone()).ok());
    state.is_some_and(|state| state.phase() == Phase::Copying)
}

/// Returns the stored leases in order of ID. A store with a damaged one does not open.
pub fn stored_leases(store: &Store) -> Vec<LeaseRecord> {
    let records = store.table_scan(Table::Lease).into_iter();
    records.filter_map(|(_, record)| LeaseRecord::decode(record).ok()).collect()
}

/// The cluster that takes the writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// This cluster, for good.
    Here,
    /// This cluster. It has changed nothing since the cutover, so it can still be given back.
    HereUnchanged,
    /// The source cluster.
    Source {
        /// False while this cluster's copy is incomplete.
        has_copy: bool,
    },
}

impl Owner {
    /// Returns true if the source cluster takes the writes.
    pub fn is_source(self) -> bool {
        matches!(self, Owner::Source { .. })
    }
}

/// The state of following another cluster. Only the applier changes it.
pub struct Following {
    state: watch::Sender<FollowState>,
    /// False if every request may pass, as in nearly all clusters. Every request reads this.
    is_checked: Arc<AtomicBool>,
    /// True if this member was started to follow another cluster. No command depends on it.
    is_wanted: bool,
    /// The last copied revisions. No command depends on them.
    arrivals: Mutex<VecDeque<Arrival>>,
}

impl Following {
    /// Reads the state from `store`. With `is_wanted`, clients wait until this cluster follows another one.
    ///
    /// Errors: [`Error::Internal`] if it cannot be decoded.
    pub fn restore(store: &Store, is_wanted: bool) -> Result<Following> {
        let following = Following {
            state: watch::Sender::new(FollowState::default()),
            is_checked: Arc::default(),
            is_wanted,
            arrivals: Mutex::default(),
        };
        following.reload(store)?;
        Ok(following)
    }

    /// Replaces the state by that in `store`.
    ///
    /// Errors: [`Error::Internal`] if it cannot be decoded.
    pub(super) fn reload(&self, store: &Store) -> Result<()> {
        self.replace(stored_state(store)?);
        Ok(())
    }

    fn replace(&self, state: FollowState) {
        let is_free = self.owner_in(&state) == Owner::Here;
        self.is_checked.store(!is_free, Ordering::Release);
        self.state.send_replace(state);
    }

    fn set(&self, writer: &mut Writer, state: FollowState) {
        let record = state.encode_to_vec().into();
        writer.table_put(Table::Cluster, Bytes::from_static(KEY), record);
        self.replace(state);
    }

    /// Returns the state.
    pub fn state(&self) -> FollowState {
        self.state.borrow().clone()
    }

    /// Subscribes to the state.
    pub fn subscribe(&self) -> watch::Receiver<FollowState> {
        self.state.subscribe()
    }

    fn phase(&self) -> Phase {
        self.state.borrow().phase()
    }

    /// Returns a flag that is false while the owner is [`Owner::Here`]. Every request reads it.
    pub fn may_be_upstream(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_checked)
    }

    /// Returns the owner of the data.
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

    /// Waits until `is_reached` accepts the owner.
    pub async fn wait_for_owner(&self, is_reached: impl Fn(Owner) -> bool) {
        let mut states = self.state.subscribe();
        // `self` has the sender, so this cannot fail.
        drop(states.wait_for(|state| is_reached(self.owner_in(state))).await);
    }

    /// Returns true if the store has all keys and leases, as a backup needs.
    pub fn is_complete(&self) -> bool {
        self.is_complete_in(&self.state.borrow())
    }

    fn is_complete_in(&self, state: &FollowState) -> bool {
        match self.owner_in(state) {
            Owner::Source { has_copy } => has_copy && state.has_leases,
            Owner::HereUnchanged | Owner::Here => true,
        }
    }

    /// Waits until [`Following::is_complete`] returns `is_complete`.
    pub async fn wait_for_complete(&self, is_complete: bool) {
        let mut states = self.state.subscribe();
        let reached = states.wait_for(|state| self.is_complete_in(state) == is_complete);
        // `self` has the sender, so this cannot fail.
        drop(reached.await);
    }

    /// Returns true while the log accepts steps of the copy. Unlike the owner, it depends on no flag.
    fn takes_copy(&self) -> bool {
        !matches!(self.phase(), Phase::None | Phase::Open)
    }

    /// Takes the revisions that were copied since the last call. Returns them with the revision of `store` at
    /// that moment.
    pub fn take_arrivals(&self, store: &Store) -> (VecDeque<Arrival>, i64) {
        let mut arrivals = self.arrivals.lock();
        (std::mem::take(&mut arrivals), store.current_revision())
    }

    /// Refuses a client's change while another cluster takes the writes. Notes the first one afterwards.
    ///
    /// Errors: [`WireError::NotWhileFollowing`].
    pub(super) fn admit(
        &self,
        writer: &mut Writer,
        request: &Request,
    ) -> std::result::Result<(), WireError> {
        if !self.is_checked.load(Ordering::Acquire)
            || commands::row(request).scope == Scope::Cluster
        {
            return Ok(());
        }
        if self.takes_copy() {
            return Err(WireError::NotWhileFollowing);
        }
        self.note_change(writer);
        Ok(())
    }

    /// Notes a change after the cutover, so that the source cluster cannot continue.
    pub(super) fn note_change(&self, writer: &mut Writer) {
        let mut state = self.state();
        if state.phase() == Phase::Open && !state.changed {
            state.changed = true;
            self.set(writer, state);
        }
    }

    /// Applies a step. One that came too late has no effect, and its proposer learns that.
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
            Some(Step::Users(_)) if !self.takes_copy() => false,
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
                        // Without a fence the source cluster is lost, and has listed no leases.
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
                    "a step of following that this version does not know: update this member",
                ));
            }
        };
        Ok(Applied::Followed { accepted })
    }

    /// Records a divergence while the source cluster owns the data. Afterwards records writes that slipped
    /// through the fence, or finishes the migration.
    pub(super) fn amend(&self, writer: &mut Writer, amendment: AmendFollowState) -> Applied {
        let mut state = self.state();
        let accepted = if amendment.finish || amendment.slipped_revision > 0 {
            state.phase() == Phase::Open
        } else {
            self.takes_copy() && state.divergence.is_empty()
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

    /// Changes the copied leases while the source cluster owns the data.
    pub(super) fn copy_leases(&self, writer: &mut Writer, copy: &CopyLeases) -> Applied {
        let accepted = self.takes_copy();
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

    /// Returns true if a later snapshot's users were copied before these. Several members may copy at once.
    fn has_newer(&self, auth: &Auth, users: &FollowUsers) -> bool {
        self.phase() != Phase::Copying && auth.view().revision() > users.revision.max(1)
    }

    /// Returns true if `next` may follow the current state.
    fn may_become(&self, next: &FollowState, store: &Store) -> bool {
        let state = self.state();
        let revision = store.current_revision();
        let is_allowed = match (state.phase(), next.phase()) {
            // The copy would not fit to data of this cluster.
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
        // Only a cluster whose source is lost opens with another history.
        let has_fence = state.phase() == Phase::Fencing && next.phase() == Phase::Open
            || next.phase() == Phase::Fencing;
        let is_allowed = is_allowed && (state.divergence.is_empty() || !has_fence);
        is_allowed && next.number == state.number + 1
    }

    /// Adds records of the old cluster. Returns false if others were added since the proposal.
    fn copy(&self, writer: &mut Writer, store: &Store, copy: &FollowCopy) -> Outcome<bool> {
        let is_next = copy.after == 0 || copy.after == store.current_revision();
        if !self.takes_copy() || !is_next {
            return Ok(false);
        }
        let is_partial = self.state().phase() == Phase::Copying;
        let records: Vec<_> = copy
            .records
            .iter()
            .map(|record| Ok((RevKey::decode(&record.key)?, record.pair.clone())))
            .collect::<kvd_mvcc::Result<_>>()?;
        if !is_partial && copy.after > 0 && copy.compacted > copy.after {
            writer.copy_gap(&records, copy.compacted)?;
            return Ok(true);
        }
        // Locked first, so that the store has no revision whose arrival is still to be noted.
        let mut arrivals = (!is_partial).then(|| self.arrivals.lock());
        let expired = writer.copy(&records, is_partial)?;
        if let Some(mut arrivals) = arrivals.take() {
            note_arrivals(&mut arrivals, &records, &expired);
        }
        let is_reached = is_partial || copy.compacted <= store.current_revision();
        if copy.compacted > 0 && is_reached {
            writer.copy_compaction(copy.compacted)?;
        }
        Ok(true)
    }
}

/// Notes copied revisions. Those in `expired` end a lease.
fn note_arrivals(arrivals: &mut VecDeque<Arrival>, records: &[(RevKey, Bytes)], expired: &[i64]) {
    for (key, pair) in records {
        let revision = key.revision().main;
        if arrivals.back().is_some_and(|last| last.revision == revision) {
            continue;
        }
        // The store has just decoded it.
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
}

/// Returns true if a step touches few keys. A cutover visits all keys with leases.
pub(super) fn is_small(follow: &Follow) -> bool {
    matches!(&follow.step, Some(Step::Copy(copy)) if copy.records.len() <= limits::INLINE_RANGE_KEYS)
}

/// Grants the leases of the old cluster with their whole TTL, as after an election, and attaches their
/// keys. A lease that is missing in `listed` gets `unknown_ttl` seconds.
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

/// Leaves the leases to the old cluster again, and keeps their records as the copy.
fn release_leases(writer: &mut Writer, store: &Store, leases: &Leases) {
    for mut record in stored_leases(store) {
        leases.revoke(record.id);
        record.remaining_ttl = 0;
        lease::store(writer, &record);
    }
}

/// Removes all leases, but not their keys.
fn drop_leases(writer: &mut Writer, store: &Store, leases: &Leases) {
    for (key, _) in store.table_scan(Table::Lease) {
        if let Ok(id) = key[..].try_into() {
            lease::forget(writer, leases, i64::from_be_bytes(id));
        }
    }
}
