//! One member of a kvd cluster, without sockets and flags.
//!
//! ```text
//! server      starts and stops a member: opens it, wires its features, and supervises its tasks
//! serve       the way of every call: finds the RPC, admits the caller, counts, encodes
//! services    a function for each RPC: checks a request, acts on it and answers
//! features    migration, backup, autopilot, API version 2
//! cluster     members, leases, compaction, corruption, space, the protocol level
//! replica     admission, proposals, the read barrier, health conditions
//! datadir     identity, location of the log, free space, snapshot files
//! config      the settings of the core
//! state       the replicated state: the table of commands, users, leases
//! telemetry   metrics, audit log, traces, the busiest clients
//! error, limits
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
pub mod config;
pub mod datadir;
pub mod error;
pub mod features;
pub mod limits;
mod open;
pub mod replica;
pub mod serve;
pub mod server;
pub mod services;
pub mod state;
mod supervisor;
mod tasks;
pub mod telemetry;
pub use kvd_base::urls;

pub use config::Config;
pub use error::{Error, Result};
pub use server::Server;
pub use supervisor::Ending;
