//! Escapes the output of the commands that etcdctl does not have.

use std::io::{self, Write};

use kvd_base::escape;

/// A writer that escapes [special characters](escape::is_special) in text or JSON. Each write must contain
/// only whole characters, which `write!` guarantees.
pub(crate) struct EscapingWriter<'w>(pub(crate) &'w mut dyn Write);

impl Write for EscapingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        self.0.write_all(escape::json(&text).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
