//! The gRPC services, with one function per RPC. Each receives an admitted [`Call`](call::Call) and the
//! request, and returns the response. `serve/rpcs.rs` maps the RPCs to these functions.

pub(crate) mod auth;
pub(crate) mod call;
pub(crate) mod cluster;
pub(crate) mod concurrency;
pub(crate) mod downgrade;
mod header;
pub(crate) mod health;
pub(crate) mod kv;
pub(crate) mod leader_check;
pub(crate) mod lease;
pub(crate) mod maintenance;
pub(crate) mod operations;
pub(crate) mod quota;
mod range_stream;
pub(crate) mod rate_limit;
pub(crate) mod relay;
pub(crate) mod responses;
pub(crate) mod snapshot;
mod validate;
pub(crate) mod watch;
