//! The replicated state of all leases.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::DenseMap;

/// A key's share of the nodes of a `BTreeSet`, in bytes. Its slot takes 16, and nodes are 55 to 70% full.
const SLOT_BYTES: u64 = 32;
/// The memory of a [`KeySet`] and its first node.
const SET_BYTES: u64 = 224;

/// Estimates the memory of a copy of `key`. The allocator rounds sizes up to a multiple of 16, and has four
/// size classes for each power of two.
fn copy_bytes(key: &[u8]) -> u64 {
    let step = (key.len().next_power_of_two() / 8).max(16);
    key.len().next_multiple_of(step) as u64
}

/// The keys of a lease. Most leases have a single key, which needs no set.
#[derive(Clone, Debug)]
enum Keys {
    /// Empty if the lease has no key. A third variant would make every lease larger.
    AtMostOne(Box<[u8]>),
    Many(Box<KeySet>),
}

#[derive(Clone, Debug)]
struct KeySet {
    keys: BTreeSet<Box<[u8]>>,
    bytes: u64,
}

impl Default for Keys {
    fn default() -> Keys {
        Keys::AtMostOne(Box::default())
    }
}

impl Keys {
    /// Copies the key, because it may be a slice that would keep a whole log entry in memory.
    fn insert(&mut self, key: &[u8]) {
        match self {
            Keys::AtMostOne(only) if only.is_empty() || **only == *key => *only = key.into(),
            Keys::AtMostOne(only) => {
                let bytes = 2 * SLOT_BYTES + copy_bytes(only) + copy_bytes(key);
                let keys = BTreeSet::from([std::mem::take(only), key.into()]);
                *self = Keys::Many(Box::new(KeySet { keys, bytes }));
            }
            Keys::Many(set) => {
                if set.keys.insert(key.into()) {
                    set.bytes += SLOT_BYTES + copy_bytes(key);
                }
            }
        }
    }

    fn remove(&mut self, key: &[u8]) {
        match self {
            Keys::AtMostOne(only) if **only == *key => *self = Keys::default(),
            Keys::AtMostOne(_) => {}
            Keys::Many(set) => {
                debug_assert!(set.keys.len() > 1, "a single key needs no set");
                if set.keys.remove(key) {
                    set.bytes -= SLOT_BYTES + copy_bytes(key);
                }
                if set.keys.len() == 1 {
                    *self = Keys::AtMostOne(set.keys.pop_first().unwrap_or_default());
                }
            }
        }
    }
}

/// The memory that the keys of all leases take.
#[derive(Clone, Debug, Default)]
struct KeyMemory {
    bytes: u64,
    sets: u64,
}

impl KeyMemory {
    fn of(keys: &Keys) -> KeyMemory {
        match keys {
            Keys::AtMostOne(only) => KeyMemory { bytes: copy_bytes(only), sets: 0 },
            Keys::Many(set) => KeyMemory { bytes: set.bytes, sets: 1 },
        }
    }

    /// Calls `change` on `keys`, and accounts for the difference.
    fn track<T>(&mut self, keys: &mut Keys, change: impl FnOnce(&mut Keys) -> T) -> T {
        let before = KeyMemory::of(keys);
        let result = change(keys);
        let after = KeyMemory::of(keys);
        self.bytes = self.bytes + after.bytes - before.bytes;
        self.sets = self.sets + after.sets - before.sets;
        result
    }
}

/// A key that moves from one lease to another. ID 0 means no lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseChange {
    pub key: Bytes,
    pub from: i64,
    pub to: i64,
}

#[derive(Clone, Debug, Default)]
pub struct Lease {
    granted_ttl: i64,
    remaining_ttl: i64,
    keys: Keys,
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
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let (only, set) = match &self.keys {
            Keys::AtMostOne(only) => (Some(only).filter(|key| !key.is_empty()), None),
            Keys::Many(set) => (None, Some(&set.keys)),
        };
        only.into_iter().chain(set.into_iter().flatten()).map(AsRef::as_ref)
    }

    pub fn keys_count(&self) -> usize {
        match &self.keys {
            Keys::AtMostOne(only) => usize::from(!only.is_empty()),
            Keys::Many(set) => set.keys.len(),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Lessor {
    leases: DenseMap<i64, Lease>,
    key_memory: KeyMemory,
}

impl Lessor {
    /// The approximate memory per lease, without its keys.
    pub const LEASE_BYTES: u64 = DenseMap::<i64, Lease>::ENTRY_BYTES;

    /// Adds a lease. Returns false and changes nothing if the ID is in use.
    ///
    /// `remaining_ttl` is 0, except for a lease that is read from the store.
    pub fn grant(&mut self, id: i64, granted_ttl: i64, remaining_ttl: i64) -> bool {
        if self.leases.get(&id).is_some() {
            return false;
        }
        self.leases.insert(id, Lease { granted_ttl, remaining_ttl, ..Lease::default() });
        true
    }

    /// Removes and returns a lease's keys, so that the caller can delete them before revoking the lease.
    /// Returns `None` if the lease is unknown.
    pub fn take_keys(&mut self, id: i64) -> Option<BTreeSet<Box<[u8]>>> {
        let lease = self.leases.get_mut(&id)?;
        Some(match self.key_memory.track(&mut lease.keys, std::mem::take) {
            Keys::AtMostOne(only) if only.is_empty() => BTreeSet::new(),
            Keys::AtMostOne(only) => BTreeSet::from([only]),
            Keys::Many(set) => set.keys,
        })
    }

    /// Removes a lease. The caller must delete its keys.
    pub fn revoke(&mut self, id: i64) -> Option<Lease> {
        let mut lease = self.leases.remove(&id)?;
        lease.keys = self.key_memory.track(&mut lease.keys, std::mem::take);
        debug_assert!(
            !self.leases.is_empty() || (self.key_memory.bytes, self.key_memory.sets) == (0, 0),
            "the memory of the keys is miscounted"
        );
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
        if let Some(lease) = self.leases.get_mut(&change.from) {
            self.key_memory.track(&mut lease.keys, |keys| keys.remove(&change.key));
        }
        if let Some(lease) = self.leases.get_mut(&change.to) {
            self.key_memory.track(&mut lease.keys, |keys| keys.insert(&change.key));
        }
    }

    /// Estimates the bytes of memory used by the attached keys, which are copies of those in the key index.
    pub fn key_bytes(&self) -> u64 {
        self.key_memory.bytes
    }

    /// Estimates the bytes of memory that the leases with several keys use in addition.
    pub fn set_bytes(&self) -> u64 {
        self.key_memory.sets * SET_BYTES
    }

    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// Iterates over all leases, in order of ID.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter()
    }

    pub fn iter_from(&self, first_id: i64) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter_from(first_id)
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
        for (key, from, to, bytes) in [
            ("a", 0, 1, 16),
            ("a", 0, 1, 16),
            ("b", 0, 9, 16),
            ("b", 1, 0, 16),
            ("b", 0, 1, 2 * 48),
            ("c", 0, 1, 3 * 48),
            ("c", 1, 2, 2 * 48 + 16),
            ("d", 0, 2, 4 * 48),
            ("d", 2, 0, 2 * 48 + 16),
        ] {
            lessor.change(&change(key, from, to));
            assert_eq!(lessor.key_bytes(), bytes, "{key} from {from} to {to}");
        }
        assert!(lessor.take_keys(1).is_some());
        assert_eq!(lessor.key_bytes(), 16);
        assert!(lessor.revoke(1).is_some());
        assert_eq!(lessor.key_bytes(), 16);
        assert!(lessor.revoke(2).is_some());
        assert_eq!(lessor.key_bytes() + lessor.set_bytes(), 0);
        assert_eq!([44, 244, 1044].map(|length| copy_bytes(&vec![0; length])), [48, 256, 1280]);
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
