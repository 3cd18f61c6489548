//! The deadlines of leases. Only the leader has them, and they are never replicated.
//!
//! One ordered set holds the time of each lease's next action: first its deadline, then the next attempt to
//! revoke it. A second set holds the times of checkpoints, for leases that outlast the checkpoint interval.
//! Changing a lease costs one lookup in each set, and leases that are not due cost nothing.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub struct Expiry {
    entries: HashMap<i64, Entry>,
    wakes: BTreeSet<(Instant, i64)>,
    checkpoints: BTreeSet<(Instant, i64)>,
    /// How often the remaining TTL of a long lease is written to the log.
    interval: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    deadline: Instant,
    /// When the lease next needs attention: its deadline, or after that the next attempt to revoke it.
    wake: Instant,
    checkpoint: Option<Instant>,
    /// True if the log may contain a checkpoint of the remaining TTL, which the next renewal must clear.
    checkpointed: bool,
}

impl Expiry {
    /// Creates an empty set of deadlines. `interval` is the time between two checkpoints of a
    /// lease.
    pub fn new(interval: Duration) -> Expiry {
        Expiry { interval, ..Expiry::default() }
    }

    /// Sets the deadline of a lease that was granted or renewed at `now`.
    pub fn set(&mut self, id: i64, deadline: Instant, now: Instant) {
        let mut checkpointed = false;
        if let Some(entry) = self.remove_entry(id) {
            checkpointed = entry.checkpointed;
        }
        let is_long = deadline.saturating_duration_since(now) > self.interval;
        let entry = Entry {
            deadline,
            wake: deadline,
            checkpoint: is_long.then(|| now + self.interval),
            checkpointed,
        };
        self.insert(id, entry);
    }

    pub fn remove(&mut self, id: i64) {
        self.remove_entry(id);
    }

    pub fn deadline(&self, id: i64) -> Option<Instant> {
        self.entries.get(&id).map(|entry| entry.deadline)
    }

    /// Returns up to `limit` expired leases, oldest first. Each is returned again after `retry`,
    /// unless it is removed or renewed before.
    pub fn take_expired(&mut self, now: Instant, limit: usize, retry: Duration) -> Vec<i64> {
        let due = self.wakes.range(..=(now, i64::MAX));
        let expired: Vec<i64> = due.take(limit).map(|(_, id)| *id).collect();
        for id in &expired {
            if let Some(mut entry) = self.remove_entry(*id) {
                entry.wake = now + retry;
                self.insert(*id, entry);
            }
        }
        expired
    }

    /// Returns up to `limit` leases whose remaining TTL is due to be written to the Raft log, each with that
    /// TTL. Schedules their next checkpoint one interval later, unless they expire first.
    pub fn take_checkpoints(&mut self, now: Instant, limit: usize) -> Vec<(i64, Duration)> {
        let due = self.checkpoints.range(..=(now, i64::MAX));
        let ids: Vec<i64> = due.take(limit).map(|(_, id)| *id).collect();
        let mut taken = Vec::with_capacity(ids.len());
        for id in ids {
            let Some(mut entry) = self.remove_entry(id) else {
                continue;
            };
            let left = entry.deadline.saturating_duration_since(now);
            if !left.is_zero() {
                taken.push((id, left));
                entry.checkpointed = true;
            }
            entry.checkpoint = (left > self.interval).then(|| now + self.interval);
            self.insert(id, entry);
        }
        taken
    }

    /// Returns true if the lease's remaining TTL was checkpointed since the last [`Self::cleared`].
    pub fn is_checkpointed(&self, id: i64) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.checkpointed)
    }

    /// Records that the lease's checkpoint has been cleared, so that its full TTL applies again.
    pub fn cleared(&mut self, id: i64) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.checkpointed = false;
        }
    }

    fn insert(&mut self, id: i64, entry: Entry) {
        debug_assert!(entry.wake >= entry.deadline, "no lease expires early");
        debug_assert!(entry.checkpoint.is_none_or(|at| at < entry.deadline));
        self.wakes.insert((entry.wake, id));
        if let Some(checkpoint) = entry.checkpoint {
            self.checkpoints.insert((checkpoint, id));
        }
        self.entries.insert(id, entry);
        debug_assert_eq!(self.wakes.len(), self.entries.len(), "one wake a lease");
    }

    fn remove_entry(&mut self, id: i64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.wakes.remove(&(entry.wake, id));
        if let Some(checkpoint) = entry.checkpoint {
            self.checkpoints.remove(&(checkpoint, id));
        }
        debug_assert_eq!(self.wakes.len(), self.entries.len(), "one wake a lease");
        debug_assert!(self.checkpoints.len() <= self.entries.len());
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_lease_expires_at_its_deadline_and_not_before() {
        let start = Instant::now();
        let mut expiry = Expiry::new(300 * SECOND);
        expiry.set(1, start + 5 * SECOND, start);
        let almost = start + 5 * SECOND - Duration::from_nanos(1);
        assert!(expiry.take_expired(almost, 10, SECOND).is_empty());
        assert_eq!(expiry.take_expired(start + 5 * SECOND, 10, SECOND), [1]);
    }

    #[test]
    fn an_expired_lease_is_given_out_again_until_it_is_removed() {
        let start = Instant::now();
        let mut expiry = Expiry::new(300 * SECOND);
        expiry.set(1, start, start);
        assert_eq!(expiry.take_expired(start, 10, 3 * SECOND), [1]);
        assert!(expiry.take_expired(start + SECOND, 10, SECOND).is_empty());
        assert_eq!(expiry.take_expired(start + 3 * SECOND, 10, SECOND), [1]);
        expiry.remove(1);
        assert!(expiry.take_expired(start + 99 * SECOND, 10, SECOND).is_empty());
    }

    #[test]
    fn the_limit_takes_the_oldest_first() {
        let start = Instant::now();
        let mut expiry = Expiry::new(300 * SECOND);
        for id in 0..10_i64 {
            let age = u32::try_from(10 - id).expect("small");
            expiry.set(id, start + age * SECOND, start);
        }
        let now = start + 60 * SECOND;
        assert_eq!(expiry.take_expired(now, 3, SECOND), [9, 8, 7]);
        assert_eq!(expiry.take_expired(now, 3, SECOND), [6, 5, 4]);
    }

    #[test]
    fn only_long_leases_are_checkpointed_once_an_interval() {
        let start = Instant::now();
        let mut expiry = Expiry::new(300 * SECOND);
        expiry.set(1, start + 300 * SECOND, start);
        expiry.set(2, start + 1000 * SECOND, start);
        assert!(expiry.take_checkpoints(start + 299 * SECOND, 10).is_empty());
        let now = start + 300 * SECOND;
        assert_eq!(expiry.take_checkpoints(now, 10), [(2, 700 * SECOND)]);
        assert!(expiry.is_checkpointed(2) && !expiry.is_checkpointed(1));
        assert!(expiry.take_checkpoints(now, 10).is_empty());
        // A renewal postpones the next checkpoint, but the one in the log must still be cleared.
        let renewed = start + 500 * SECOND;
        expiry.set(2, renewed + 1000 * SECOND, renewed);
        assert!(expiry.is_checkpointed(2));
        assert!(expiry.take_checkpoints(start + 700 * SECOND, 10).is_empty());
        expiry.cleared(2);
        assert!(!expiry.is_checkpointed(2));
        let now = renewed + 300 * SECOND;
        assert_eq!(expiry.take_checkpoints(now, 10), [(2, 700 * SECOND)]);
        // A lease that lasts no longer than an interval gets no further checkpoint.
        let now = now + 300 * SECOND;
        assert_eq!(expiry.take_checkpoints(now, 10), [(2, 400 * SECOND)]);
        let now = now + 300 * SECOND;
        assert_eq!(expiry.take_checkpoints(now, 10), [(2, 100 * SECOND)]);
        assert!(expiry.take_checkpoints(now + 300 * SECOND, 10).is_empty());
    }

    #[derive(Clone, Debug)]
    enum Step {
        Set(i64, u64),
        Remove(i64),
        Expire(u64, usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0_i64..8, 0_u64..50).prop_map(|(id, ttl)| Step::Set(id, ttl)),
            (0_i64..8).prop_map(Step::Remove),
            (0_u64..20, 1_usize..5).prop_map(|(pass, limit)| Step::Expire(pass, limit)),
        ]
    }

    proptest! {
        /// Compares the result with a plain map that is searched completely each time.
        #[test]
        fn deadlines_agree_with_a_plain_map(steps in proptest::collection::vec(step(), 0..100)) {
            let start = Instant::now();
            let at = |second: u64| start + Duration::from_secs(second);
            let (mut now, retry) = (0_u64, 3_u64);
            let mut expiry = Expiry::new(300 * SECOND);
            let mut model: BTreeMap<i64, u64> = BTreeMap::new();
            for step in steps {
                match step {
                    Step::Set(id, ttl) => {
                        expiry.set(id, at(now + ttl), at(now));
                        model.insert(id, now + ttl);
                    }
                    Step::Remove(id) => {
                        expiry.remove(id);
                        model.remove(&id);
                    }
                    Step::Expire(pass, limit) => {
                        now += pass;
                        let mut due: Vec<(u64, i64)> = model
                            .iter()
                            .filter(|(_, wake)| **wake <= now)
                            .map(|(id, wake)| (*wake, *id))
                            .collect();
                        due.sort_unstable();
                        due.truncate(limit);
                        let ids: Vec<i64> = due.into_iter().map(|(_, id)| id).collect();
                        let retry_after = Duration::from_secs(retry);
                        prop_assert_eq!(expiry.take_expired(at(now), limit, retry_after), &ids[..]);
                        for id in ids {
                            model.insert(id, now + retry);
                        }
                    }
                }
            }
        }
    }
}
