//! Locks and elections, which are clients inside the process.

pub(crate) mod election;
pub(crate) mod lock;
pub(crate) mod on_behalf;
pub(crate) mod queue;
