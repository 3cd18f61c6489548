//! Lets clients take turns at something scarce.
//!
//! A client is a user, else a certificate, else an address. Clients take turns, and so do the connections of
//! one client. More connections therefore gain nothing over other clients, and programs at one address are
//! still kept apart.
//!
//! ```text
//!   alice ─┬─ connection ─ ▪ ▪ ▪ ▪ ▪ ─┐
//!          └─ connection ─ ▪ ─────────┤
//!   10.0.0.7 ─ connection ─ ▪ ▪ ──────┴─► Turns: so many places or bytes at once
//! ```

pub mod budget;
mod client;
mod queue;
mod turns;
pub(crate) mod window;

pub use client::ClientId;
pub use turns::{Turn, Turns};
