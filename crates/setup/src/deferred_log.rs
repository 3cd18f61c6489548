//! Log lines from before logging is set up, which are logged afterwards.

use std::fmt;
use std::sync::Arc;

/// A log line that waits until logging works.
#[derive(Clone)]
pub struct DeferredLog(Arc<dyn Fn() + Send + Sync>);

impl DeferredLog {
    /// Wraps `log`, a closure that calls a `tracing` macro.
    pub fn new(log: impl Fn() + Send + Sync + 'static) -> DeferredLog {
        DeferredLog(Arc::new(log))
    }

    /// Logs the line.
    pub fn emit(&self) {
        (self.0)();
    }
}

impl fmt::Debug for DeferredLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeferredLog")
    }
}
