//! Marks: the position at which a log ends.
//!
//! ```text
//!  0      4          12          13      21       29    33
//!  ┌──────┬──────────┬───────────┬───────┬────────┬─────┐
//!  │ KVDe │ sequence │ has entry │ term  │ index  │ crc │
//!  └──────┴──────────┴───────────┴───────┴────────┴─────┘
//!   magic  u64        u8          u64     u64      u32
//! ```
//! A mark has two uses, and neither costs a sync:
//!
//! - The *end mark* follows the newest frame, in the same write. The next frame overwrites it. A missing end
//!   mark means damage or an interrupted write. Older releases ignore the mark.
//! - The *sync mark* is written to the [vote file](super::votes) after each sync. It shows that the frames
//!   before it were durable. It is rarely synced, so after a power cut it may be outdated by the operating
//!   system's writeback delay, about 30 seconds on Linux.
//!
//! Together, the marks reveal a truncated log. `ARCHITECTURE.md` lists the blind spots that remain.

use bytes::{Buf, Bytes};

use crate::record::{LogId, decode_optional_id};

/// The first bytes of a mark. Only the last byte differs from a frame's magic, so one search finds both.
pub(crate) const MARK_MAGIC: [u8; 4] = *b"KVDe";

/// A mark is shorter than any frame, so the next frame overwrites it completely.
pub(crate) const MARK_BYTES: usize = 33;

/// The end of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The sequence number of the next frame.
    pub(crate) sequence: u64,
    /// The last entry, or the last purged entry if the log is empty.
    pub(crate) last: Option<LogId>,
}

impl Mark {
    /// Returns the mark's bytes. The checksum starts from `seed`.
    pub(crate) fn encode(&self, seed: u32) -> [u8; MARK_BYTES] {
        let mut bytes = [0; MARK_BYTES];
        bytes[..4].copy_from_slice(&MARK_MAGIC);
        bytes[4..12].copy_from_slice(&self.sequence.to_le_bytes());
        if let Some(last) = self.last {
            bytes[12] = 1;
            bytes[13..21].copy_from_slice(&last.term.to_le_bytes());
            bytes[21..29].copy_from_slice(&last.index.to_le_bytes());
        }
        let crc = crc32c::crc32c_append(seed, &bytes[..29]);
        bytes[29..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads the mark at the front of `bytes`. Returns `None` if none was written there with `seed`.
    pub(crate) fn decode(bytes: &[u8], seed: u32) -> Option<Mark> {
        let (content, crc) = bytes.get(..MARK_BYTES)?.split_last_chunk()?;
        let fields = content.strip_prefix(&MARK_MAGIC)?;
        if crc32c::crc32c_append(seed, content) != u32::from_le_bytes(*crc) {
            return None;
        }
        let mut fields = Bytes::copy_from_slice(fields);
        Some(Mark { sequence: fields.get_u64_le(), last: decode_optional_id(&mut fields)? })
    }
}
