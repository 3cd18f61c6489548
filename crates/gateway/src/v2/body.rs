//! Reads the body of a v2 request.

use axum::BoxError;
use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};

/// Reads a whole body. Fails with a `LengthLimitError` if it has more than `bytes_max` bytes.
///
/// Each frame is copied as it arrives. `BodyExt::collect` would keep the frames, and with each of them a read
/// buffer that can be many times as large.
pub(super) async fn read_body(body: Body, bytes_max: usize) -> Result<Bytes, BoxError> {
    let mut bytes = Vec::with_capacity(body.size_hint().lower().min(bytes_max as u64) as usize);
    let mut body = Limited::new(body, bytes_max);
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(bytes.into())
}
