//! The renewal times that members keep in memory, and the leader terms that show whether they are complete.

use std::time::{Duration, Instant};

use kvd_api::pb::kvdpeerpb::LeaseRecallReply;
use kvd_base::ids::Term;
use kvd_mvcc::DenseMap;

use crate::limits;

/// When each lease was last renewed, as recorded in one member's memory.
#[derive(Debug)]
pub struct RenewalTimes {
    /// When recording began. A lease without an entry was last renewed before this time.
    since: Instant,
    /// Nanoseconds after `since`, which take half the memory of an `Instant`.
    renewed: DenseMap<i64, u64>,
}

impl RenewalTimes {
    pub(super) const LEASE_BYTES: u64 = DenseMap::<i64, u64>::ENTRY_BYTES;

    /// Starts recording at `now`, with no known renewals.
    pub fn new(now: Instant) -> RenewalTimes {
        RenewalTimes { since: now, renewed: DenseMap::default() }
    }

    pub fn renew(&mut self, id: i64, now: Instant) {
        let nanos = now.saturating_duration_since(self.since).as_nanos();
        self.renewed.insert(id, nanos.try_into().unwrap_or(u64::MAX));
    }

    /// Drops the renewal time of a lease that was revoked.
    pub fn forget(&mut self, id: i64) {
        self.renewed.remove(&id);
    }

    /// Returns the latest time at which the lease may have been renewed.
    pub fn renewed(&self, id: i64) -> Instant {
        self.since + Duration::from_nanos(self.renewed.get(&id).copied().unwrap_or(0))
    }

    /// Encodes the renewal times for a new leader. Each is sent as milliseconds before `now`, because the
    /// members' clocks differ.
    pub fn encode(&self, now: Instant) -> LeaseRecallReply {
        let age = |then: Instant| {
            let age = now.saturating_duration_since(then);
            u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
        };
        let mut ids = Vec::with_capacity(self.renewed.len());
        let mut ages = Vec::with_capacity(self.renewed.len());
        for (id, nanos) in self.renewed.iter() {
            ids.push(id);
            ages.push(age(self.since + Duration::from_nanos(*nanos)));
        }
        LeaseRecallReply { age: age(self.since), ids, ages, ..LeaseRecallReply::default() }
    }

    /// Decodes the renewal times that a member sent before `now`. A time from before this machine booted may
    /// not be representable, and is replaced with a later one, which can only extend a lease.
    pub fn decode(reply: &LeaseRecallReply, now: Instant) -> RenewalTimes {
        let long_ago = Duration::from_secs(limits::LEASE_TTL_MAX_SECONDS);
        let then = |age: u64| {
            let age = Duration::from_millis(age).min(long_ago);
            now.checked_sub(age)
        };
        let since = then(reply.age).unwrap_or(now);
        let mut times = RenewalTimes::new(since);
        for (id, age) in reply.ids.iter().zip(&reply.ages) {
            times.renew(*id, then(*age).unwrap_or(since));
        }
        times
    }
}

/// The terms of the most recent leaders, as seen in the applied log.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderTerms {
    /// The term of the last applied entry.
    pub last: Term,
    /// The term of the previous leader. Leaders that had no entry applied do not count.
    pub before: Term,
    /// The last term whose leader promised to replicate every lease renewal to a quorum, or 0 if there is
    /// none.
    pub noted: Term,
}

impl LeaderTerms {
    /// Records the term of an entry that is being applied. A new term moves `last` to `before`.
    pub fn enter(&mut self, term: Term) {
        if term != self.last {
            self.before = std::mem::replace(&mut self.last, term);
        }
    }

    /// Returns true if the lease renewal times saved in term `noted` are still current, because no other
    /// leader can have renewed leases since. That holds for the previous leader's term, and also for the
    /// current term, which matters when a leader regains a lost quorum.
    pub fn follows(&self, noted: Term) -> bool {
        noted != Term(0) && (noted == self.before || noted == self.last)
    }
}

/// The lease renewal times that a new leader has collected from a quorum.
pub struct Recalled {
    /// The renewal times from each other member that responded.
    pub by_member: Vec<RenewalTimes>,
    /// True if no renewal is missing, because the previous leader replicated each one to a quorum.
    pub is_whole: bool,
}

impl Recalled {
    /// Returns the latest time at which the lease may have been renewed, or `None` if renewals may be
    /// missing. `own` has the leader's own times, which include the leases granted since the collection.
    pub fn renewed(&self, id: i64, own: &RenewalTimes) -> Option<Instant> {
        if !self.is_whole {
            return None;
        }
        self.by_member.iter().chain([own]).map(|renewal_times| renewal_times.renewed(id)).max()
    }
}
