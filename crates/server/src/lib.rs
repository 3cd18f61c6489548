//! One member of a kvd cluster, without sockets and flags.
//!
//! ```text
//! server      starts and stops a member: opens it, wires its features, and supervises its tasks
//! serve       the way of every call: finds the RPC, admits the caller, counts, encodes
//! peers       the services of the peer port
//! services    a function for each RPC: checks a request, acts on it and answers
//! features    migration, backup, autopilot, API version 2
//! cluster     members, leases, compaction, corruption, space, the protocol level
//! replica     admission, proposals, the read barrier, health conditions
//! admission   fair queues, the memory budget, taking back from slow clients
//! limits
//! ```
//!
//! A module uses only what stands below it; `.ci/tidy` rejects other imports.
//!
//! # The life of a request
//!
//! ```text
//! serve/*     ── reads the message, checks the caller
//!   ▼
//! services/*  ── checks the form (validate)
//!   │ write                                     │ read
//!   ▼                                           ▼
//! MemberContext::submit                       MemberContext::read_barrier
//!   │  a Command with a request ID              │  gets a read index from Raft and waits until
//!   ▼                                           ▼  this member has applied it
//! kvd_raft::Node ── quorum on disk ──►        kvd_mvcc::Store
//! state::apply::Applier (the only writer)
//!   │  result, by request ID
//!   ▼
//! replica::waiters::Waiters ── wakes the waiting service
//! ```

pub mod admission;
pub mod cluster;
pub mod features;
pub mod limits;
mod open;
pub mod peers;
pub mod replica;
pub mod serve;
pub mod server;
pub mod services;
mod supervisor;
mod tasks;
pub use kvd_base::urls;
pub use kvd_state::error;

pub use error::{Error, Result};
pub use kvd_state::config::Config;
pub use server::Server;
pub use supervisor::Ending;
