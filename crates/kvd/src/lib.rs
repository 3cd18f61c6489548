//! The process around a member: its log, its signals, and the order of its start and stop.
//!
//! [`run`] takes the steps of [`kvd_setup`], starts the member, and serves it and the gateway on the sockets
//! of [`kvd_net`]. A member answers probes at once, and clients when it is ready.
//!
//! This crate knows nothing of keys, revisions or Raft.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod calls;
mod drain;
pub mod logging;
pub mod member;
mod notify;
pub mod run;
pub mod signals;
pub mod version;
mod vitals;
