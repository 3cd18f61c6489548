//! The v2 API of a member: writes through the log, reads and watches from the store.
//!
//! [`kvd_state::apply::v2`] carries out the operations, and the gateway translates them from and
//! to HTTP. This module sets the wall time and lease ID of a write, the revision of a read and the
//! start of a watch.

mod keys;
mod watch;

pub use keys::V2Keys;
pub use watch::{Watch, WatchParams};
