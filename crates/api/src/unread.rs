//! Messages that wait for a client.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use tonic::Status;

/// Number of steps of a long request. Only a whole step is progress, so a trickle cannot keep its memory.
pub const UPLOAD_STEPS: usize = 10;

/// The items of a response. An error is the last one.
pub type Items<T> = BoxStream<'static, Result<T, Status>>;

/// Returns `bytes`, which keep `kept` until the last slice of them is dropped.
pub fn keeping(bytes: impl Into<Bytes>, kept: impl Send + 'static) -> Bytes {
    struct Keeping<T> {
        bytes: Bytes,
        _kept: T,
    }
    impl<T> AsRef<[u8]> for Keeping<T> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Keeping { bytes: bytes.into(), _kept: kept })
}
