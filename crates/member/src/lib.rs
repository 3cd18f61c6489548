//! One running member of a kvd cluster, without services, features or sockets.
//!
//! ```text
//! cluster     members, leases, compaction, corruption, space, the protocol level
//! replica     admission of commands, proposals, the read barrier, health conditions
//! admission   fair queues, the memory budget, reclaiming resources from slow clients
//! resources   the plan for threads and file descriptors, and the thread pools
//! limits      sizes and timeouts
//! ```
//!
//! A module uses only the modules below it; `.ci/tidy` rejects other imports.
//!
//! Services and features work through [`MemberContext`](replica::context::MemberContext). The member calls a
//! feature only through [`Upstream`](replica::upstream::Upstream) and
//! [`Reporter`](replica::health::Reporter).

// Only kvd uses this crate, so an item whose name says everything needs no comment.
#![allow(missing_docs)]

pub mod admission;
pub mod cluster;
pub mod limits;
pub mod replica;
pub mod resources;
