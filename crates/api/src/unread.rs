//! Helpers for requests and responses that hold memory while they wait for a client.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use tonic::Status;

/// Memory is reserved for a large request while the client uploads it, as long as the upload makes progress.
/// Only each completed 1/10 of the request counts as progress, so trickling bytes does not keep the memory.
pub const REQUEST_UPLOAD_STEPS: usize = 10;

/// The messages of a streaming response. An error ends the stream.
pub type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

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
