//! The gRPC services: one function for each RPC. It gets an admitted [`Call`](call::Call) and the message,
//! checks, acts, waits and answers.

pub(crate) mod auth;
pub(crate) mod call;
pub(crate) mod cluster;
pub(crate) mod downgrade;
pub(crate) mod election;
mod events;
mod fragments;
mod header;
pub(crate) mod health;
pub(crate) mod kv;
mod layout;
pub(crate) mod leader_check;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod long;
pub(crate) mod maintenance;
mod on_behalf;
pub(crate) mod operations;
mod queue;
pub(crate) mod quota;
mod range_stream;
pub(crate) mod rate_limit;
mod reads;
pub(crate) mod relay;
pub(crate) mod snapshot;
mod validate;
pub(crate) mod watch;
