//! The frame format: a nine-byte header, then the payload (RFC 9113, section 4.1).

use crate::error::{Error, Reason};

/// The first bytes of every HTTP/2 connection.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(crate) const HEADER_BYTES: usize = 9;
/// The protocol's default for the largest frame payload, in bytes.
pub(crate) const DEFAULT_PAYLOAD_MAX: usize = 16 * 1024;
/// The largest frame payload that a client may send with [`Options::allows_large_frames`](crate::Options).
pub(crate) const LARGE_PAYLOAD_MAX: usize = 64 * 1024;

/// Frame types.
pub(crate) mod kind {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const PRIORITY: u8 = 2;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PUSH_PROMISE: u8 = 5;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
    pub(crate) const CONTINUATION: u8 = 9;
}

/// Frame flags.
pub(crate) mod flag {
    pub(crate) const ACK: u8 = 0x1;
    pub(crate) const END_STREAM: u8 = 0x1;
    pub(crate) const END_HEADERS: u8 = 0x4;
    pub(crate) const PADDED: u8 = 0x8;
    pub(crate) const PRIORITY: u8 = 0x20;
}

/// A received frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame<'b> {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: &'b [u8],
}

impl<'b> Frame<'b> {
    /// Parses a frame and advances `bytes` past it. Returns `None` if the frame is incomplete.
    ///
    /// Fails if the frame is too large.
    pub(crate) fn parse(
        bytes: &mut &'b [u8],
        payload_max: usize,
    ) -> Result<Option<Frame<'b>>, Error> {
        let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let [a, b, c, kind, flags, stream @ ..] = *header;
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        if length > payload_max {
            return Err(Error::new(Reason::FrameSize, "a frame is too large"));
        }
        let Some((payload, rest)) = rest.split_at_checked(length) else {
            return Ok(None);
        };
        *bytes = rest;
        Ok(Some(Frame { kind, flags, stream: read_u31(stream), payload }))
    }

    pub(crate) fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Fails if the padding is longer than the payload.
    pub(crate) fn without_padding(&self) -> Result<&'b [u8], Error> {
        if !self.has_flag(flag::PADDED) {
            return Ok(self.payload);
        }
        let too_long = || Error::protocol("a frame has more padding than payload");
        let (padding, rest) = self.payload.split_first().ok_or_else(too_long)?;
        let length = rest.len().checked_sub((*padding).into());
        Ok(&rest[..length.ok_or_else(too_long)?])
    }

    /// Fails unless the payload is exactly four bytes long.
    pub(crate) fn payload_as_u32(&self) -> Result<u32, Error> {
        let bytes = self
            .payload
            .try_into()
            .map_err(|_| Error::new(Reason::FrameSize, "a frame must have 4 bytes"))?;
        Ok(u32::from_be_bytes(bytes))
    }
}

/// Returns the size of the frame at the start of `bytes`, including its header, or 0 if the header is
/// incomplete.
pub(crate) fn peek_frame_length(bytes: &[u8]) -> usize {
    let header = bytes.first_chunk::<HEADER_BYTES>();
    header.map_or(0, |[a, b, c, ..]| HEADER_BYTES + u32::from_be_bytes([0, *a, *b, *c]) as usize)
}

/// Reads a stream ID or a window increment, ignoring the reserved top bit.
pub(crate) fn read_u31(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & 0x7fff_ffff
}

/// Encodes a frame header.
pub(crate) fn encode_header(length: usize, kind: u8, flags: u8, stream: u32) -> [u8; HEADER_BYTES] {
    debug_assert!(length < 1 << 24);
    let [_, a, b, c] = (length as u32).to_be_bytes();
    let [d, e, f, g] = stream.to_be_bytes();
    [a, b, c, kind, flags, d, e, f, g]
}
