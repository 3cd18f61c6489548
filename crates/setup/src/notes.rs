//! Log lines from before logging is set up, which are logged afterwards.

use std::fmt;
use std::sync::Arc;

/// A log line that waits until logging works.
#[derive(Clone)]
pub struct Note(Arc<dyn Fn() + Send + Sync>);

impl Note {
    /// Makes a note of `log`, which calls a macro of `tracing`.
    pub fn new(log: impl Fn() + Send + Sync + 'static) -> Note {
        Note(Arc::new(log))
    }

    /// Logs the line.
    pub fn emit(&self) {
        (self.0)();
    }
}

impl fmt::Debug for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Note")
    }
}
