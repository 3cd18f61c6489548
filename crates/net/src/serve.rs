//! Accepts connections and routes their requests to services.
//!
//! ```text
//!   accept (one task per listener) ─┬─ low load ─────▶ consensus thread
//!                                   └─ round robin ─┬▶ worker thread 0
//!                                                   ├▶ worker thread 1
//!                                                   └▶ …
//! ```
//!
//! Under low load, connections run on the consensus thread, which also runs Raft and applies their requests.
//! They migrate to worker threads when the load rises ([`Workers`]).
//!
//! A connection's first bytes identify its protocol: TLS, HTTP/2 with prior knowledge (as gRPC clients use),
//! or HTTP/1. Inside TLS, the first decrypted bytes are checked in the same way. gRPC requests go to one
//! service and all other requests to another ([`Services`]). Each request carries a
//! [`PeerInfo`](kvd_api::call::PeerInfo) that describes its client.
//!
//! [`limits`] bounds the number of connections, `pending` bounds those that have sent no request, and
//! [`Options`] sets the timeouts and the limits on headers and streams.
//!
//! At shutdown, new connections are refused. Open connections *drain*: they finish their requests and tell
//! the client with `GOAWAY` or `connection: close`. Those that remain at the deadline are *cut*: closed at
//! once.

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
mod server;
mod services;
mod stop;
mod unread;
mod workers;

pub use body::{ReplyBody, RequestBody};
pub use connection::{ListenerTls, Options};
pub use listener::{BindError, Listener, resolve_url};
pub use server::{ServerHandle, start, start_axum_server, start_client_server};
pub use services::{
    FastPathCall, FastPathCallFuture, FastPathRouter, GrpcService, Serve, ServedProtocols, Services,
};
pub use workers::Workers;
