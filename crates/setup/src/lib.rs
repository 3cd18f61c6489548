//! Everything that happens before a member runs: reading its settings, and finding or founding its cluster.
//!
//! ```text
//!   arguments ─┐
//!   environment├▶ flags ─▶ settings ─▶ ports ─▶ discovery, join, auto, recovery, repair
//!   config file┘  (texts)   (types)
//! ```
//!
//! 1. [`command`] reads the command line by the table of [`flags`], then the [`config_file`] or
//!    else the environment.
//! 2. [`settings`] turns the texts into types and checks flags that depend on each other.
//! 3. [`ports`] binds the listeners.
//! 4. A member without data finds the others ([`discovery`]) and asks them about the cluster
//!    ([`join`]). In auto mode, [`auto`] does both.
//! 5. A member whose store is damaged fetches a replacement ([`repair`]).
//!
//! No request passes through this crate, so it is built without optimisation. It returns its large futures
//! boxed, because they would otherwise be compiled, with optimisation, in the caller's crate.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auto;
pub mod check;
pub mod command;
pub mod config_file;
pub mod deferred_log;
pub mod discovery;
pub mod error;
pub mod flags;
pub mod gates;
pub mod join;
pub mod memory;
pub mod misspelled;
mod peer_certificate;
pub mod ports;
mod quota;
pub mod recovery;
pub mod reexec;
pub mod repair;
pub mod request;
pub mod settings;
pub mod start;
