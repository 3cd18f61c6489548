//! Segment names, which encode what each segment contains.

use std::fmt;

use crate::key::KeyId;

/// A segment ID consists of 20 random bits, the 16-bit ID of the encryption key, and a checksum of this many
/// bits. Early releases chose all 64 bits at random, so an ID with an invalid checksum contains no key ID.
/// A [provisional](Segment::provisional) delta has the inverted checksum, so releases up to 0.8.0 read it as
/// a segment without a key ID.
const CHECKSUM_BITS: u32 = 28;
const CHECKSUM_MASK: u64 = (1 << CHECKSUM_BITS) - 1;

/// The kind of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    /// The whole content of the store.
    Full,
    /// The changes since the previous segment.
    Delta,
}

impl Kind {
    /// Returns the subfolder of a history that contains the segments of this kind.
    pub fn folder(self) -> &'static str {
        match self {
            Kind::Full => "full",
            Kind::Delta => "part",
        }
    }
}

/// A full backup or a delta, as its name describes it. The order is that of the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Segment {
    /// Distinguishes a full backup from a delta.
    pub kind: Kind,
    /// The Raft log index up to which the segment contains changes.
    pub index: u64,
    /// The store's revision at the end of the segment.
    pub revision: i64,
    /// Where the segment's revisions start. A delta contains the revisions `since + 1..=revision`. For a full
    /// backup, this is the store's compacted revision, the oldest that the backup can restore.
    pub since: i64,
    /// The time of its last revision, in seconds since 1970.
    pub seconds: i64,
    /// The ID of the previous segment, or 0 if there is none.
    pub parent: u64,
    /// The segment's unique ID.
    pub id: u64,
}

impl Segment {
    /// Returns the segment with a new random ID, which embeds the ID of its encryption key.
    pub fn with_new_id(self, key: KeyId) -> Segment {
        let random = rand::random_range(1..1_u64 << 20);
        let id = (random << 16 | u64::from(key.0)) << CHECKSUM_BITS;
        let id = id | Segment { id, ..self }.checksum();
        Segment { id, ..self }
    }

    /// Marks a delta, which has its new ID, as written before the full backup of its chain was complete. This
    /// lets a restore tell an upload that never finished from a lost object.
    pub fn provisional(self) -> Segment {
        Segment { id: (self.id | CHECKSUM_MASK) ^ self.checksum(), ..self }
    }

    pub(crate) fn is_provisional(&self) -> bool {
        self.id == self.provisional().id
    }

    /// Returns the ID of the encryption key, or `None` for a segment from a release that did not record it.
    pub fn key(&self) -> Option<KeyId> {
        (self.id & CHECKSUM_MASK == self.checksum() || self.is_provisional())
            .then_some(KeyId((self.id >> CHECKSUM_BITS) as u16))
    }

    fn checksum(&self) -> u64 {
        let fields = [self.index, self.parent, self.id >> CHECKSUM_BITS].map(u64::to_be_bytes);
        u64::from(crc32c::crc32c(fields.as_flattened())) & CHECKSUM_MASK
    }

    /// Reads the name of a chunk. Returns the segment, the number of the chunk, and true if it is the last.
    pub(crate) fn parse(kind: Kind, name: &str) -> Option<(Segment, u32, bool)> {
        let (name, is_last) = match name.strip_suffix(".last") {
            Some(name) => (name, true),
            None => (name, false),
        };
        let (name, chunk_number) = name.split_once('.')?;
        let mut fields = name.split('-');
        let segment = Segment {
            kind,
            index: fields.next()?.parse().ok()?,
            revision: fields.next()?.parse().ok()?,
            since: fields.next()?.parse().ok()?,
            seconds: fields.next()?.parse().ok()?,
            parent: u64::from_str_radix(fields.next()?, 16).ok()?,
            id: u64::from_str_radix(fields.next()?, 16).ok()?,
        };
        let numbers = [segment.revision, segment.since, segment.seconds];
        // kvd never writes larger numbers, and arithmetic on them could overflow.
        (fields.next().is_none()
            && numbers.iter().all(|number| *number < i64::MAX)
            && segment.seconds < 1 << 40)
            .then_some(())?;
        Some((segment, chunk_number.parse().ok()?, is_last))
    }

    /// Returns the name of a chunk, with the folder.
    pub(crate) fn chunk(&self, number: u32, is_last: bool) -> String {
        let suffix = if is_last { ".last" } else { "" };
        format!("{self}.{number:06}{suffix}")
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Segment { kind, index, revision, since, seconds, parent, id } = self;
        let folder = kind.folder();
        write!(
            f,
            "{folder}/{index:016}-{revision:016}-{since:016}-{seconds:011}-{parent:016x}-{id:016x}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_tells_its_segment_and_sorts_by_index() {
        let segment = Segment {
            kind: Kind::Delta,
            index: 900,
            revision: 800,
            since: 700,
            seconds: 1_766_577_600,
            parent: 5,
            id: 0xabc,
        };
        let name = segment.chunk(3, true);
        let file_name = name.strip_prefix("part/").unwrap();
        assert_eq!(Segment::parse(Kind::Delta, file_name), Some((segment, 3, true)));
        assert!(segment.chunk(0, false) < Segment { index: 1000, ..segment }.chunk(0, false));
        for foreign in ["", "a.000000", "1-2-3-4-5.0", "1-2-3-4-5-6-7.0", "readme.txt"] {
            assert_eq!(Segment::parse(Kind::Delta, foreign), None, "{foreign}");
        }
    }
}
