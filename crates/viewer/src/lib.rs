//! Shows the objects that a Kubernetes API server stores as YAML, for kvctl and the web UI.
//!
//! ```text
//! protobuf ─► fields by number (wire) ─► by name (schema, decode) ─┐
//! JSON, CBOR (cbor) ───────────────────────────────────────────────┼─► YAML without secrets (viewer)
//! YAML (yaml) ─────────────────────────────────────────────────────┘
//! ```
//!
//! Each of these may be compressed (frame).

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cbor;
mod decode;
mod frame;
mod schema;
mod viewer;
mod wire;
mod yaml;

pub use frame::uncompressed_size;
pub use schema::Schema;
pub use viewer::{View, Viewer};

#[cfg(test)]
mod tests;
