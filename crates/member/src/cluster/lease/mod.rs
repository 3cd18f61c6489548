//! Leases on a running member: renewing and expiring them.
//!
//! ```text
//! services/lease ── grant, revoke ──► propose ──► state/apply/lease ──► state/leases
//!        │                                                                  ▲
//!        └─ keep alive, time to live ──► renew ── on the leader ────────────┤
//!                                          └── elsewhere ──► leader         │
//! expiry_loop (on the leader) ── proposes LeaseExpire when a lease has run out
//! ```
//!
//! The set of leases is replicated. The leader alone decides when a lease runs out, by its
//! monotonic clock. A renewal is no log entry, but a quorum notes it in memory before it is
//! answered ([`renewals`]). A new leader asks for these notes and gives every lease its remaining
//! time and one election timeout more.
//!
//! No lease ends early:
//! - A leader manages leases only after it has applied all entries of earlier terms
//!   ([`expiry_loop`]).
//! - It confirms with a quorum that it leads before each renewal and each round of expiries.
//! - Time in which the leader stood still does not count (`state/leases/clock.rs`).
//! - An expiry counts only if it is applied in the term of the leader that proposed it
//!   (`state/apply/lease.rs`).

pub mod expiry_loop;
pub mod leader;
pub mod renew;
pub mod renewals;

pub use renew::{renew, time_to_live};
