//! Keeps a command running when the reader of its messages or findings has gone.
//!
//! A closed pipe ends a command with exit code 0, which suits `kvctl get | head`. On standard error, that
//! would report success for a command that has stopped at its first message, or was about to fail.

use std::io::{self, Write};

/// A writer that discards messages once its pipe is closed. `flush` then fails, so a command that must not
/// continue unless its plan or question was shown calls `flush`.
pub(crate) struct MessageWriter<W> {
    inner: W,
    is_closed: bool,
}

impl<W> MessageWriter<W> {
    pub(crate) fn new(inner: W) -> Self {
        MessageWriter { inner, is_closed: false }
    }
}

impl<W: Write> Write for MessageWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.inner.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.is_closed = true;
                Ok(bytes.len())
            }
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.is_closed {
            return Err(io::Error::other("standard error is closed"));
        }
        self.inner.flush()
    }
}

/// A writer that discards output once its pipe is closed, for commands whose exit code is a verdict.
pub(crate) struct VerdictWriter<'w>(pub(crate) &'w mut dyn Write);

impl Write for VerdictWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        unless_closed(self.0.write(bytes), bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        unless_closed(self.0.flush(), ())
    }
}

fn unless_closed<T>(result: io::Result<T>, fallback: T) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(fallback),
        result => result,
    }
}
