//! The *extent*: the bytes after a frame's header that record the ID of the frame's last entry.
//!
//! ```text
//!  04 01 │ not(term) u64 │ not(index) u64 │ 04 01 │ not(crc) u64 │ ff…ff u64
//! ```
//! The extent has its own checksum, so it can be read even if the rest of the frame is torn. It is encoded as
//! two truncate records with impossibly high indexes, so that older releases read it without effect.

use bytes::Buf;

use crate::record::{LogId, TRUNCATE};

/// The size of an encoded extent.
pub(crate) const EXTENT_BYTES: usize = 36;

/// Identifies the frame that an extent belongs to. The extent's checksum covers these fields.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameIdentity {
    pub(crate) seed: u32,
    pub(crate) sequence: u64,
    /// Number of bytes after the frame's header.
    pub(crate) length: usize,
}

/// Encodes an extent, which records that `last` is the log's last entry after the frame `frame`.
pub(crate) fn encode(last: LogId, frame: FrameIdentity) -> [u8; EXTENT_BYTES] {
    let fields = [frame.sequence, frame.length as u64, last.term, last.index];
    let crc = crc32c::crc32c_append(frame.seed, fields.map(u64::to_le_bytes).as_flattened());
    let mut bytes = [0; EXTENT_BYTES];
    let pairs = [(last.term, last.index), (crc.into(), 0)];
    for (record, (first, second)) in bytes.chunks_mut(EXTENT_BYTES / 2).zip(pairs) {
        record[..2].copy_from_slice(&[TRUNCATE, 1]);
        record[2..10].copy_from_slice(&(!first).to_le_bytes());
        record[10..].copy_from_slice(&(!second).to_le_bytes());
    }
    bytes
}

/// Reads the extent at the front of `bytes`. Returns `None` if there is no intact one.
pub(crate) fn decode(bytes: &[u8], frame: FrameIdentity) -> Option<LogId> {
    let mut fields = bytes.get(2..EXTENT_BYTES)?;
    let last = LogId { term: !fields.get_u64_le(), index: !fields.get_u64_le() };
    bytes.starts_with(&encode(last, frame)).then_some(last)
}

/// Returns the length of the extent at the front of a frame's `payload`, or 0 if it has none.
pub(crate) fn length(payload: &[u8], seed: u32, sequence: u64) -> usize {
    let frame = FrameIdentity { seed, sequence, length: payload.len() };
    decode(payload, frame).map_or(0, |_| EXTENT_BYTES)
}
