//! The sockets of a member: listeners, connections and their TLS.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod opening;
pub mod serve;
pub mod tls;
