//! The deadlines of leases. Only the leader has them, and they are never replicated.
//!
//! One ordered set holds the time of each lease's next action: first its deadline, then the next attempt to
//! revoke it. A second set holds the times of checkpoints, for leases that outlast the checkpoint interval.
//! Changing a lease costs one lookup in each set, and leases that are not due cost nothing.

use std::time::{Duration, Instant};

use super::DenseMap;

/// Nanoseconds since [`Expiry::origin`], which take half the memory of an `Instant`.
type Time = u64;
/// Lease IDs in order of time.
type Schedule = DenseMap<(Time, i64), ()>;

#[derive(Debug)]
pub struct Expiry {
    origin: Instant,
    entries: DenseMap<i64, Entry>,
    wakes: Schedule,
    checkpoints: Schedule,
    /// How often the remaining TTL of a long lease is written to the log.
    interval: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    deadline: Time,
    /// When the lease next needs attention: a checkpoint if that is before the deadline, and otherwise an
    /// attempt to revoke it.
    next: Time,
    /// True if the log may contain a checkpoint of the remaining TTL, which the next renewal must clear.
    checkpointed: bool,
}

impl Entry {
    fn wake(&self) -> Time {
        self.next.max(self.deadline)
    }

    fn checkpoint(&self) -> Option<Time> {
        (self.next < self.deadline).then_some(self.next)
    }
}

/// Returns up to `limit` leases that are due at `now`, oldest first.
fn due(schedule: &Schedule, now: Time, limit: usize) -> Vec<i64> {
    let entries = schedule.iter().map(|(entry, ())| entry);
    entries.take_while(|(time, _)| *time <= now).take(limit).map(|(_, id)| id).collect()
}

impl Expiry {
    /// The approximate memory per lease.
    pub const LEASE_BYTES: u64 = DenseMap::<i64, Entry>::ENTRY_BYTES + 2 * Schedule::ENTRY_BYTES;

    /// Creates an empty set of deadlines. `interval` is the time between two checkpoints of a lease. Times
    /// before `origin` count as `origin`.
    pub fn new(interval: Duration, origin: Instant) -> Expiry {
        Expiry {
            origin,
            entries: DenseMap::default(),
            wakes: Schedule::default(),
            checkpoints: Schedule::default(),
            interval,
        }
    }

    fn time(&self, instant: Instant) -> Time {
        instant.saturating_duration_since(self.origin).as_nanos().try_into().unwrap_or(Time::MAX)
    }

    /// Sets the deadline of a lease that was granted or renewed at `now`.
    pub fn set(&mut self, id: i64, deadline: Instant, now: Instant) {
        let checkpointed = self.remove_entry(id).is_some_and(|entry| entry.checkpointed);
        let deadline = self.time(deadline);
        let next = deadline.min(self.time(now + self.interval));
        self.insert(id, Entry { deadline, next, checkpointed });
    }

    pub fn remove(&mut self, id: i64) {
        self.remove_entry(id);
    }

    pub fn deadline(&self, id: i64) -> Option<Instant> {
        self.entries.get(&id).map(|entry| self.origin + Duration::from_nanos(entry.deadline))
    }

    /// Returns up to `limit` expired leases, oldest first. Each is returned again after `retry`,
    /// unless it is removed or renewed before.
    pub fn take_expired(&mut self, now: Instant, limit: usize, retry: Duration) -> Vec<i64> {
        let expired = due(&self.wakes, self.time(now), limit);
        for id in &expired {
            if let Some(mut entry) = self.remove_entry(*id) {
                entry.next = self.time(now + retry);
                self.insert(*id, entry);
            }
        }
        expired
    }

    /// Returns up to `limit` leases whose remaining TTL is due to be written to the Raft log, each with that
    /// TTL. Schedules their next checkpoint one interval later, unless they expire first.
    pub fn take_checkpoints(&mut self, now: Instant, limit: usize) -> Vec<(i64, Duration)> {
        let ids = due(&self.checkpoints, self.time(now), limit);
        let mut taken = Vec::with_capacity(ids.len());
        for id in ids {
            let Some(mut entry) = self.remove_entry(id) else {
                continue;
            };
            let left = Duration::from_nanos(entry.deadline.saturating_sub(self.time(now)));
            if !left.is_zero() {
                taken.push((id, left));
                entry.checkpointed = true;
            }
            entry.next = entry.deadline.min(self.time(now + self.interval));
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
        self.wakes.insert((entry.wake(), id), ());
        if let Some(checkpoint) = entry.checkpoint() {
            self.checkpoints.insert((checkpoint, id), ());
        }
        self.entries.insert(id, entry);
        debug_assert_eq!(self.wakes.len(), self.entries.len(), "one wake a lease");
    }

    fn remove_entry(&mut self, id: i64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.wakes.remove(&(entry.wake(), id));
        if let Some(checkpoint) = entry.checkpoint() {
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
        let mut expiry = Expiry::new(300 * SECOND, start);
        expiry.set(1, start + 5 * SECOND, start);
        let almost = start + 5 * SECOND - Duration::from_nanos(1);
        assert!(expiry.take_expired(almost, 10, SECOND).is_empty());
        assert_eq!(expiry.take_expired(start + 5 * SECOND, 10, SECOND), [1]);
    }

    #[test]
    fn an_expired_lease_is_given_out_again_until_it_is_removed() {
        let start = Instant::now();
        let mut expiry = Expiry::new(300 * SECOND, start);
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
        let mut expiry = Expiry::new(300 * SECOND, start);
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
        let mut expiry = Expiry::new(300 * SECOND, start);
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
            let mut expiry = Expiry::new(300 * SECOND, start);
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
