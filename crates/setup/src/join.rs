//! Checks a member without data against the running cluster: it must be able to join, and it must
//! not have been a member before.
//!
//! ```text
//!   --initial-cluster ─┐
//!                      ├▶ verify ─▶ identity of this member (cluster ID, member ID)
//!   GET /members ──────┘     └────▶ or the differences, entry by entry
//!   of the other members (remote)
//! ```
//!
//! Source: etcd `server/etcdserver/bootstrap.go`, `cluster_util.go`, `api/membership/cluster.go`
//! (`ValidateClusterAndAssignIDs`).

pub mod emptied;
mod initial_cluster;
pub mod remote;
pub mod removal;
mod version;

pub use initial_cluster::{has_been_bootstrapped, verify};
