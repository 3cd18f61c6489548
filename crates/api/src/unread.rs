//! Helpers for requests and responses that hold memory while they wait for a client.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use tonic::Status;

/// The upload of a large request is divided into this many equal steps. Only a completed step counts as
/// progress, so a client cannot keep its memory reservation by trickling bytes.
pub const UPLOAD_STEPS: usize = 10;

/// The messages of a streaming response. An error ends the stream.
pub type Items<T> = BoxStream<'static, Result<T, Status>>;

/// Returns `bytes` with `guard` attached, such as a memory reservation. The guard is dropped when the last
/// clone or slice of the result is dropped.
pub fn attach_guard(bytes: impl Into<Bytes>, guard: impl Send + 'static) -> Bytes {
    struct Guarded<T> {
        bytes: Bytes,
        _guard: T,
    }
    impl<T> AsRef<[u8]> for Guarded<T> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Guarded { bytes: bytes.into(), _guard: guard })
}
