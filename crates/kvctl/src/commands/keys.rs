//! The commands for keys, leases, watches and locks.

pub(crate) mod batches;
mod conditional;
pub(crate) mod copy;
pub(crate) mod edit;
pub(crate) mod elect;
pub(crate) mod find;
pub(crate) mod format;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lease_cache;
pub(crate) mod lock;
pub(crate) mod mirror;
mod ownership;
pub(crate) mod pages;
pub(crate) mod reporting_watch;
pub(crate) mod tree;
pub(crate) mod txn;
pub(crate) mod watch;
