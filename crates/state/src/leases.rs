//! The leases: the replicated set and, on the leader, their deadlines.
//!
//! Applying entries grants, revokes and attaches keys. The expiry loop and renewals
//! (`member/lease`) set deadlines by this member's clock, and nothing replicated depends on those.

mod clock;
pub mod memory;
mod owners;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::{LeaseRecord, Renewals};
use kvd_api::pb::kvdpeerpb::LeaseRecallReply;
use kvd_base::ids::Term;
use kvd_mvcc::{Expiry, LeaseChange, Lessor, Store, Table};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::apply::{is_copy, v2};
use crate::auth::LeaseKeys;
use crate::error::{Error, Result};
use crate::limits;
use clock::LeaseClock;
use memory::{Memory, Recalled, Reigns};

/// The leases of this member.
#[derive(Default)]
pub struct Leases {
    state: Mutex<LeaseState>,
    /// Locked from the choice of checkpoints until they are applied. A renewal must not clear a
    /// checkpoint before that is applied.
    pub checkpoints: tokio::sync::Mutex<()>,
    /// The term of the last entry, for a comparison without a lock.
    term: AtomicU64,
}

struct LeaseState {
    lessor: Lessor,
    /// This member's notes about renewals.
    memory: Memory,
    /// The latest term whose leader asked for the notes. Renewals of earlier leaders are refused.
    asked_by: Term,
    reigns: Reigns,
    /// The deadlines. Set while this member leads and manages the leases.
    primary: Option<Primary>,
    /// The permits for further leases of each user, and those that leases have taken.
    free_permits: HashMap<Arc<str>, Arc<Semaphore>>,
    permits: HashMap<i64, OwnedSemaphorePermit>,
}

impl Default for LeaseState {
    fn default() -> LeaseState {
        LeaseState {
            lessor: Lessor::default(),
            memory: Memory::new(Instant::now()),
            asked_by: Term(0),
            reigns: Reigns::default(),
            primary: None,
            free_permits: HashMap::new(),
            permits: HashMap::new(),
        }
    }
}

struct Primary {
    term: Term,
    /// True if a quorum notes each renewal before it is answered.
    has_notes: bool,
    /// The deadlines, in the time of `clock`.
    expiry: Expiry,
    clock: LeaseClock,
    /// Renewals of expired leases wait here until the lease is revoked. Dropping the sender wakes
    /// them.
    waiting: HashMap<i64, watch::Sender<()>>,
}

impl Primary {
    /// Gives a lease the time `left` from `now` on.
    fn set(&mut self, id: i64, left: Duration, now: Instant) {
        let now = self.clock.at(now);
        self.expiry.set(id, now + left, now);
    }

    /// Returns the time that a lease has at `now`: zero if it has expired, `None` if it is unknown.
    fn left(&self, id: i64, now: Instant) -> Option<Duration> {
        let deadline = self.expiry.deadline(id)?;
        Some(deadline.saturating_duration_since(self.clock.at(now)))
    }
}

/// The result of a renewal.
pub enum Renewal {
    /// This member does not manage the leases in this term.
    NotPrimary,
    /// The lease does not exist.
    Unknown,
    /// The lease has expired and will be revoked. The receiver fails when that is done.
    Expired(watch::Receiver<()>),
    /// The caller must clear the lease's checkpoint first.
    Checkpointed,
    /// The lease was renewed.
    Renewed {
        /// The TTL in seconds.
        ttl: i64,
        /// True if a quorum must note the renewal before it is answered.
        to_note: bool,
    },
}

/// The remaining time of a lease.
#[derive(Debug, PartialEq, Eq)]
pub enum TimeToLive {
    /// This member does not manage the leases in this term.
    NotPrimary,
    /// The lease does not exist.
    Unknown,
    /// The lease exists.
    Known {
        /// The remaining time in whole seconds. Negative if the lease has expired and waits to be
        /// revoked.
        ttl: i64,
        /// The granted TTL in seconds.
        granted_ttl: i64,
        /// The keys in byte order, if the caller wants them.
        keys: Vec<Bytes>,
    },
}

impl LeaseKeys for Leases {
    fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.keys(id).unwrap_or_default()
    }
}

impl Leases {
    /// Reads the leases from `store`.
    ///
    /// Errors: [`Error::Internal`] if a stored lease cannot be decoded.
    pub fn restore(store: &Store) -> Result<Leases> {
        let leases = Leases::default();
        leases.reload(store)?;
        Ok(leases)
    }

    /// Replaces the leases by those in `store`.
    ///
    /// Errors: [`Error::Internal`] if a stored lease cannot be decoded.
    pub(crate) fn reload(&self, store: &Store) -> Result<()> {
        let mut lessor = Lessor::default();
        let is_managed_here = !is_copy(store)?;
        for (_, record) in store.table_scan(Table::Lease) {
            let record = LeaseRecord::decode(record)
                .map_err(|error| Error::Internal(format!("a stored lease is damaged: {error}")))?;
            if is_managed_here {
                lessor.grant(record.id, record.ttl, record.remaining_ttl);
            }
        }
        if !lessor.is_empty() {
            store.visit_leased_keys(|key, to| lessor.change(&LeaseChange { key, from: 0, to }));
        }
        let position = store.applied().map(|position| position.bytes);
        let term = match position.map(kvd_raft::read_position) {
            Some(Ok(place)) => place.term,
            // Raft reports a damaged position. Without a term every lease gets its whole TTL.
            Some(Err(_)) | None => Term(0),
        };
        let mut state = self.state.lock();
        state.permits.retain(|id, _| lessor.get(*id).is_some());
        state.lessor = lessor;
        state.memory = Memory::new(Instant::now());
        state.reigns.enter(term);
        self.term.store(term.0, Ordering::Relaxed);
        // Only followers install snapshots, and the next leader makes its own deadlines.
        state.primary = None;
        Ok(())
    }

    /// Adds a lease. Returns false if the ID is in use.
    pub fn grant(&self, id: i64, ttl: i64) -> bool {
        let mut state = self.state.lock();
        let LeaseState { lessor, primary, memory, .. } = &mut *state;
        let granted = lessor.grant(id, ttl, 0);
        if granted {
            // Nothing replicated depends on this clock.
            let now = Instant::now();
            memory.renew(id, now);
            if let Some(primary) = primary {
                primary.set(id, seconds(ttl), now);
            }
        }
        granted
    }

    /// Records the term of an entry that is about to be applied.
    pub fn enter(&self, term: Term) {
        if self.term.swap(term.0, Ordering::Relaxed) != term.0 {
            self.state.lock().reigns.enter(term);
        }
    }

    /// Restarts the notes after a change of the members, because a quorum of the new members may
    /// lack notes that a quorum of the old ones had.
    pub(crate) fn members_changed(&self) {
        self.state.lock().memory = Memory::new(Instant::now());
    }

    /// Records the declaration of the leader of `term` about the notes on its renewals.
    pub fn declare(&self, term: Term, renewals: Renewals) {
        let mut state = self.state.lock();
        match renewals {
            Renewals::Same => {}
            Renewals::Noted => state.reigns.noted = term,
            Renewals::NotedAnew => {
                state.reigns.noted = term;
                state.memory = Memory::new(Instant::now());
            }
            Renewals::Unnoted => state.reigns.noted = Term(0),
        }
    }

    /// Notes renewals by the leader of `term`. Returns false if a later leader has asked for the
    /// notes.
    pub fn note(&self, term: Term, ids: &[i64], now: Instant) -> bool {
        let mut state = self.state.lock();
        if term < state.asked_by {
            return false;
        }
        let LeaseState { lessor, memory, .. } = &mut *state;
        for id in ids {
            // A lease that is not granted here yet gets its note when it is.
            if lessor.get(*id).is_some() {
                memory.renew(*id, now);
            }
        }
        true
    }

    /// Returns the notes for the leader of `term`, or `None` if a later leader has asked for them.
    pub fn recall(&self, term: Term, now: Instant) -> Option<(LeaseRecallReply, Reigns)> {
        let mut state = self.state.lock();
        if term < state.asked_by {
            return None;
        }
        state.asked_by = term;
        let reply =
            LeaseRecallReply { known: true, noted: state.reigns.noted.0, ..state.memory.tell(now) };
        Some((reply, state.reigns))
    }

    /// Returns the term in which this member manages the leases, if a quorum notes its renewals.
    pub fn noting_term(&self) -> Option<Term> {
        let state = self.state.lock();
        let primary = state.primary.as_ref().filter(|primary| primary.has_notes);
        primary.map(|primary| primary.term)
    }

    /// Sets if a quorum must note each renewal before it is answered. Does nothing unless this
    /// member manages the leases in `term`.
    pub fn set_notes(&self, term: Term, has_notes: bool) {
        let primary = &mut self.state.lock().primary;
        if let Some(primary) = primary.as_mut().filter(|primary| primary.term == term) {
            primary.has_notes = has_notes;
        }
    }

    /// Removes the keys from a lease and returns them in byte order, or `None` for an unknown
    /// lease. The caller deletes them and then calls [`Self::revoke`]. There may be many, so that
    /// happens without the lock.
    pub(crate) fn take_keys(&self, id: i64) -> Option<BTreeSet<Box<[u8]>>> {
        self.state.lock().lessor.take_keys(id)
    }

    /// Returns the keys of a lease in byte order, or `None` for an unknown lease.
    pub fn keys(&self, id: i64) -> Option<Vec<Bytes>> {
        let state = self.state.lock();
        let lease = state.lessor.get(id)?;
        Some(lease.keys().map(Bytes::copy_from_slice).collect())
    }

    /// Returns the number of keys of a lease, or 0 for an unknown lease.
    pub fn keys_count(&self, id: i64) -> usize {
        let state = self.state.lock();
        state.lessor.get(id).map_or(0, |lease| lease.keys().len())
    }

    /// Returns true if the lease is the TTL of a node in the v2 tree.
    pub(crate) fn is_v2(&self, id: i64) -> bool {
        let state = self.state.lock();
        let lease = state.lessor.get(id);
        lease.is_some_and(|lease| lease.keys().next().is_some_and(v2::is_reserved))
    }

    /// Removes a lease whose keys are deleted.
    pub fn revoke(&self, id: i64) {
        let mut state = self.state.lock();
        state.lessor.revoke(id);
        state.permits.remove(&id);
        state.memory.forget(id);
        if let Some(primary) = &mut state.primary {
            primary.expiry.remove(id);
            primary.waiting.remove(&id);
        }
    }

    /// Sets the remaining time of a lease. Returns its record to store, or `None` for an unknown
    /// lease.
    pub fn checkpoint(&self, id: i64, remaining_ttl: i64) -> Option<LeaseRecord> {
        let mut state = self.state.lock();
        let lease = state.lessor.checkpoint(id, remaining_ttl)?;
        Some(LeaseRecord { id, ttl: lease.granted_ttl(), remaining_ttl })
    }

    /// Moves keys between leases.
    pub fn change(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for change in changes {
            state.lessor.change(change);
        }
    }

    /// Returns true if the lease exists.
    pub fn contains(&self, id: i64) -> bool {
        self.state.lock().lessor.get(id).is_some()
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.state.lock().lessor.len()
    }

    /// Returns true if there are no leases.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the IDs of all leases except those of the v2 tree. They are in order of deadline on
    /// the leader, else in order of ID.
    pub fn ids(&self) -> Vec<i64> {
        let state = self.state.lock();
        let mut ids: Vec<_> = state
            .lessor
            .iter()
            .filter(|(_, lease)| !lease.keys().next().is_some_and(v2::is_reserved))
            .map(|(id, _)| {
                let primary = state.primary.as_ref();
                (primary.and_then(|primary| primary.expiry.deadline(id)), id)
            })
            .collect();
        drop(state);
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Begins to manage the leases as the leader of `term`.
    ///
    /// If the notes in `recalled` are complete, a lease keeps its remaining time since the last
    /// renewal, but at least a third of its TTL. Clients renew once in that time, and they could
    /// not while there was no leader. Without notes a lease gets its TTL, or the remaining time of
    /// its last checkpoint. Every lease gets `extend` in addition.
    ///
    /// Leases never expire faster than [`limits::LEASE_EXPIRIES_AFTER_ELECTION`] a second; the rest
    /// live longer.
    pub fn promote(&self, term: Term, now: Instant, extend: Duration, recalled: Option<&Recalled>) {
        let mut state = self.state.lock();
        let lessor = &state.lessor;
        let mut deadlines: Vec<(Instant, i64)> = lessor
            .iter()
            .map(|(id, lease)| {
                let ttl = seconds(lease.granted_ttl());
                let whole = now + seconds(lease.ttl_to_grant());
                // The recalled notes lack a lease that was granted while they were collected.
                let renewed = recalled
                    .and_then(|recalled| recalled.renewed(id))
                    .map(|renewed| renewed.max(state.memory.renewed(id)));
                let left = renewed.map_or(whole, |renewed| (renewed + ttl).max(now + ttl / 3));
                (whole.min(left) + extend, id)
            })
            .collect();
        deadlines.sort_unstable();
        let a_second = limits::LEASE_EXPIRIES_AFTER_ELECTION;
        for at in a_second..deadlines.len() {
            let earliest = deadlines[at - a_second].0 + Duration::from_secs(1);
            deadlines[at].0 = deadlines[at].0.max(earliest);
        }
        let mut expiry = Expiry::new(limits::LEASE_CHECKPOINT_INTERVAL);
        for (deadline, id) in deadlines {
            expiry.set(id, deadline, now);
        }
        state.primary = Some(Primary {
            term,
            has_notes: recalled.is_some(),
            expiry,
            clock: LeaseClock::default(),
            waiting: HashMap::new(),
        });
    }

    /// Winds the [`clock`] of leases. Returns the length of the stall that ends at `now`, or zero.
    pub fn wind_clock(&self, now: Instant) -> Duration {
        let mut state = self.state.lock();
        let LeaseState { lessor, primary: Some(primary), memory, .. } = &mut *state else {
            return Duration::ZERO;
        };
        let stall = primary.clock.wind(now);
        if stall < limits::LEASE_STALL_LONG {
            return stall;
        }
        // Clients of the v2 API were told the time of day at which a node expires.
        for (id, lease) in lessor.iter() {
            if lease.keys().next().is_some_and(v2::is_reserved) {
                let expires = memory.renewed(id) + seconds(lease.granted_ttl());
                let left = expires.saturating_duration_since(now);
                if primary.left(id, now).is_some_and(|longer| longer > left) {
                    primary.set(id, left, now);
                }
            }
        }
        stall
    }

    /// Stops managing the leases and wakes the renewals that wait.
    pub fn demote(&self) {
        self.state.lock().primary = None;
    }

    /// Renews a lease at the time `now` if this member manages the leases in `term`.
    pub fn renew(&self, id: i64, term: Term, now: Instant) -> Renewal {
        let mut state = self.state.lock();
        let LeaseState { lessor, primary, memory, .. } = &mut *state;
        let Some(primary) = primary.as_mut().filter(|primary| primary.term == term) else {
            return Renewal::NotPrimary;
        };
        let Some(lease) = lessor.get(id) else {
            return Renewal::Unknown;
        };
        if primary.left(id, now).is_none_or(|left| left.is_zero()) {
            let waiting = primary.waiting.entry(id);
            let sender = waiting.or_insert_with(|| watch::channel(()).0);
            return Renewal::Expired(sender.subscribe());
        }
        if lease.remaining_ttl() > 0 || primary.expiry.is_checkpointed(id) {
            return Renewal::Checkpointed;
        }
        let ttl = lease.granted_ttl();
        primary.set(id, seconds(ttl), now);
        memory.renew(id, now);
        let to_note = primary.has_notes;
        Renewal::Renewed { ttl, to_note }
    }

    /// Gives a lease at least the time `left` from `now` on, also if it has expired.
    pub fn prolong(&self, id: i64, left: Duration, now: Instant) {
        if let Some(primary) = &mut self.state.lock().primary
            && primary.left(id, now).is_some_and(|before| before < left)
        {
            primary.set(id, left, now);
            primary.waiting.remove(&id);
        }
    }

    /// Records that the lease has no checkpoint any more, after the caller has applied that.
    pub fn cleared(&self, id: i64) {
        if let Some(primary) = &mut self.state.lock().primary {
            primary.expiry.cleared(id);
        }
    }

    /// Returns the remaining time of a lease at `now` if this member manages the leases in `term`.
    pub fn time_to_live(&self, id: i64, term: Term, now: Instant, want_keys: bool) -> TimeToLive {
        let state = self.state.lock();
        let Some(primary) = state.primary.as_ref().filter(|p| p.term == term) else {
            return TimeToLive::NotPrimary;
        };
        let (Some(lease), Some(deadline)) = (state.lessor.get(id), primary.expiry.deadline(id))
        else {
            return TimeToLive::Unknown;
        };
        let now = primary.clock.at(now);
        let ttl = if deadline >= now {
            whole_seconds(deadline - now)
        } else {
            -whole_seconds(now - deadline)
        };
        let keys = lease.keys().filter(|_| want_keys);
        TimeToLive::Known {
            ttl,
            granted_ttl: lease.granted_ttl(),
            keys: keys.map(Bytes::copy_from_slice).collect(),
        }
    }

    /// Returns at most `limit` leases that have expired at `now`, or none if this member does not
    /// lead.
    pub fn take_expired(&self, now: Instant, limit: usize) -> Vec<i64> {
        match &mut self.state.lock().primary {
            Some(primary) => primary.expiry.take_expired(
                primary.clock.at(now),
                limit,
                limits::LEASE_EXPIRY_RETRY,
            ),
            None => Vec::new(),
        }
    }

    /// Returns true if the lease exists and has expired at `now`.
    pub fn is_expired(&self, id: i64, now: Instant) -> bool {
        let state = self.state.lock();
        let left = state.primary.as_ref().and_then(|p| p.left(id, now));
        left.is_some_and(|left| left.is_zero())
    }

    /// Returns leases whose checkpoint is due at `now`, with their remaining seconds, rounded up.
    pub fn take_checkpoints(&self, now: Instant, limit: usize) -> Vec<(i64, i64)> {
        let mut state = self.state.lock();
        let LeaseState { lessor, primary, .. } = &mut *state;
        let Some(primary) = primary else {
            return Vec::new();
        };
        let due = primary.expiry.take_checkpoints(primary.clock.at(now), limit);
        let left = due.into_iter().map(|(id, left)| {
            let up = i64::from(left.subsec_nanos() > 0);
            (id, whole_seconds(left).saturating_add(up))
        });
        // After an election a lease may have more than its TTL left and needs no checkpoint.
        left.filter(|(id, left)| lessor.get(*id).is_some_and(|l| *left < l.granted_ttl())).collect()
    }
}

fn seconds(ttl: i64) -> Duration {
    // Applying a grant refuses TTLs that an instant cannot hold.
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0).min(limits::LEASE_TTL_MAX_SECONDS))
}

fn whole_seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
