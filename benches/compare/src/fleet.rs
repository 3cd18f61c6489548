//! A fleet of applications keeps its leases, watches and reads while members restart.
//!
//! Each [`application`] has a [`client`] of its own, with a connection to every member. The applications run
//! in several [`generator`] processes, because one process may lack the file descriptors.

mod application;
mod client;
pub mod generator;
mod run;
mod stream;

pub use run::{Outcome, Scenario, measure};
