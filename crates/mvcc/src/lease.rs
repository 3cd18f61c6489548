//! Leases. A key with a lease exists as long as a client renews the lease.
//!
//! There are two separate structures:
//!
//! - [`Lessor`] is replicated. It has the leases, their granted TTL, the remaining time at the last
//!   checkpoint, and the attached keys. It is the same on every member after the same log entries,
//!   and does not depend on time.
//! - [`Expiry`] belongs to the leader. It has the deadline of each lease by a monotonic clock. Each
//!   new leader creates its own. It reads no clock itself: the caller passes the time.
//!
//! Source: etcd `server/lease/lessor.go`.

mod dense_map;
mod expiry;
mod lessor;

pub use dense_map::DenseMap;
pub use expiry::Expiry;
pub use lessor::{Lease, LeaseChange, Lessor};

#[cfg(test)]
mod scripts;
