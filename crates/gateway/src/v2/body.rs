//! Reads the body of a v2 request.

use axum::BoxError;
use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};

/// A body's announced length is allocated once `1 / ARRIVED_PART` of it has arrived. Allocating it at once
/// would let mere headers exhaust the address space, and growing to the end would double its cost.
const ARRIVED_PART: usize = 8;

/// Reads a whole body. Fails with a `LengthLimitError` if it has more than `bytes_max` bytes.
///
/// Each frame is copied as it arrives. `BodyExt::collect` would keep the frames, and with each of them a read
/// buffer that can be many times as large.
pub(super) async fn read_body(body: Body, bytes_max: usize) -> Result<Bytes, BoxError> {
    let announced_bytes = body.size_hint().lower().min(bytes_max as u64) as usize;
    let mut bytes = Vec::new();
    let mut body = Limited::new(body, bytes_max);
    while let Some(frame) = body.frame().await {
        let data = frame?.into_data().unwrap_or_default();
        if bytes.len() + data.len() >= announced_bytes / ARRIVED_PART {
            bytes.try_reserve_exact(announced_bytes.saturating_sub(bytes.len()))?;
        }
        bytes.try_reserve(data.len())?;
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.into())
}
