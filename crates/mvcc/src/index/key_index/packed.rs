//! Compact encodings for keys with one or two puts.
//!
//! Numbers take only the bytes that they usually need, and have no alignment. A constructor returns `None`
//! if a number does not fit, and the key then uses a [`History`](super::History).

use super::{Change, KeyState};
use crate::revision::Revision;

/// An integer in `N` bytes. It can be negative only if `N` is 8.
#[derive(Clone, Copy, Debug)]
pub(super) struct Int<const N: usize>([u8; N]);

impl<const N: usize> Int<N> {
    #[inline]
    fn new(number: i64) -> Option<Self> {
        let packed = Int(*number.to_le_bytes().first_chunk()?);
        (packed.get() == number).then_some(packed)
    }

    #[inline]
    fn get(self) -> i64 {
        let mut bytes = [0; 8];
        // Unlike `copy_from_slice`, this needs no call to `memcpy` in a development build.
        *bytes.first_chunk_mut().expect("N is at most 8") = self.0;
        i64::from_le_bytes(bytes)
    }
}

/// A [`KeyState`] in 21 bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Put {
    main: Int<8>,
    sub: Int<3>,
    /// Number of revisions between the key's creation and this put.
    age: Int<4>,
    version: Int<3>,
    length: Int<3>,
}

impl Put {
    pub(super) fn new(key_state: KeyState) -> Option<Put> {
        let Revision { main, sub } = key_state.modified;
        Some(Put {
            main: Int::new(main)?,
            sub: Int::new(sub)?,
            age: Int::new(main.checked_sub(key_state.created)?)?,
            version: Int::new(key_state.version)?,
            length: Int::new(key_state.length.into())?,
        })
    }

    #[inline]
    pub(super) fn key_state(&self) -> KeyState {
        let main = self.main.get();
        KeyState {
            modified: Revision::new(main, self.sub.get()),
            created: main - self.age.get(),
            version: self.version.get(),
            length: self.length.get() as u32,
        }
    }
}

/// Two consecutive puts of a key, with no deletion between them, packed into 32 bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct TwoPuts {
    pub(super) newer: Put,
    /// The number of revisions from the older put to the newer one.
    distance: Int<5>,
    older_sub: Int<3>,
    older_length: Int<3>,
}

impl TwoPuts {
    pub(super) fn new(older: KeyState, newer: KeyState) -> Option<TwoPuts> {
        debug_assert_eq!(older.version + 1, newer.version, "they are consecutive");
        Some(TwoPuts {
            newer: Put::new(newer)?,
            distance: Int::new(newer.modified.main - older.modified.main)?,
            older_sub: Int::new(older.modified.sub)?,
            older_length: Int::new(older.length.into())?,
        })
    }

    pub(super) fn older(&self) -> KeyState {
        let newer = self.newer.key_state();
        let main = newer.modified.main - self.distance.get();
        KeyState {
            modified: Revision::new(main, self.older_sub.get()),
            created: newer.created,
            version: newer.version - 1,
            length: self.older_length.get() as u32,
        }
    }
}

/// Whether the key still exists after its last put, with its lease or its tombstone. Takes 11 bytes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Liveness {
    Live {
        lease: Int<8>,
    },
    /// The key was deleted `distance` revisions after the put.
    Deleted {
        distance: Int<6>,
        sub: Int<4>,
    },
}

impl Liveness {
    pub(super) fn live(lease: i64) -> Liveness {
        let lease = Int(lease.to_le_bytes());
        Liveness::Live { lease }
    }

    /// Encodes a deletion at `tombstone` relative to the preceding `put`. Returns `None` if the numbers are
    /// too large for the packed form, or if the deletion is older than the put.
    pub(super) fn deleted(put: Revision, tombstone: Revision) -> Option<Liveness> {
        if tombstone < put {
            return None;
        }
        Some(Liveness::Deleted {
            distance: Int::new(tombstone.main - put.main)?,
            sub: Int::new(tombstone.sub)?,
        })
    }

    /// Returns the lease, which may be 0, or `None` if the key is deleted.
    #[inline]
    pub(super) fn lease(&self) -> Option<i64> {
        match self {
            Liveness::Live { lease } => Some(lease.get()),
            Liveness::Deleted { .. } => None,
        }
    }

    /// Returns the tombstone that follows the put at revision `put`.
    pub(super) fn tombstone(&self, put: Revision) -> Option<Change> {
        match self {
            Liveness::Live { .. } => None,
            Liveness::Deleted { distance, sub } => {
                let revision = Revision::new(put.main + distance.get(), sub.get());
                Some(Change::new(revision, 0))
            }
        }
    }
}
