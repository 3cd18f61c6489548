//! Response data that may refer to a large value instead of containing a copy of it.

use bytes::{Buf, Bytes};

/// The bytes of a response message, or the part of them that has not been sent.
pub enum MessageBytes {
    /// One contiguous buffer.
    Whole(Bytes),
    /// Several buffers, which are joined frame by frame. Hundreds of responses may wait for their turn, and
    /// copies made in advance would push each other out of the CPU's cache.
    Parts(Box<dyn Buf + Send>),
}

impl MessageBytes {
    /// Returns the size in bytes.
    pub fn remaining(&self) -> usize {
        match self {
            MessageBytes::Whole(bytes) => bytes.len(),
            MessageBytes::Parts(parts) => parts.remaining(),
        }
    }

    /// Returns one contiguous buffer, copying the parts if there are several.
    pub fn into_bytes(mut self) -> Bytes {
        self.split_to(self.remaining())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.remaining() == 0
    }

    /// Removes the first `length` bytes, which are copied only if they span several parts.
    pub(crate) fn split_to(&mut self, length: usize) -> Bytes {
        match self {
            MessageBytes::Whole(bytes) => bytes.split_to(length),
            MessageBytes::Parts(parts) => parts.copy_to_bytes(length),
        }
    }
}

impl From<Bytes> for MessageBytes {
    fn from(bytes: Bytes) -> MessageBytes {
        MessageBytes::Whole(bytes)
    }
}
