//! The services of a member, wired to its features. Builds on [`kvd_member`], and has no sockets or flags.
//!
//! ```text
//! server      starts and stops a member: opens it, wires its features, and supervises its tasks
//! serve       the path of every call: finds the RPC, admits the caller, counts, encodes
//! peers       the services of the peer port
//! services    a function for each RPC: validates a request, acts on it and responds
//! features    autopilot, API version 2, and the handles of migration and archiver
//! ```
//!
//! A module uses only the modules below it; `.ci/tidy` rejects other imports.
//!
//! # The life of a request
//!
//! ```text
//! serve/*     ── reads the message, checks the caller
//!   ▼
//! services/*  ── validates the request
//!   │ write                                     │ read
//!   ▼                                           ▼
//! MemberContext::submit                       MemberContext::read_barrier
//!   │  a Command with a request ID              │  gets a read index from Raft and waits until
//!   ▼                                           ▼  this member has applied it
//! kvd_raft::Node ── quorum on disk ──►        kvd_mvcc::Store
//! state::apply::Applier (the only writer)
//!   │  result, by request ID
//!   ▼
//! Waiters ── wakes the waiting service
//! ```

// Only kvd uses this crate, so an item whose name says everything needs no comment.
#![allow(missing_docs)]

pub mod features;
mod open;
pub mod peers;
pub mod serve;
pub mod server;
pub mod services;
mod supervisor;
mod tasks;
pub use kvd_base::urls;
pub use kvd_state::error;

pub use error::{Error, Result, StartError};
pub use kvd_state::config::Config;
pub use server::Server;
pub use supervisor::Ending;
