//! A member's network layer: listeners, connections and TLS.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod opening;
mod rewind;
pub mod serve;
pub mod tls;
