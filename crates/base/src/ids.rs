//! Member IDs, terms and log indexes, as distinct types so that one cannot be passed for another.
//!
//! Protobuf messages and files contain plain numbers: wrap a number where it is read, and take `.0` where
//! it is written. Each type formats exactly like its number, even with `{:?}`, because log lines, error
//! messages and tokens contain these values.

use std::fmt;

/// The ID of a cluster member. Show it to users in hexadecimal (`{:x}`), as etcd does.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl MemberId {
    /// Stands for no particular member where a message, a file or a dialer requires an ID. Elsewhere, use
    /// `Option<MemberId>`.
    pub const NONE: MemberId = MemberId(0);
}

// openraft's test suite for log stores creates its IDs this way.
impl From<u64> for MemberId {
    #[inline]
    fn from(id: u64) -> MemberId {
        MemberId(id)
    }
}

/// A Raft term: a period with at most one leader.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// The position of an entry in the Raft log. One entry can create any number of revisions.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogIndex(pub u64);

impl LogIndex {
    /// Returns the number of entries by which this index is ahead of `other`, or 0 if it is not ahead.
    #[inline]
    pub fn entries_since(self, other: LogIndex) -> u64 {
        self.0.saturating_sub(other.0)
    }
}

macro_rules! format_as_number {
    ($name:ident: $($format:ident),+) => {$(
        impl fmt::$format for $name {
            #[inline]
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, f)
            }
        }
    )+};
}

format_as_number!(MemberId: Debug, Display, LowerHex);
format_as_number!(Term: Debug, Display);
format_as_number!(LogIndex: Debug, Display);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_format_like_their_numbers() {
        let id = MemberId(255);
        assert_eq!(format!("{id} {id:?} {id:x} {id:04x}"), "255 255 ff 00ff");
        assert_eq!(format!("{0} {0:?}", Term(12)), "12 12");
        assert_eq!(format!("{0} {0:?}", LogIndex(34)), "34 34");
    }

    #[test]
    fn the_distance_between_indexes_is_never_negative() {
        assert_eq!(LogIndex(7).entries_since(LogIndex(4)), 3);
        assert_eq!(LogIndex(4).entries_since(LogIndex(7)), 0);
    }
}
