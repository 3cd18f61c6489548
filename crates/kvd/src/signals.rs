//! The signals that stop the member, and those that must not.

use std::io;

use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals that end a process by default, but that Go's runtime ignores. Scripts send them to etcd, and
/// a member must not end where etcd runs on.
const IGNORED: [Number; 8] = [
    Number::USR1,
    Number::USR2,
    Number::ALARM,
    Number::VTALARM,
    Number::PROF,
    Number::IO,
    Number::XCPU,
    // A write beyond the limit for files fails instead.
    Number::XFSZ,
];

/// Catches SIGTERM and SIGINT from the time it is made.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Starts to catch the signals, and ignores [`IGNORED`] and `SIGPWR` from then on. Must be called
    /// inside a runtime.
    ///
    /// Fails if the handlers cannot be registered.
    pub fn catch() -> io::Result<Signals> {
        for ignored in IGNORED.into_iter().chain(kvd_os::POWER_SIGNAL) {
            // The handler stays when this is dropped.
            drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
        }
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for a signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "terminated",
            _ = self.interrupt.recv() => "interrupt",
        }
    }
}
