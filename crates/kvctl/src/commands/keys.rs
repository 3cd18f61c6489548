//! The commands for keys, leases, watches and locks.

pub(crate) mod elect;
pub(crate) mod kv;
pub(crate) mod lasting_watch;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod mirror;
mod ownership;
mod process_tree;
pub(crate) mod txn;
pub(crate) mod watch;
