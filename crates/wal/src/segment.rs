//! Segment files: names, headers, and the creation of new ones.
//!
//! ```text
//!  0        8        12   16           24          32       40           48         56    60
//!  ┌────────┬────────┬────┬────────────┬───────────┬────────┬────────────┬──────────┬─────┐
//!  │KVDWAL␍␊│ format │ 0  │ cluster id │ member id │ number │ segment id │ sequence │ crc │
//!  └────────┴────────┴────┴────────────┴───────────┴────────┴────────────┴──────────┴─────┘
//!   magic    u32      u32  u64          u64         u64      u64          u64        u32
//! ```
//! Four zero bytes, the frames and an [end mark](super::mark) follow.
//! `number` is also the file's name (`0000000000000003.wal`)
//! and grows by one. `sequence` is the first frame's sequence number. The segment ID is random. Together with
//! the number it gives the seed of the frames' checksums.
//!
//! A later format must keep the checksum at this offset, or this release would report its headers as damaged.
//!
//! A file gets its final name only after its header is durable, together with the frame that
//! repeats the vote, commit and purge positions. So an invalid header is damage, never a torn
//! write.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Buf;

use crate::disk::{Disk, DiskFile};
use crate::error::{Error, Result};

/// Length of the header. The first frame follows it.
pub(crate) const SEGMENT_HEADER_BYTES: u64 = 64;

/// The format that this version writes, and the newest that it reads.
pub(crate) const FORMAT_VERSION: u32 = 1;

const MAGIC: [u8; 8] = *b"KVDWAL\r\n";
const CRC_OFFSET: usize = 56;

/// The cluster and member that a log belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
}

/// The header of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) identity: Identity,
    pub(crate) number: u64,
    /// Random, so that it differs for each use of a recycled file.
    pub(crate) segment_id: u64,
    /// The sequence number of the segment's first frame.
    pub(crate) sequence: u64,
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES as usize] {
        let mut bytes = [0; SEGMENT_HEADER_BYTES as usize];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.identity.cluster_id.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.identity.member_id.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.number.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.segment_id.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.sequence.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..CRC_OFFSET]);
        bytes[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads the header of `file`. Fails if the header is damaged, has a newer format, or belongs to another
    /// cluster or member.
    pub(crate) fn decode(
        bytes: &[u8],
        file: &Path,
        own_identity: Identity,
    ) -> Result<SegmentHeader> {
        let bytes = bytes
            .get(..SEGMENT_HEADER_BYTES as usize)
            .ok_or_else(|| Error::corrupt(file, 0, "the header is truncated"))?;
        let mut rest = bytes;
        if bytes[..8] != MAGIC {
            return Err(Error::corrupt(
                file,
                0,
                "the file does not start with a log segment header",
            ));
        }
        rest.advance(8);
        let format = rest.get_u32_le();
        rest.advance(4);
        let identity = Identity { cluster_id: rest.get_u64_le(), member_id: rest.get_u64_le() };
        let header = SegmentHeader {
            identity,
            number: rest.get_u64_le(),
            segment_id: rest.get_u64_le(),
            sequence: rest.get_u64_le(),
        };
        if crc32c::crc32c(&bytes[..CRC_OFFSET]) != rest.get_u32_le() || format == 0 {
            return Err(Error::corrupt(file, 0, "the header's checksum does not match"));
        }
        if format > FORMAT_VERSION {
            return Err(Error::NewerFormat {
                file: file.to_owned(),
                found: format,
                supported: FORMAT_VERSION,
            });
        }
        if identity.cluster_id != own_identity.cluster_id {
            return Err(Error::WrongCluster {
                file: file.to_owned(),
                found: identity.cluster_id,
                expected: own_identity.cluster_id,
            });
        }
        if identity.member_id != own_identity.member_id {
            return Err(Error::WrongMember {
                file: file.to_owned(),
                found: identity.member_id,
                expected: own_identity.member_id,
            });
        }
        Ok(header)
    }

    /// Returns the initial value of the frames' checksums.
    pub(crate) fn seed(&self) -> u32 {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.segment_id.to_le_bytes());
        bytes[8..].copy_from_slice(&self.number.to_le_bytes());
        crc32c::crc32c(&bytes)
    }
}

/// An open segment.
#[derive(Debug)]
pub struct Segment {
    pub(crate) number: u64,
    /// The sequence number of the segment's first frame.
    pub(crate) sequence: u64,
    /// The initial value of the frames' checksums.
    pub(crate) seed: u32,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
}

/// A preallocated file that will become a segment. Its current content is meaningless.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
}

/// Returns the file name of a segment.
pub(crate) fn segment_name(number: u64) -> String {
    format!("{number:016x}.wal")
}

/// Returns the number in a segment's file name, or `None` for any other file.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let number = name.strip_suffix(".wal").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(number, 16).ok().filter(|parsed| segment_name(*parsed) == name)
}

/// Returns the file name of a spare segment.
pub(crate) fn spare_name(number: u64) -> String {
    format!("spare-{number:016x}.tmp")
}

/// Returns true if `name` is the file name of a spare segment, which may be incomplete.
pub(crate) fn is_spare(name: &str) -> bool {
    name.starts_with("spare-") && name.ends_with(".tmp")
}

/// Creates a spare segment of size `bytes` quickly: reserves the space without zeroing or syncing it.
pub(crate) fn reserve_spare(disk: &dyn Disk, path: PathBuf, bytes: u64) -> Result<Spare> {
    let file = disk.create(&path).map_err(|error| Error::io("create a segment", &path, error))?;
    if let Err(error) = file.preallocate(bytes) {
        // Remove the file to release its partial allocation. If that fails, the next startup removes it.
        let _ = disk.remove(&path);
        return Err(Error::io("reserve space for a segment", &path, error));
    }
    Ok(Spare { path, file })
}

/// Turns a spare file into the segment that `header` describes: writes the header and `first_frame`, syncs
/// the whole file, and renames it durably.
pub(crate) fn activate_spare(
    disk: &dyn Disk,
    dir: &Path,
    spare: Spare,
    header: SegmentHeader,
    first_frame: &[u8],
) -> Result<Segment> {
    debug_assert!(
        spare.path.file_name().and_then(|name| name.to_str()).is_some_and(is_spare),
        "a file must not have a segment's name before its header is durable"
    );
    let path = dir.join(segment_name(header.number));
    let mut bytes = header.encode().to_vec();
    bytes.extend_from_slice(first_frame);
    spare
        .file
        .write_at(&bytes, 0)
        .map_err(|error| Error::io("write a segment's header", &spare.path, error))?;
    spare
        .file
        .sync_data()
        .map_err(|error| Error::io("sync a segment's header", &spare.path, error))?;
    disk.rename(&spare.path, &path).map_err(|error| Error::io("rename a segment", &path, error))?;
    disk.sync_dir(dir).map_err(|error| Error::io("sync the directory", dir, error))?;
    Ok(Segment {
        number: header.number,
        sequence: header.sequence,
        seed: header.seed(),
        path,
        file: spare.file,
    })
}

/// Pads `bytes` with zeros to a page boundary if writing them at `offset` would end partway into a new page.
/// For a partial write to an uncached page, the kernel first reads the page from disk, which would delay the
/// commit.
pub(crate) fn pad_to_page(bytes: &mut Vec<u8>, offset: u64, capacity: u64) {
    const PAGE_BYTES: u64 = 4096;
    let end = (offset + bytes.len() as u64).next_multiple_of(PAGE_BYTES);
    if end - offset >= PAGE_BYTES && end <= capacity {
        bytes.resize((end - offset) as usize, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: Identity = Identity { cluster_id: 7, member_id: 8 };

    fn header() -> SegmentHeader {
        SegmentHeader { identity: OURS, number: 3, segment_id: 99, sequence: 12 }
    }

    #[test]
    fn a_header_reads_back() {
        let back = SegmentHeader::decode(&header().encode(), Path::new("x"), OURS);
        assert_eq!(back.expect("our own header"), header());
    }

    #[test]
    fn another_clusters_or_members_log_is_refused() {
        let theirs = Identity { cluster_id: 1, ..OURS };
        let error = SegmentHeader::decode(&header().encode(), Path::new("x"), theirs);
        assert!(matches!(error, Err(Error::WrongCluster { found: 7, expected: 1, .. })));
        let theirs = Identity { member_id: 2, ..OURS };
        let error = SegmentHeader::decode(&header().encode(), Path::new("x"), theirs);
        assert!(matches!(error, Err(Error::WrongMember { found: 8, expected: 2, .. })));
    }

    #[test]
    fn a_newer_format_is_refused_by_name() {
        let mut bytes = header().encode();
        bytes[8] = 2;
        let crc = crc32c::crc32c(&bytes[..CRC_OFFSET]);
        bytes[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
        let error = SegmentHeader::decode(&bytes, Path::new("x"), OURS).expect_err("newer");
        assert!(matches!(error, Error::NewerFormat { found: 2, supported: 1, .. }));
        assert!(error.to_string().contains("start the newer version"), "{error}");
    }

    #[test]
    fn every_flipped_bit_of_a_header_is_noticed() {
        for bit in 0..(CRC_OFFSET + 4) * 8 {
            let mut bytes = header().encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(
                matches!(
                    SegmentHeader::decode(&bytes, Path::new("x"), OURS),
                    Err(Error::Corrupt { .. })
                ),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn names_read_back_and_others_are_not_segments() {
        assert_eq!(segment_number(&segment_name(0xabc)), Some(0xabc));
        for name in ["abc.wal", "000000000000000G.wal", "spare-0000000000000001.tmp", "LOCK"] {
            assert_eq!(segment_number(name), None, "{name}");
        }
        assert!(is_spare(&spare_name(1)));
    }

    #[test]
    fn only_a_write_that_enters_a_page_is_padded_and_never_beyond_the_file() {
        for (offset, expected) in [(50, 200), (4000, 4192), (4096, 4096), (8100, 200)] {
            let mut bytes = vec![1; 200];
            pad_to_page(&mut bytes, offset, 10_000);
            assert_eq!(bytes.len(), expected, "at {offset}");
        }
    }
}
