//! Unwraps the frame of an API server that compresses its objects, as Kubernetes 1.38 can.
//!
//! ```text
//! \0 k 8 s │ 0 │ CRC-32C │ object
//! \0 k 8 s │ 1 │ CRC-32C │ size of the object (varint) │ object (DEFLATE)
//! ```
//!
//! The checksum is little-endian, and covers all other bytes.

use std::borrow::Cow;
use std::io::Read as _;

use flate2::bufread::DeflateDecoder;
use prost::encoding::decode_varint;

pub(super) const MAGIC: &[u8] = b"\0k8s";
const VERBATIM: u8 = 0;
const DEFLATE: u8 = 1;
/// An API server accepts requests of up to 3 MiB.
pub(super) const OBJECT_BYTES_MAX: u64 = 4 << 20;

/// Returns the object in a frame, or `None` if it is damaged, too large, or has an unknown algorithm.
pub(super) fn read(frame: &[u8]) -> Option<Cow<'_, [u8]>> {
    let (head, rest) = frame.split_at_checked(MAGIC.len() + 1)?;
    let (checksum, payload) = rest.split_first_chunk()?;
    if crc32c::crc32c_append(crc32c::crc32c(head), payload) != u32::from_le_bytes(*checksum) {
        return None;
    }
    if head.ends_with(&[VERBATIM]) {
        return Some(Cow::Borrowed(payload));
    }
    let (size, compressed) = split_compressed(frame)?;
    let mut object = Vec::new();
    DeflateDecoder::new(compressed).take(size + 1).read_to_end(&mut object).ok()?;
    (object.len() as u64 == size).then_some(Cow::Owned(object))
}

/// Returns the number of bytes that a [`Viewer`](crate::Viewer) decodes for `value`, at most.
pub fn uncompressed_size(value: &[u8]) -> u64 {
    split_compressed(value).map_or(value.len() as u64, |(size, _)| size)
}

/// Returns the declared size and the compressed bytes, or `None` unless `value` has both within the limit.
fn split_compressed(value: &[u8]) -> Option<(u64, &[u8])> {
    let mut payload =
        value.strip_prefix(MAGIC)?.strip_prefix(&[DEFLATE])?.get(size_of::<u32>()..)?;
    let size = decode_varint(&mut payload).ok()?;
    (size <= OBJECT_BYTES_MAX).then_some((size, payload))
}
