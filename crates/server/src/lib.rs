//! One member of a kvd cluster, without sockets and flags.
//!
//! ```text
//! server      starts, assembles and stops a member
//!   │
//! serve       the way of every call: finds the RPC, admits the caller, counts, encodes
//!   │
//! services    a function for each RPC: checks a request, acts on it and answers
//!   │
//! member      this process: proposals, read barrier, leases of the leader, autopilot, backups
//!   │
//! state       what is replicated: applied commands, users, leases
//!   │
//! error, limits, metrics, urls
//! ```
//!
//! A module uses only what stands below it; `.ci/tidy` rejects other imports.
//!
//! # The life of a request
//!
//! ```text
//! serve/*     ── reads the message, checks the caller
//!   ▼
//! services/*  ── checks form (validate) and permission for the keys
//!   │ write                                     │ read
//!   ▼                                           ▼
//! MemberContext::propose                      MemberContext::read_barrier
//!   │  a Command with a request ID              │  gets a read index from Raft and waits until
//!   ▼                                           ▼  this member has applied it
//! kvd_raft::Node ── quorum on disk ──►        kvd_mvcc::Store
//! state::apply::Applier (the only writer)
//!   │  result, by request ID
//!   ▼
//! member::waiters::Waiters ── wakes the waiting service
//! ```

pub mod cluster;
pub mod config;
pub mod datadir;
pub mod error;
pub mod features;
pub mod limits;
pub mod replica;
pub mod serve;
pub mod server;
pub mod services;
pub mod state;
pub mod telemetry;
pub use kvd_api::urls;

pub use config::Config;
pub use error::{Error, Result};
pub use server::{Ending, Server};
