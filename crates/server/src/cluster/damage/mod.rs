//! Finds damage to this member's data, and repairs it from the other members.
//!
//! ```text
//!  a read, a start ──┐
//!  scrub ────────────┼─► Ending::Damaged ─► marker ─► stop ─► repair ─► start
//!  compare ──────────┘
//! ```
//!
//! The store is derived from the log. So a member keeps its identity, its vote and its log, and replaces only
//! the store. It takes no part in the cluster meanwhile, as if it had crashed.

pub(crate) mod compare;
mod monitor;
pub mod repair;
pub(crate) mod scrub;
pub(crate) mod supply;

pub(crate) use monitor::{Monitor, keep_spare};
