//! The lock and election services, which are built on the KV, lease and watch services as in-process clients.

pub(crate) mod election;
pub(crate) mod lock;
pub(crate) mod on_behalf;
pub(crate) mod queue;
mod waiter;
