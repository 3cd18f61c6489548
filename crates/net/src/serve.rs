//! Listeners and connections: from a URL to a request in a service.
//!
//! ```text
//!   accept (one task a listener) ─┬─ little happens ──▶ thread of consensus
//!                                 └─ round robin ─────▶ thread 0  connection tasks
//!                                                    ├▶ thread 1
//!                                                    └▶ …
//! ```
//!
//! A request is served on the thread that also orders and applies it, while that has time. Connections
//! move when that changes ([`Workers`]). The first bytes show the
//! protocol: TLS, HTTP/2 if they are its preface (h2c by prior knowledge, as gRPC clients do), else
//! HTTP/1. Inside TLS the first bytes decide again. gRPC requests go to one service and all others to
//! another ([`Services`]). Each request carries the facts about its client
//! ([`PeerInfo`](kvd_api::call::PeerInfo)).
//!
//! There are limits for the number of connections ([`limits`], `addresses`), for those without a request
//! (`pending`), and for times, headers and streams ([`Options`]).
//!
//! At a stop, new connections are refused. Open ones finish their requests (`GOAWAY`,
//! `connection: close`) and are closed at a deadline.

pub mod announcement;
mod body;
mod client_socket;
mod connection;
mod greeting;
mod hangup;
mod http2;
pub mod limits;
mod listener;
mod load;
mod pending;
mod refusal;
mod rewind;
mod server;
mod services;
mod stop;
mod workers;

pub use body::{ReplyBody, RequestBody};
pub use connection::{Options, Secure};
pub use listener::{BindError, Listener, address_of};
pub use server::{Serving, start, start_clients, start_routers};
pub use services::{Answering, GrpcService, Protocols, Serve, Services, ShortCall, ShortCalls};
pub use workers::Workers;
