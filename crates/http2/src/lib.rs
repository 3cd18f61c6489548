//! The server side of HTTP/2 connections, made for many small gRPC calls.
//!
//! A general server spends most of a small call's time on its layers: a task for each stream, queues
//! between the tasks, maps of headers, a system call for each frame. Here one task does everything for
//! a connection, in rounds:
//!
//! ```text
//!   socket ── frames ──▶ streams ──▶ Handler: one future a call
//!                                        │ polled in the same task
//!   socket ◀── one write ── frames ◀─────┘ responses
//! ```
//!
//! - A call with a known head and a whole message may take a short way ([`Handler::quick`]).
//! - All other requests reach [`Handler::call`] as an [`http::Request`] whose [`Body`] arrives as it is
//!   read.
//!
//! A client that does not read its responses, or sends more than is read, is held back by HTTP/2's flow
//! control. Other streams of the connection go on.
//!
//! Source: RFC 9113 (HTTP/2), RFC 7541 (HPACK).
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod body;
mod connection;
mod error;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handler;
mod head;
mod hpack;
mod output;
mod ping;
mod session;
mod settings;
mod stream;
mod streams;
mod wake;
mod wire;

pub use body::{Body, BodyError};
pub use connection::Connection;
pub use error::{Error, Reason};
pub use frame::PREFACE;
pub use handler::{Handler, Quick, Reclaim};
pub use settings::Options;
