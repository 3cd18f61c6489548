//! The way of every call on the client port, for gRPC and for JSON.
//!
//! ```text
//!   head ─► rpcs: the row of the RPC
//!   body ─► unary: one message        ─► admission ─► services/* ─► one message, whole or in pieces
//!       └─► streams: typed messages   ─► admission ─► services/* ─► typed messages
//!                                     count: once at the start, once at the end
//! ```
//!
//! Every refusal, deadline and count of a call is decided here, so the services only see calls that are
//! permitted. As in etcd, an error of the message itself comes first.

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
