//! The path that every call on the client port takes, for both gRPC and JSON.
//!
//! ```text
//!   head ─► rpcs: the row of the RPC
//!   body ─► unary: one message        ─► admission ─► services/* ─► one message, whole or in pieces
//!       └─► streams: typed messages   ─► admission ─► services/* ─► typed messages
//!                                     count: once at the start, once at the end
//! ```
//!
//! Admission, deadlines and metrics are handled here, so the services see only permitted calls. As in etcd, a
//! malformed message is reported before any other error.

mod admission;
mod count;
mod head;
mod incoming;
mod operations;
mod outgoing;
mod port;
mod rate_limits;
mod rpcs;
mod streams;
mod unary;

pub use port::{ClientPort, UnaryCalls};
