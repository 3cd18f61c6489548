//! The gRPC services: one function for each RPC. It gets an admitted [`Call`](call::Call) and the message,
//! checks, acts, waits and answers.

pub(crate) mod answers;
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
pub(crate) mod snapshot;
mod validate;
pub(crate) mod watch;
