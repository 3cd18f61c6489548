//! The notes of members about renewals, and the declarations of leaders in the log.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kvd_api::pb::kvdpeerpb::LeaseRecallReply;
use kvd_base::ids::Term;

use crate::limits;

/// One member's notes about the last renewal of each lease.
#[derive(Debug)]
pub struct Memory {
    /// Start of the notes. A lease without a note was last renewed before this time.
    since: Instant,
    renewed: HashMap<i64, Instant>,
}

impl Memory {
    /// Makes empty notes that start at `now`.
    pub fn new(now: Instant) -> Memory {
        Memory { since: now, renewed: HashMap::new() }
    }

    /// Notes a renewal.
    pub fn renew(&mut self, id: i64, now: Instant) {
        self.renewed.insert(id, now);
    }

    /// Drops the note of a lease that has ended.
    pub fn forget(&mut self, id: i64) {
        self.renewed.remove(&id);
    }

    /// Returns the latest time at which the lease may have been renewed.
    pub fn renewed(&self, id: i64) -> Instant {
        self.renewed.get(&id).copied().unwrap_or(self.since)
    }

    /// Encodes the notes for a new leader. Times are sent as ages, because clocks differ.
    pub fn tell(&self, now: Instant) -> LeaseRecallReply {
        let age = |then: Instant| {
            let age = now.saturating_duration_since(then);
            u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
        };
        LeaseRecallReply {
            age: age(self.since),
            ids: self.renewed.keys().copied().collect(),
            ages: self.renewed.values().copied().map(age).collect(),
            ..LeaseRecallReply::default()
        }
    }

    /// Decodes the notes of another member, which answered before `now`. An age from before this
    /// machine's start cannot be represented; a later time takes its place.
    pub fn heard(reply: &LeaseRecallReply, now: Instant) -> Memory {
        let long_ago = Duration::from_secs(limits::LEASE_TTL_MAX_SECONDS);
        let then = |age: u64| {
            let age = Duration::from_millis(age).min(long_ago);
            now.checked_sub(age)
        };
        let since = then(reply.age).unwrap_or(now);
        let ages = reply.ids.iter().zip(&reply.ages);
        Memory {
            since,
            renewed: ages.map(|(id, age)| (*id, then(*age).unwrap_or(since))).collect(),
        }
    }
}

/// The terms of the last leaders, from the applied log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reigns {
    /// The term of the last entry.
    pub last: Term,
    /// The term before it.
    pub before: Term,
    /// The last term whose leader declared that its renewals are noted, or 0.
    pub noted: Term,
}

impl Reigns {
    /// Records the term of an entry.
    pub fn enter(&mut self, term: Term) {
        if term != self.last {
            self.before = std::mem::replace(&mut self.last, term);
        }
    }

    /// Returns true if the leader of the term `noted` was the one before this member, which leads
    /// in the last term. A leader that lost its quorum for a while may follow itself.
    pub fn follows(&self, noted: Term) -> bool {
        noted != Term(0) && (noted == self.before || noted == self.last)
    }
}

/// The notes of a quorum, collected by a new leader.
pub struct Recalled {
    /// The notes of each member that answered.
    pub memories: Vec<Memory>,
    /// True if the previous leader had all its renewals noted.
    pub is_whole: bool,
}

impl Recalled {
    /// Returns the latest time at which the lease may have been renewed, or `None` if the notes are
    /// incomplete.
    pub fn renewed(&self, id: i64) -> Option<Instant> {
        let renewed = self.memories.iter().map(|memory| memory.renewed(id));
        renewed.max().filter(|_| self.is_whole)
    }
}
