//! The leases: the replicated set and, on the leader, their deadlines.
//!
//! Applying log entries grants and revokes leases, and attaches keys to them. The expiry loop and renewals
//! (`member/cluster/lease`) set deadlines by this member's clock, and nothing replicated depends on those.
//!
//! Renewals are not written to the log. Instead, a quorum *notes* the time of each renewal in memory before
//! it is acknowledged. A new leader *recalls* those times from a quorum, so that leases keep their remaining
//! time across a failover.

mod checkpoints;
mod clock;
mod lock;
mod owners;
mod promotion;
pub mod renewal_times;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::{LeaseRecord, Renewals};
use kvd_api::pb::kvdpeerpb::LeaseRecallReply;
use kvd_base::ids::Term;
use kvd_mvcc::{DenseMap, Expiry, LeaseChange, Lessor, Store, Table};
use prost::Message;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

use crate::apply::{is_copy, v2};
use crate::auth::{LeaseKeys, Verdict};
use crate::error::{Error, Result};
use crate::limits;
use clock::LeaseClock;
use lock::LeaseLock;
use renewal_times::{LeaderTerms, RenewalTimes};

/// All leases of the cluster and, while this member is the leader, their deadlines.
#[derive(Default)]
pub struct Leases {
    state: LeaseLock,
    /// Signalled when a renewal starts to wait for its lease's [checkpoint](checkpoints) to be cleared.
    clearing_wanted: Notify,
    /// The term of the last applied entry, cached so that a term change can be detected without the lock.
    term: AtomicU64,
}

struct LeaseState {
    lessor: Lessor,
    /// When each lease was last renewed, as far as this member has been told.
    renewal_times: RenewalTimes,
    /// The highest term whose leader has collected this member's lease renewal times. Renewals reported by
    /// earlier leaders are rejected, because the new leader would never learn of them.
    asked_by: Term,
    leader_terms: LeaderTerms,
    /// The lease deadlines. Set only while this member is the leader and manages the leases.
    primary: Option<Primary>,
    /// While the deadlines are [being set](promotion), the leases that were granted or revoked meanwhile.
    changed_in_promotion: Option<Vec<i64>>,
    /// One semaphore per user, which enforces `--max-leases-per-user`.
    free_permits: HashMap<Arc<str>, Arc<Semaphore>>,
    /// Maps a lease ID to the semaphore permit that counts the lease against its user's
    /// `--max-leases-per-user`.
    permits: DenseMap<i64, OwnedSemaphorePermit>,
}

impl Default for LeaseState {
    fn default() -> LeaseState {
        LeaseState {
            lessor: Lessor::default(),
            renewal_times: RenewalTimes::new(Instant::now()),
            asked_by: Term(0),
            leader_terms: LeaderTerms::default(),
            primary: None,
            changed_in_promotion: None,
            free_permits: HashMap::new(),
            permits: DenseMap::default(),
        }
    }
}

impl LeaseState {
    fn note_change(&mut self, id: i64) {
        if let Some(changed) = &mut self.changed_in_promotion {
            changed.push(id);
        }
    }

    fn begin_recall(&mut self, term: Term) -> Option<LeaderTerms> {
        self.asked_by = self.asked_by.max(term);
        (self.asked_by == term).then_some(self.leader_terms)
    }
}

struct Primary {
    term: Term,
    /// True if each renewal is acknowledged only after a quorum of members has saved its time in memory. This
    /// lets the next leader keep each lease's remaining time.
    has_notes: bool,
    /// The lease deadlines. They are measured by `clock`, which pauses while the leader is stalled.
    expiry: Expiry,
    clock: LeaseClock,
    /// Renewals wait here until their expired lease is revoked, or its checkpoint is cleared. Dropping the
    /// sender wakes them.
    waiting: HashMap<i64, watch::Sender<()>>,
    /// The leases whose checkpoints must be cleared for a renewal, in order of arrival.
    to_clear: VecDeque<i64>,
}

impl Primary {
    fn new(term: Term, has_notes: bool, expiry: Expiry) -> Primary {
        Primary {
            term,
            has_notes,
            expiry,
            clock: LeaseClock::default(),
            waiting: HashMap::new(),
            to_clear: VecDeque::new(),
        }
    }

    /// Returns a channel that closes when a renewal of lease `id` should be tried again.
    fn wait_for(&mut self, id: i64) -> watch::Receiver<()> {
        self.waiting.entry(id).or_insert_with(|| watch::channel(()).0).subscribe()
    }

    /// Sets the deadline of lease `id` to `now + left`.
    fn set(&mut self, id: i64, left: Duration, now: Instant) {
        let now = self.clock.at(now);
        self.expiry.set(id, now + left, now);
    }

    /// Returns a lease's remaining time at `now`: zero if it has expired, or `None` if it is unknown.
    fn left(&self, id: i64, now: Instant) -> Option<Duration> {
        let deadline = self.expiry.deadline(id)?;
        Some(deadline.saturating_duration_since(self.clock.at(now)))
    }
}

/// The result of trying to renew a lease on this member.
pub enum Renewal {
    /// This member is not the leader in the given term, or has not yet taken over the lease deadlines.
    NotPrimary,
    Unknown,
    /// The lease has expired and is about to be revoked. The receiver's channel closes when that has
    /// happened.
    Expired(watch::Receiver<()>),
    /// The renewal must not be acknowledged, because the lease's remaining TTL is stored in the Raft log (a
    /// checkpoint). The receiver's channel closes when that has been cleared, and the caller must then retry.
    Checkpointed(watch::Receiver<()>),
    Renewed {
        /// The TTL in seconds.
        ttl: i64,
        /// True if the caller must send the renewal to a quorum of members before it responds to the client.
        to_note: bool,
    },
}

/// The result of asking this member for a lease's remaining time.
#[derive(Debug, PartialEq, Eq)]
pub enum TimeToLive {
    /// This member is not the leader in the given term, or has not yet taken over the lease deadlines.
    NotPrimary,
    Unknown,
    Known {
        /// The remaining time in whole seconds. Negative if the lease has expired and waits to be
        /// revoked.
        ttl: i64,
        /// The granted TTL in seconds.
        granted_ttl: i64,
        /// The attached keys in byte order. Empty unless the caller asked for them.
        keys: Vec<Bytes>,
    },
}

impl LeaseKeys for Leases {
    fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.keys(id).unwrap_or_default()
    }

    /// Checks the keys in place, because a copy of a large lease's keys may not fit into memory.
    fn check_keys(&self, id: i64, check: impl FnMut(&[u8]) -> Verdict) -> Verdict {
        let state = self.state.lock();
        state.lessor.get(id).map_or(Ok(()), |lease| lease.keys().try_for_each(check))
    }
}

impl Leases {
    /// The approximate memory per lease on the leader, without its keys.
    pub const LEASE_BYTES: u64 =
        Lessor::LEASE_BYTES + RenewalTimes::LEASE_BYTES + Expiry::LEASE_BYTES;

    /// Reads the leases from `store`. Fails if a stored lease cannot be decoded.
    pub fn restore(store: &Store) -> Result<Leases> {
        let leases = Leases::default();
        leases.reload(store)?;
        Ok(leases)
    }

    /// Replaces the leases with those in `store`, and forgets all renewal times and deadlines. Fails if a
    /// stored lease cannot be decoded.
    pub(crate) fn reload(&self, store: &Store) -> Result<()> {
        self.state.is_reloading.store(true, Ordering::SeqCst);
        let result = self.replace_all(store);
        self.state.is_reloading.store(false, Ordering::SeqCst);
        result
    }

    /// Returns true while the leases are loaded from a snapshot. Most other methods then block.
    pub fn is_reloading(&self) -> bool {
        self.state.is_reloading.load(Ordering::SeqCst)
    }

    fn replace_all(&self, store: &Store) -> Result<()> {
        // Free the old leases first, because both sets may not fit into memory. The lock keeps readers from
        // seeing a partial set.
        let state = &mut *self.state.lock();
        state.lessor = Lessor::default();
        state.renewal_times = RenewalTimes::new(Instant::now());
        // Only a leader needs deadlines, and only followers install snapshots.
        state.primary = None;
        state.changed_in_promotion = None;
        let lessor = &mut state.lessor;
        let is_managed_here = !is_copy(store)?;
        for (_, record) in store.table_rows(Table::Lease) {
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
            Some(Ok(position)) => position.term,
            // Ignore an undecodable log position here, because Raft reports it. With term 0, the next leader
            // simply gives every lease its full TTL.
            Some(Err(_)) | None => Term(0),
        };
        let owned = state.permits.iter().map(|(id, _)| id);
        for id in Vec::from_iter(owned.filter(|id| lessor.get(*id).is_none())) {
            state.permits.remove(&id);
        }
        state.leader_terms.enter(term);
        self.term.store(term.0, Ordering::Relaxed);
        Ok(())
    }

    /// Adds a lease. Returns false if the ID is in use.
    pub fn grant(&self, id: i64, ttl: i64) -> bool {
        let mut state = self.state.lock();
        let LeaseState { lessor, primary, renewal_times, .. } = &mut *state;
        let granted = lessor.grant(id, ttl, 0);
        if granted {
            // Reading the clock while applying is safe here, because no replicated state depends on it.
            let now = Instant::now();
            renewal_times.renew(id, now);
            if let Some(primary) = primary {
                primary.set(id, seconds(ttl), now);
            }
            state.note_change(id);
        }
        granted
    }

    /// Must be called with the term of each entry before it is applied. From the sequence of terms, a new
    /// leader can tell which leader preceded it, and thus whether the members know of every lease renewal.
    pub fn enter(&self, term: Term) {
        if self.term.swap(term.0, Ordering::Relaxed) != term.0 {
            self.state.lock().leader_terms.enter(term);
        }
    }

    /// Discards the recorded renewal times after a membership change, because a quorum of the new members may
    /// not know of renewals that a quorum of the old members recorded.
    pub(crate) fn members_changed(&self) {
        self.state.lock().renewal_times = RenewalTimes::new(Instant::now());
    }

    /// Applies a log entry in which the leader of `term` announces whether it replicates the time of every
    /// lease renewal to a quorum. The next leader can rely on the members' renewal times only after such a
    /// promise.
    pub fn declare(&self, term: Term, renewals: Renewals) {
        let mut state = self.state.lock();
        match renewals {
            Renewals::Same => {}
            Renewals::Noted => state.leader_terms.noted = term,
            Renewals::NotedAnew => {
                state.leader_terms.noted = term;
                state.renewal_times = RenewalTimes::new(Instant::now());
            }
            Renewals::Unnoted => state.leader_terms.noted = Term(0),
        }
    }

    /// Records that the leader of `term` renewed the leases `ids`. Returns false, and records nothing, if a
    /// later leader has already collected this member's renewal times, or while a snapshot is installed.
    pub fn note(&self, term: Term, ids: &[i64], now: Instant) -> bool {
        if self.is_reloading() {
            return false;
        }
        let mut state = self.state.lock();
        if term < state.asked_by {
            return false;
        }
        let LeaseState { lessor, renewal_times, .. } = &mut *state;
        for id in ids {
            // Skip a lease whose grant this member has not applied yet. That is safe: applying the grant will
            // record a renewal time later than this one.
            if lessor.get(*id).is_some() {
                renewal_times.renew(*id, now);
            }
        }
        true
    }

    /// Returns this member's renewal times for the new leader of `term`, and rejects renewals from earlier
    /// terms from then on. Returns `None` if a later leader has already asked.
    pub fn recall(&self, term: Term, now: Instant) -> Option<(LeaseRecallReply, LeaderTerms)> {
        let mut state = self.state.lock();
        state.begin_recall(term)?;
        let reply = LeaseRecallReply {
            known: true,
            noted: state.leader_terms.noted.0,
            ..state.renewal_times.encode(now)
        };
        Some((reply, state.leader_terms))
    }

    /// Like [`Self::recall`] on the new leader itself, which reads its renewal times in place.
    pub fn begin_recall(&self, term: Term) -> Option<LeaderTerms> {
        self.state.lock().begin_recall(term)
    }

    /// Returns the current term if this member is the leader and replicates each lease renewal to a quorum
    /// before acknowledging it. Otherwise returns `None`.
    pub fn noting_term(&self) -> Option<Term> {
        let state = self.state.lock();
        state.primary.as_ref().filter(|primary| primary.has_notes).map(|primary| primary.term)
    }

    /// Makes each lease renewal reach a quorum before it is acknowledged. Does nothing unless
    /// this member tracks the lease deadlines as the leader of `term`.
    pub fn start_noting(&self, term: Term) {
        let primary = &mut self.state.lock().primary;
        if let Some(primary) = primary.as_mut().filter(|primary| primary.term == term) {
            primary.has_notes = true;
        }
    }

    /// Detaches all keys from a lease and returns them, or `None` for an unknown lease. The caller deletes
    /// the keys without holding the lock, since there may be many, and then calls [`Self::revoke`].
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
        state.lessor.get(id).map_or(0, |lease| lease.keys_count())
    }

    /// Estimates the bytes of memory that the keys of all leases use in addition to the key index.
    pub fn key_bytes(&self) -> u64 {
        self.state.lock().lessor.key_bytes()
    }

    /// Estimates the bytes of memory that the leases with several keys need for their sets.
    pub fn set_bytes(&self) -> u64 {
        self.state.lock().lessor.set_bytes()
    }

    /// Returns true if the lease implements the TTL of a v2 API node.
    pub(crate) fn is_v2(&self, id: i64) -> bool {
        let state = self.state.lock();
        state.lessor.get(id).is_some_and(|lease| lease.keys().next().is_some_and(v2::is_reserved))
    }

    /// Removes a lease from memory, and wakes any renewals that wait for that. Does not delete its keys.
    pub fn revoke(&self, id: i64) {
        let mut state = self.state.lock();
        state.lessor.revoke(id);
        state.note_change(id);
        state.permits.remove(&id);
        state.renewal_times.forget(id);
        if let Some(primary) = &mut state.primary {
            primary.expiry.remove(id);
            primary.waiting.remove(&id);
        }
    }

    /// Applies a checkpoint of a lease's remaining TTL, in seconds. Returns the record that the caller must
    /// store, or `None` for an unknown lease.
    pub fn checkpoint(&self, id: i64, remaining_ttl: i64) -> Option<LeaseRecord> {
        let mut state = self.state.lock();
        let lease = state.lessor.checkpoint(id, remaining_ttl)?;
        Some(LeaseRecord { id, ttl: lease.granted_ttl(), remaining_ttl })
    }

    /// Attaches keys to leases and detaches them, to reflect a transaction's puts and deletions.
    pub fn change(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for change in changes {
            state.lessor.change(change);
        }
    }

    pub fn contains(&self, id: i64) -> bool {
        self.state.lock().lessor.get(id).is_some()
    }

    pub fn len(&self) -> usize {
        self.state.lock().lessor.len()
    }

    /// Like [`Self::len`], but returns `None` instead of waiting while a snapshot's leases are loaded.
    pub fn try_len(&self) -> Option<usize> {
        (!self.is_reloading()).then(|| self.len())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the IDs of all leases except those of the v2 tree. They are in order of deadline on
    /// the leader, else in order of ID.
    pub fn ids(&self) -> Vec<i64> {
        let state = self.state.lock();
        let mut ids = Vec::with_capacity(state.lessor.len());
        for (id, lease) in state.lessor.iter() {
            if !lease.keys().next().is_some_and(v2::is_reserved) {
                ids.push((state.primary.as_ref().and_then(|it| it.expiry.deadline(id)), id));
            }
        }
        drop(state);
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Advances the [`clock`] that measures lease deadlines. That clock pauses unless this is called
    /// regularly, so a leader that stalls does not expire leases. Returns how long the clock had been paused,
    /// or zero.
    pub fn tick_clock(&self, now: Instant) -> Duration {
        let mut state = self.state.lock();
        let LeaseState { lessor, primary: Some(primary), renewal_times, .. } = &mut *state else {
            return Duration::ZERO;
        };
        let stall = primary.clock.tick(now);
        if stall < limits::LEASE_STALL_LONG {
            return stall;
        }
        // The lease clock paused while the leader was stalled, which extended every lease. Undo that for v2
        // TTLs, because v2 clients were told the wall-clock time at which a node expires.
        for (id, lease) in lessor.iter() {
            if lease.keys().next().is_some_and(v2::is_reserved) {
                let expires = renewal_times.renewed(id) + seconds(lease.granted_ttl());
                let left = expires.saturating_duration_since(now);
                if primary.left(id, now).is_some_and(|longer| longer > left) {
                    primary.set(id, left, now);
                }
            }
        }
        stall
    }

    /// Drops the deadlines when this member stops leading, and wakes any renewals that are waiting.
    pub fn demote(&self) {
        self.state.lock().primary = None;
    }

    /// Renews lease `id` as of `now`. Only the leader of `term` can do so.
    pub fn renew(&self, id: i64, term: Term, now: Instant) -> Renewal {
        let mut state = self.state.lock();
        let LeaseState { lessor, primary, renewal_times, .. } = &mut *state;
        let Some(primary) = primary.as_mut().filter(|primary| primary.term == term) else {
            return Renewal::NotPrimary;
        };
        let Some(lease) = lessor.get(id) else {
            return Renewal::Unknown;
        };
        if primary.left(id, now).is_none_or(|left| left.is_zero()) {
            return Renewal::Expired(primary.wait_for(id));
        }
        let ttl = lease.granted_ttl();
        // Extend the lease first, so that it does not expire while this renewal waits for the log.
        primary.set(id, seconds(ttl), now);
        if lease.remaining_ttl() > 0 || primary.expiry.is_checkpointed(id) {
            if !primary.waiting.contains_key(&id) {
                primary.to_clear.push_back(id);
                self.clearing_wanted.notify_one();
            }
            return Renewal::Checkpointed(primary.wait_for(id));
        }
        renewal_times.renew(id, now);
        let to_note = primary.has_notes;
        Renewal::Renewed { ttl, to_note }
    }

    /// Extends a lease so that it expires no earlier than `now + left`, even if it has already expired.
    pub fn prolong(&self, id: i64, left: Duration, now: Instant) {
        if let Some(primary) = &mut self.state.lock().primary
            && primary.left(id, now).is_some_and(|before| before < left)
        {
            primary.set(id, left, now);
            primary.waiting.remove(&id);
        }
    }

    /// Returns the remaining time of lease `id` as of `now`. Only the leader of `term` knows it.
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
        let keys =
            if want_keys { lease.keys().map(Bytes::copy_from_slice).collect() } else { Vec::new() };
        TimeToLive::Known { ttl, granted_ttl: lease.granted_ttl(), keys }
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
}

fn seconds(ttl: i64) -> Duration {
    // The cap prevents `Instant` arithmetic from overflowing. Grants with a longer TTL are rejected anyway.
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0).min(limits::LEASE_TTL_MAX_SECONDS))
}

fn whole_seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
