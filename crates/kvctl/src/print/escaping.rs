//! Escapes the output of the commands that etcdctl does not have.

use std::io::{self, Write};

use kvd_base::escape;

/// A writer of text or JSON that escapes [special characters](escape::is_special). Each write must
/// hold whole characters, as those of `write!` do.
pub(crate) struct Escaping<'w>(pub(crate) &'w mut dyn Write);

impl Write for Escaping<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        self.0.write_all(escape::json(&text).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
