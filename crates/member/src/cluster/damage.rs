//! Finds damage to this member's data, and repairs it from the other members.
//!
//! ```text
//!  a read, a scrub ─► records ─► the member keeps serving
//!                       │ no peer has the record
//!  startup, compare ────┴─► Ending::Damaged ─► marker ─► stop ─► repair ─► start
//! ```
//!
//! The store is derived from the log, so a member keeps its identity, vote and log, and replaces only the
//! store. While it does so, it takes no part in the cluster, as if it had crashed.

pub mod compare;
mod download;
mod monitor;
pub mod records;
pub mod repair;
pub mod scrub;
pub mod supply;

pub use monitor::{Monitor, keep_spare};
