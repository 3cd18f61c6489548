//! The replicated state, which is identical on all members that have applied the same log entries.
//!
//! [`apply`] executes committed commands one at a time. It is the only writer of the store, of [`leases`],
//! and of the users and roles in [`auth`]. [`quota`] estimates how much a command may add to the store, and
//! [`rate_limits`] tracks the request rates that clients may use.
//!
//! Applying an entry reads no clock and draws no random number. The proposer chooses such values
//! and puts them into the command. [`leases`] and [`auth`] also keep what belongs to this member
//! alone, such as deadlines by its clock, and nothing replicated depends on it.
//!
//! [`datadir`] manages the files around the store and the log, and [`backup`] restores them. These are the
//! only parts of a member that `kvutl` needs.

// Only kvd uses this crate, so an item whose name says everything needs no comment.
#![allow(missing_docs)]

pub mod apply;
pub mod auth;
pub mod backup;
pub mod config;
pub mod datadir;
pub mod error;
pub mod leases;
pub mod limits;
pub mod quota;
pub mod rate_limits;

pub use error::{Error, Result, StartError};
