//! Revisions, and the keys that they are stored under.
//!
//! ```text
//! byte  0        8   9        17  18
//!       ├ main ──┤'_'├ sub ───┤'t'┤     integers are big-endian; 't' only on a tombstone
//! ```
//!
//! The order of the bytes is the order of the revisions. This is etcd's encoding, because `HashKV`
//! covers these bytes.

use std::fmt;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;

use crate::error::{Error, Result};

const LEN: usize = 17;
const MARKED_LEN: usize = 18;
const SEPARATOR: u8 = b'_';
const TOMBSTONE: u8 = b't';

/// Identifies one change in the store's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The store-wide counter, which all changes of one transaction share.
    pub main: i64,
    /// The position of the change in its transaction, starting at 0.
    pub sub: i64,
}

impl Revision {
    pub(crate) const LAST: Revision = Revision::new(i64::MAX, i64::MAX);

    pub const fn new(main: i64, sub: i64) -> Self {
        Revision { main, sub }
    }

    /// Returns the smallest possible revision after this one, normally the next sub-revision. Returns `None`
    /// on overflow.
    pub(crate) fn next(self) -> Option<Self> {
        match self.sub.checked_add(1) {
            Some(sub) => Some(Revision::new(self.main, sub)),
            None => self.main.checked_add(1).map(|main| Revision::new(main, 0)),
        }
    }

    /// Returns the stored key of a put at this revision.
    pub fn key(self) -> RevKey {
        RevKey::new(self, false)
    }

    /// Returns the stored key of a deletion at this revision.
    pub fn tombstone_key(self) -> RevKey {
        RevKey::new(self, true)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.main, self.sub)
    }
}

/// The stored key of a record: an encoded revision, with a mark if the record is a tombstone.
///
/// The order is that of the bytes, so a revision's tombstone key follows its plain key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RevKey([u8; MARKED_LEN]);

impl RevKey {
    pub fn new(revision: Revision, tombstone: bool) -> Self {
        let mut bytes = [0; MARKED_LEN];
        bytes[..8].copy_from_slice(&revision.main.to_be_bytes());
        bytes[8] = SEPARATOR;
        bytes[9..LEN].copy_from_slice(&revision.sub.to_be_bytes());
        if tombstone {
            bytes[LEN] = TOMBSTONE;
        }
        RevKey(bytes)
    }

    /// Decodes a stored key.
    ///
    /// Fails with [`Error::Corrupt`] if the bytes are not an encoded revision.
    pub fn decode(key: &[u8]) -> Result<Self> {
        let tombstone = match key.len() {
            LEN => false,
            MARKED_LEN if key[LEN] == TOMBSTONE => true,
            _ => return Err(Self::malformed(key)),
        };
        let main = integer(&key[..8]);
        let sub = integer(&key[9..LEN]);
        if key[8] != SEPARATOR || main < 0 || sub < 0 {
            return Err(Self::malformed(key));
        }
        Ok(RevKey::new(Revision::new(main, sub), tombstone))
    }

    fn malformed(key: &[u8]) -> Error {
        Error::corrupt("the records' keys", format!("{key:02x?} is not a revision"))
    }

    pub fn as_bytes(&self) -> &[u8] {
        if self.is_tombstone() { &self.0 } else { &self.0[..LEN] }
    }

    pub fn revision(&self) -> Revision {
        Revision::new(integer(&self.0[..8]), integer(&self.0[9..LEN]))
    }

    /// Decodes the content of the record with this key. Fails with [`Error::Corrupt`] if it is malformed.
    pub(crate) fn decode_pair(&self, pair: Bytes) -> Result<KeyValue> {
        KeyValue::decode(pair).map_err(|error| {
            let place = format!("the record of {}", self.revision());
            Error::corrupt(place, error.to_string())
        })
    }

    pub fn is_tombstone(&self) -> bool {
        self.0[LEN] == TOMBSTONE
    }
}

impl fmt::Debug for RevKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.is_tombstone() { "t" } else { "" };
        write!(f, "{}{mark}", self.revision())
    }
}

fn integer(bytes: &[u8]) -> i64 {
    i64::from_be_bytes(bytes.try_into().expect("the callers pass eight bytes"))
}

/// A sorted list of revisions that is searched in ascending order, in one pass.
pub(crate) struct RevisionCursor<'a>(pub(crate) &'a [Revision]);

impl RevisionCursor<'_> {
    /// Skips the revisions below `revision`. Returns true if the list contains it.
    pub(crate) fn seek(&mut self, revision: Revision) -> bool {
        let below = self.0.iter().take_while(|it| **it < revision).count();
        self.0 = &self.0[below..];
        self.0.first() == Some(&revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_etcds() {
        let key = Revision::new(258, 3).key();
        assert_eq!(key.as_bytes(), b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03");
        let mark = Revision::new(258, 3).tombstone_key();
        assert_eq!(mark.as_bytes(), b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03t");
        assert_eq!(RevKey::decode(mark.as_bytes()).expect("valid"), mark);
        assert_eq!(mark.revision(), key.revision());
    }

    #[test]
    fn byte_order_is_revision_order() {
        let keys = [(1, 0, false), (1, 0, true), (1, 1, false), (2, 0, false), (300, 0, true)]
            .map(|(main, sub, mark)| RevKey::new(Revision::new(main, sub), mark));
        assert!(keys.is_sorted_by(|a, b| a < b && a.as_bytes() < b.as_bytes()));
    }

    #[test]
    fn foreign_bytes_are_refused() {
        for bytes in
            [&b""[..], b"short", &[0; 17], &[0xff; 17], b"\0\0\0\0\0\0\0\x01_\0\0\0\0\0\0\0\x03x"]
        {
            assert!(matches!(RevKey::decode(bytes), Err(Error::Corrupt { .. })), "{bytes:?}");
        }
    }
}
