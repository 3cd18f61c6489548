//! Finds damage to this member's data, and repairs it from the other members.
//!
//! ```text
//!  a read, a scrub ─► mend ─► the member goes on
//!                       │ no peer has the record
//!  a start, compare ────┴─► Ending::Damaged ─► marker ─► stop ─► repair ─► start
//! ```
//!
//! The store is derived from the log. So a member keeps its identity, its vote and its log, and replaces only
//! the store. It takes no part in the cluster meanwhile, as if it had crashed.

pub mod compare;
mod download;
pub mod mend;
mod monitor;
pub mod repair;
pub mod scrub;
pub mod supply;

pub use monitor::{Monitor, keep_spare};
