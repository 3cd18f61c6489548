//! The replicated state of all leases.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;

/// A key's share of the nodes of a `BTreeSet`, in bytes. Its slot takes 16, and nodes are 55 to 70% full.
const SLOT_BYTES: usize = 32;

/// Estimates the memory that `key` takes in a lease's set. The allocator rounds sizes up to a multiple of 16,
/// and has four size classes for each power of two.
fn attached_bytes(key: &[u8]) -> u64 {
    let step = (key.len().next_power_of_two() / 8).max(16);
    (SLOT_BYTES + key.len().next_multiple_of(step)) as u64
}

/// A key that moves from one lease to another. ID 0 means no lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseChange {
    pub key: Bytes,
    pub from: i64,
    pub to: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    granted_ttl: i64,
    remaining_ttl: i64,
    keys: BTreeSet<Box<[u8]>>,
    /// The memory that `keys` takes.
    key_bytes: u64,
}

impl Lease {
    /// Seconds that the lease lasts after each renewal.
    pub fn granted_ttl(&self) -> i64 {
        self.granted_ttl
    }

    /// The remaining TTL in seconds as last written to the log, or 0 if the lease has been renewed since or
    /// never checkpointed.
    pub fn remaining_ttl(&self) -> i64 {
        self.remaining_ttl
    }

    /// The TTL in seconds that a new leader gives the lease: the checkpointed remaining TTL if there is one,
    /// and otherwise the full TTL.
    pub fn ttl_to_grant(&self) -> i64 {
        if self.remaining_ttl > 0 { self.remaining_ttl } else { self.granted_ttl }
    }

    /// The attached keys, in byte order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.keys.iter().map(AsRef::as_ref)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lessor {
    leases: HashMap<i64, Lease>,
    /// The sum of the leases' `key_bytes`.
    key_bytes: u64,
}

impl Lessor {
    /// Adds a lease. Returns false and changes nothing if the ID is in use.
    ///
    /// `remaining_ttl` is 0, except for a lease that is read from the store.
    pub fn grant(&mut self, id: i64, granted_ttl: i64, remaining_ttl: i64) -> bool {
        if self.leases.contains_key(&id) {
            return false;
        }
        self.leases.insert(id, Lease { granted_ttl, remaining_ttl, ..Lease::default() });
        true
    }

    /// Removes and returns a lease's keys, so that the caller can delete them before revoking the lease.
    /// Returns `None` if the lease is unknown.
    pub fn take_keys(&mut self, id: i64) -> Option<BTreeSet<Box<[u8]>>> {
        let lease = self.leases.get_mut(&id)?;
        self.key_bytes -= std::mem::take(&mut lease.key_bytes);
        Some(std::mem::take(&mut lease.keys))
    }

    /// Removes a lease. The caller must delete its keys.
    pub fn revoke(&mut self, id: i64) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        self.key_bytes -= lease.key_bytes;
        Some(lease)
    }

    /// Sets the remaining time of a lease, or 0 after a renewal. Returns `None` if the lease is
    /// unknown.
    pub fn checkpoint(&mut self, id: i64, remaining_ttl: i64) -> Option<&Lease> {
        let lease = self.leases.get_mut(&id)?;
        lease.remaining_ttl = remaining_ttl;
        Some(lease)
    }

    /// Moves a key between leases. Ignores a lease that does not exist.
    pub fn change(&mut self, change: &LeaseChange) {
        if change.from == change.to {
            return;
        }
        let bytes = attached_bytes(&change.key);
        if let Some(lease) = self.leases.get_mut(&change.from)
            && lease.keys.remove(&change.key[..])
        {
            lease.key_bytes -= bytes;
            self.key_bytes -= bytes;
        }
        // Copy the key, because it may be a slice that would keep a whole log entry in memory.
        if let Some(lease) = self.leases.get_mut(&change.to)
            && lease.keys.insert(Box::from(&change.key[..]))
        {
            lease.key_bytes += bytes;
            self.key_bytes += bytes;
        }
    }

    /// Estimates the bytes of memory used by the attached keys, which are copies of those in the key index.
    pub fn key_bytes(&self) -> u64 {
        self.key_bytes
    }

    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// Iterates over all leases, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &'static str, from: i64, to: i64) -> LeaseChange {
        LeaseChange { key: Bytes::from_static(key.as_bytes()), from, to }
    }

    fn keys(lessor: &Lessor, id: i64) -> Vec<&[u8]> {
        lessor.get(id).expect("granted").keys().collect()
    }

    #[test]
    fn an_id_is_granted_once_until_it_is_revoked() {
        let mut lessor = Lessor::default();
        assert!(lessor.grant(1, 10, 0));
        assert!(!lessor.grant(1, 20, 0));
        assert_eq!(lessor.get(1).map(Lease::granted_ttl), Some(10));
        assert!(lessor.revoke(1).is_some());
        assert!(lessor.revoke(1).is_none());
        assert!(lessor.grant(1, 20, 0));
        assert_eq!(lessor.len(), 1);
    }

    #[test]
    fn a_key_is_with_one_lease_at_a_time() {
        let mut lessor = Lessor::default();
        assert!(lessor.grant(1, 10, 0) && lessor.grant(2, 10, 0));
        lessor.change(&change("b", 0, 1));
        lessor.change(&change("a", 0, 1));
        assert_eq!(keys(&lessor, 1), [b"a", b"b"]);
        lessor.change(&change("a", 1, 2));
        assert_eq!((keys(&lessor, 1).len(), keys(&lessor, 2).len()), (1, 1));
        lessor.change(&change("a", 2, 0));
        lessor.change(&change("b", 1, 9));
        assert!(keys(&lessor, 1).is_empty() && keys(&lessor, 2).is_empty());
    }

    #[test]
    fn a_key_takes_memory_for_as_long_as_it_is_attached() {
        let mut lessor = Lessor::default();
        assert!(lessor.grant(1, 10, 0) && lessor.grant(2, 10, 0));
        for (key, from, to, attached) in [
            ("a", 0, 1, 1),
            ("a", 0, 1, 1),
            ("b", 0, 9, 1),
            ("b", 1, 0, 1),
            ("b", 0, 1, 2),
            ("c", 0, 1, 3),
            ("c", 1, 2, 3),
            ("d", 0, 2, 4),
            ("d", 2, 0, 3),
        ] {
            lessor.change(&change(key, from, to));
            assert_eq!(lessor.key_bytes(), attached * 48, "{key} from {from} to {to}");
        }
        assert!(lessor.take_keys(1).is_some());
        assert_eq!(lessor.key_bytes(), 48);
        assert!(lessor.revoke(1).is_some());
        assert_eq!(lessor.key_bytes(), 48);
        assert!(lessor.revoke(2).is_some());
        assert_eq!(lessor.key_bytes(), 0);
        assert_eq!([44, 244, 1044].map(|length| attached_bytes(&vec![0; length])), [80, 288, 1312]);
    }

    #[test]
    fn a_checkpoint_shortens_what_a_new_leader_grants_until_it_is_cleared() {
        let mut lessor = Lessor::default();
        assert!(lessor.grant(1, 600, 0));
        let to_grant = |lessor: &Lessor| lessor.get(1).map(Lease::ttl_to_grant);
        assert_eq!(to_grant(&lessor), Some(600));
        assert!(lessor.checkpoint(1, 300).is_some());
        assert_eq!(to_grant(&lessor), Some(300));
        assert!(lessor.checkpoint(1, 0).is_some());
        assert_eq!(to_grant(&lessor), Some(600));
        assert!(lessor.checkpoint(2, 5).is_none());
    }
}
