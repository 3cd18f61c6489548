//! The program around the member: flags, environment, config file, logs, TLS and listeners.
//!
//! ```text
//!   arguments ─┐
//!   environment├▶ flags ─▶ settings ─▶ run ─▶ serve (listeners, workers, connections)
//!   config file┘  (texts)   (types)     │
//!                                        └▶ the server and the gateway, from their own crates
//! ```
//!
//! A start takes these steps:
//!
//! 1. [`command`] reads the command line by the table of [`flags`], then the [`config_file`] or
//!    else the environment.
//! 2. [`settings`] turns the texts into types and checks flags that depend on each other.
//! 3. [`logging`] starts.
//! 4. [`run`] binds the listeners ([`serve`]).
//! 5. A member without data finds the others ([`discovery`]) and asks them about the cluster
//!    ([`join`]). In auto mode, [`auto`] does both.
//! 6. A member whose store is damaged fetches another one ([`repair`]).
//! 7. The member starts. It answers probes at once, and clients when it is ready ([`opening`]).
//!
//! This crate knows nothing of keys, revisions or Raft.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auto;
pub mod calls;
pub mod command;
pub mod config_file;
pub mod discovery;
pub mod error;
pub mod flags;
pub mod gates;
pub mod join;
pub mod logging;
pub mod member;
pub mod memory;
pub mod notes;
pub mod notify;
pub mod opening;
pub mod ports;
mod quota;
mod recovery;
pub mod repair;
pub mod request;
pub mod run;
pub mod serve;
pub mod settings;
pub mod signals;
pub mod tls;
pub mod version;

pub use kvd_base::urls;
